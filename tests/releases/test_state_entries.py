"""Every field of the entries that a release has written to `tidelog.state` is read, with its value."""

import json

import msgspec
import pytest
from tests.releases.stored import RELEASES

from tidelog.core.changelog import _Position
from tidelog.core.entries import POSITION_KEY, decode_entry, is_job_key
from tidelog.core.state.partition import PartitionState
from tidelog_events.wire import decode, encode

STATE = PartitionState(0, partitions=1)
BY_PREFIX = {table.prefix: table.cls for table in STATE.tables if table.prefix}


def class_of(key):
    if key == POSITION_KEY:
        return _Position
    return BY_PREFIX.get(key[0], STATE.jobs.cls if is_job_key(key) else STATE.settings.cls)


def differences(read, written, path):
    """A renamed field would raise no error. It would silently get its default."""
    if isinstance(read, msgspec.Struct) and isinstance(written, dict):
        names = dict(zip(read.__struct_encode_fields__, read.__struct_fields__, strict=True))
        for name, value in written.items():
            if name in names:
                yield from differences(getattr(read, names[name]), value, f"{path}.{name}")
            elif name != read.__struct_config__.tag_field:
                yield f"{path}.{name} is not read"
    elif isinstance(read, list | tuple) and isinstance(written, list) and len(read) == len(written):
        for index, value in enumerate(written):
            yield from differences(read[index], value, f"{path}[{index}]")
    elif json.loads(encode(read)) != written:
        yield f"{path} was {written!r}, and is read as {read!r}"


def entries(release):
    return [json.loads(line) for line in release.text("state.jsonl").splitlines()]


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_the_entries_of_a_release_are_read_whole(release):
    found = []
    for entry in entries(release):
        raw = json.dumps(entry["value"], separators=(",", ":")).encode()
        read = decode_entry(class_of(entry["key"]), entry["key"], raw)
        found += differences(read, entry["value"], entry["key"])
    assert not found, "\n".join(found)
    assert len({class_of(entry["key"]) for entry in entries(release)}) >= 6


def test_a_renamed_field_is_noticed():
    class Renamed(msgspec.Struct):
        ceiling: int | None = None

    assert list(differences(decode(Renamed, b'{"limit": 3}'), {"limit": 3}, "q")) == ["q.limit is not read"]
