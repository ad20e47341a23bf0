"""Names, ids and partitions (docs/protocol/commands.md)."""

import uuid
from datetime import UTC, datetime

import pytest
from aiokafka.partitioner import DefaultPartitioner
from hypothesis import given
from hypothesis import strategies as st

from tidelog_events import identity
from tidelog_events.identity import InvalidName, QueueName
from tidelog_events.instants import Instant, parse_instant

NOW = parse_instant("2026-01-31T09:00:00.123456Z")


@given(name=st.text(), partitions=st.integers(1, 64))
def test_partitions_are_those_of_kafkas_producers(name: str, partitions: int) -> None:
    numbers = list(range(partitions))

    assert identity.partition_of(name, partitions) == DefaultPartitioner()(name.encode(), numbers, numbers)


@pytest.mark.parametrize("name", ["", "q" * 101, "a b", "a/b", "a:b", "über", "a\n", "q\uff11"])
def test_invalid_queue_names(name: str) -> None:
    with pytest.raises(InvalidName, match="is not a queue name"):
        identity.queue_name(name)


@pytest.mark.parametrize("key", ["", "k" * 101, "a b", "a/b", "ä", "a\n"])
def test_invalid_keys(key: str) -> None:
    assert not identity.is_key(key)
    with pytest.raises(InvalidName, match="is not a job id"):
        identity.job_id(QueueName("billing"), key)


@pytest.mark.parametrize(
    "key",
    [
        identity.derived_key(NOW, 3, 17),
        identity.random_key(NOW, b"\xff" * 7),
        identity.random_key(NOW, bytes(7)),
    ],
)
def test_generated_keys_are_uuids_of_version_7(key: str) -> None:
    parsed = uuid.UUID(hex=key)

    assert key == parsed.hex
    assert (parsed.version, parsed.variant) == (7, uuid.RFC_4122)
    time = datetime(2026, 1, 31, 9, 0, 0, 123_000, UTC)
    assert datetime.fromtimestamp((parsed.int >> 80) / 1_000, UTC) == time
    assert identity.is_generated(key)
    assert not any(
        identity.is_generated(other) for other in (f"{key[:-1]}-", f"{int(key, 16) ^ 1 << 99:032x}")
    )


def test_each_position_has_its_own_key() -> None:
    positions = [(3, 17), (31, 7), (317,), (3, 18), (17, 3)]

    assert len({identity.derived_key(NOW, *position) for position in positions}) == len(positions)
    assert identity.derived_key(NOW, 1) != identity.derived_key(Instant(NOW + 1_000), 1)
    assert identity.derived_key(NOW, 3, 17) == identity.derived_key(NOW, 3, 17)
