"""Nobody adds a field to `tidelog.state` without deciding what the release before does with it."""

from pathlib import Path

import msgspec
from msgspec.structs import fields

from tidelog.core.changelog import _Position
from tidelog.core.entries import AS_BUCKETS
from tidelog.core.entry_versions import DROPPABLE, FEATURES, Feature, encode_entry, structs_in
from tidelog.core.job_types import as_declared
from tidelog.core.state.entities import PendingEnqueue
from tidelog.core.state.partition import PartitionState
from tidelog_events.commands import Enqueue
from tidelog_events.parsing import parse_command
from tidelog_events.wire import Message, to_wire

TABLES = PartitionState(0, partitions=1).tables
# The last release deletes the entries that are stored as buckets.
ENTITIES = [_Position, *(table.cls for table in TABLES if table.prefix not in AS_BUCKETS)]
# Those of 0.12.0, the last release that ignores unknown fields. Never add to this file.
OLD_FIELDS = set(Path(__file__).with_name("stored_fields.txt").read_text().split())
# An engine removes these before any rule sees the command, as `test_a_pending_enqueue…` checks.
NEVER_STORED = {(Enqueue, name) for name in ("without", "provisional", "complete")}
# 0.12.0 ignores these, and keeps its promises. They lack the prefix, because senders write them too.
DROPPED = {(Enqueue, "unvalidated")}


def stored_fields(cls, path):
    """The path of each field, and whether an entry lacks it as long as it has its default."""
    config = cls.__struct_config__
    for field in fields(cls):
        if (cls, field.name) in NEVER_STORED | DROPPED:
            continue
        name = f"{path}.{field.encode_name}"
        yield name, field.default is msgspec.UNSET or (config.omit_defaults and not field.required)
        for nested in structs_in(field.type):
            yield from stored_fields(nested, name)


def undecided(entity, features, old_fields):
    root, own = entity.__name__, [each for each in features if each.entity is entity]
    if any(not each.fields for each in own):
        return
    declared = {f"{root}.{name}" for each in own for name in each.fields}
    for path, is_omitted in stored_fields(entity, root):
        parent, _, name = path.rpartition(".")
        if path in old_fields or not (parent == root or parent in old_fields) or name.startswith(DROPPABLE):
            continue
        if path not in declared:
            yield f"{path} belongs to no Feature, and its name does not begin with {DROPPABLE}"
        elif not is_omitted:
            yield f"{path} is always written, so nobody could go back. Give it the default UNSET"


def test_each_new_field_is_droppable_or_belongs_to_a_feature():
    found = sorted({each for entity in ENTITIES for each in undecided(entity, FEATURES, OLD_FIELDS)})
    assert not found, "\n".join([*found, 'See "Changing stored state" in CONTRIBUTING.md.'])


def test_a_pending_enqueue_has_no_field_that_only_says_how_to_complete_it():
    plain = {"type": "enqueue", "wire_name": "work", "job_id": "default/a"}
    given = plain | {"without": ["key"], "provisional": ["key"], "complete": False}
    assert to_wire(as_declared(PartitionState(0, partitions=1), parse_command(given), given)) == plain


def test_a_pending_enqueue_with_unvalidated_options_does_not_stop_the_last_release():
    marked = Enqueue(wire_name="work", unvalidated=("key",))
    pending = PendingEnqueue(job_id="q/a", number=1, command=marked, parents={}, held_commands=[marked])
    assert encode_entry(pending).startswith(b'{"version":1,')


def test_no_released_field_is_gone():
    assert {path for entity in ENTITIES for path, _ in stored_fields(entity, entity.__name__)} >= OLD_FIELDS


def test_an_undecided_field_is_noticed():
    class Policy(Message):
        jitter: int = 0

    class Entry(Message):
        retry: Policy | None
        quota: int | None = None
        share: int | msgspec.UnsetType = msgspec.UNSET
        hint: int = msgspec.field(default=0, name="_hint")

    features = [Feature(13, Entry, ("quota", "share"), bool, "the quota")]
    found = [each.split()[:2] for each in undecided(Entry, features, {"Entry.retry"})]
    assert found == [["Entry.retry.jitter", "belongs"], ["Entry.quota", "is"]]
