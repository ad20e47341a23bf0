"""A minute of torture. `make torture` runs it for longer, with another seed each time."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.console import Console
from tests.providers.kafka_broker import Broker
from tests.torture.run import ALL_FAULTS, Options, Outcome, run
from tests.torture.targets import Postgres, running_postgres


@pytest.fixture
def postgres(own_postgres) -> Iterator[Postgres]:  # noqa: ARG001
    with running_postgres() as postgres:
        yield postgres


async def check_run(options: Options, folder: Path, postgres: Postgres, broker: Broker | None) -> Outcome:
    outcome = await run(options, folder, postgres, broker)
    Console().print(outcome.to_table(f"Torture, seed {options.seed}"))
    assert outcome.problems == []
    kinds = {str(kind) for kind in ALL_FAULTS if broker is not None or kind.role != "broker"}
    assert outcome.faults.keys() == kinds
    assert outcome.exits == {}, "roles wait for whatever is away"
    assert outcome.counts["jobs enqueued"] >= 100
    assert outcome.counts["children"] > 0
    assert outcome.counts["sagas"] > 0
    assert outcome.counts["results compared"] > 0
    return outcome


@pytest.mark.long
async def test_kafka_under_torture(tmp_path: Path, postgres: Postgres, own_kafka: Broker) -> None:
    outcome = await check_run(Options(3, 32.0, gap=(1.4, 2.8), pipes=True), tmp_path, postgres, own_kafka)
    assert outcome.counts["records from topic to topic"] >= 100
    assert outcome.counts["leases: lease_expired"] > 0, "no worker was killed in the middle of a job"


@pytest.mark.long
async def test_the_embedded_log_under_torture(tmp_path: Path, postgres: Postgres) -> None:
    outcome = await check_run(Options(1, 15.0, gap=(1.0, 1.8), repacks=True), tmp_path, postgres, None)
    assert outcome.counts["cleaners: records rewritten"] > outcome.counts["events"]
    assert outcome.counts["cleaners: kill -9 during a rewrite"] > 0
