"""A release refuses the entries of a later one that it would drop, and names what to remove."""

import orjson
import pytest
from tests.core.playing import claim, enqueue, pause, put_schedule, report, success
from tests.core.stored import ArchivedPartition, StoredPartition

from tidelog.core import entry_versions
from tidelog.core.decide import decide
from tidelog.core.entries import UnreadableState
from tidelog.core.entry_versions import Feature
from tidelog.core.state.entities import Job, QueueSettings
from tidelog.core.state.keys import KeyEntry
from tidelog.core.state.retention import Retention
from tidelog.core.state.schedule_index import ScheduleEntry
from tidelog_events.instants import Instant
from tidelog_events.parsing import parse_command

COMMANDS = [
    enqueue("q/a", priority=4, retry={"max_attempts": 2}, payload={"uses": ["x"], "_y": {"z": 1}}),
    pause("q"),
    put_schedule("q/nightly", "0 3 * * *"),
    {"type": "pause_key", "queue": "q", "concurrency_key": "acme"},
]
URGENCY = Feature(99, Job, ("priority",), lambda job: job.priority == 4, "its urgency")


def play(partition, *commands):
    for command in commands:
        decide(partition.state, parse_command(command), Instant(0), ())
    partition.commit()


@pytest.fixture
def release(monkeypatch):
    """Let the code be a release that has these features."""
    return lambda *features: monkeypatch.setattr(entry_versions, "FEATURES", list(features))


@pytest.fixture
def stored():
    return StoredPartition()


@pytest.mark.parametrize(
    ("entity", "subject"),
    [
        (Job, "the job q/a"),
        (QueueSettings, "the queue q"),
        (ScheduleEntry, "the schedule q/nightly"),
        (KeyEntry, "the concurrency key q/acme"),
    ],
)
def test_only_a_release_that_has_a_feature_reads_an_entry_that_uses_it(stored, release, entity, subject):
    older = Feature(98, entity, (), bool, "its size")
    release(older, *(Feature(99, entity, (), bool, name) for name in ('its "color"', "its [shape]")))
    play(stored, *COMMANDS)
    tables = stored.state.tables
    assert stored.restart().state.tables == tables
    release(older)
    with pytest.raises(UnreadableState, match=rf'stored {subject} with its "color" and its \[shape\]\. '):
        stored.restart()


def test_an_installation_goes_back_once_it_has_removed_the_feature(stored, release):
    release(Feature(99, QueueSettings, ("paused",), lambda settings: settings.paused, "its pause"))
    play(stored, {"type": "set_concurrency_limit", "queue": "q", "limit": 3})
    unused = stored.changelog["q"]
    play(stored, pause("q"))
    assert orjson.loads(stored.changelog["q"])["version"] == 99
    play(stored, {"type": "resume_queue", "queue": "q"})
    assert stored.changelog["q"] == unused
    release()
    assert stored.restart().state.settings["q"].limit == 3


@pytest.mark.parametrize(
    ("key", "path", "subject"),
    [
        ("q/a", [], "the job q/a"),
        ("q/a", ["retry"], "the job q/a"),
        ("q", [], "the queue q"),
        ("%q/nightly", [], "the schedule q/nightly"),
        ("=q/acme", ["controls"], "the concurrency key q/acme"),
        ("@position", [], "the position"),
    ],
)
def test_an_unknown_field_is_refused_unless_it_is_droppable(stored, key, path, subject):
    def add(name):
        part = entry = orjson.loads(stored.changelog[key])
        for each in path:
            part = part[each]
        part[name] = 1
        stored.changelog[key] = orjson.dumps(entry)

    play(stored, *COMMANDS)
    tables = stored.state.tables
    add("_hint")
    assert stored.restart().state.tables == tables
    add("quota")
    with pytest.raises(UnreadableState, match=f"stored {subject} with .*`quota`"):
        stored.restart()


@pytest.mark.parametrize(
    ("value", "unknown"),
    [
        (b'{"version":1,"name":"q/acme"}', "a feature"),
        (b'{"version":99,"uses":["its quota"],"name":"q/acme"}', "its quota"),
    ],
)
def test_an_unknown_prefix_is_refused(stored, value, unknown):
    stored.changelog["!q/acme"] = value
    with pytest.raises(UnreadableState, match=f"the entry !q/acme with {unknown}"):
        stored.restart()


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_takeover_refuses_a_job_in_its_store_until_that_is_gone(tmp_path, stored, release, has_ended):
    release(URGENCY)
    play(stored, COMMANDS[0], *[claim("q", "w"), report("w", success("q/a"))] * has_ended)
    release()
    archived = ArchivedPartition(tmp_path / "store", Retention())
    try:
        archived.store.write(stored.changelog)
        with pytest.raises(UnreadableState, match="the job q/a with its urgency"):
            archived.reopen()
        archived.store.write({"q/a": None})
        archived.reopen()
    finally:
        archived.close()
