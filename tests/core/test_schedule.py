"""Schedules: definitions, ticks and triggers (docs/how-to/schedules.md)."""

import re

import pytest
from tests.core.playing import Script, cancel, claim, enqueue, put_schedule, remove_schedule, time_of, trigger
from tests.core.stored import events_of

from tidelog.core.decide import decide, fire_timers
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.timers import Timers
from tidelog_events.identity import Partition, partition_of
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command
from tidelog_events.transitions import ScheduleTicked
from tidelog_events.wire import WireObject

DAY = 24 * 3_600
YEAR = 365 * DAY
MINUTELY = "* * * * *"
DAILY = "0 3 * * *"


def tick_id(seconds: int) -> str:
    """The job of the tick so many seconds after the start."""
    return f"q/s@{time_of(seconds).replace('-', '').replace(':', '')}"


def partition_with(*commands: WireObject, partitions: int = 1) -> PartitionState:
    """A partition that has decided commands at 0, and has fired no timers since."""
    state = PartitionState(Partition(0), partitions)
    for command in commands:
        decide(state, parse_command(command), Instant(0), (0,))
    return state


def test_a_definition_is_in_its_event_and_in_each_job() -> None:
    job: WireObject = {
        "wire_name": "work",
        "payload": {"a": 1},
        "tags": ["t", {"k": "v"}],
        "retry": {"max_attempts": 3, "delays": None},
    }
    rest: WireObject = {"time_zone": "Europe/Berlin", "catch_up": "Coalesce", "no_overlap": True}
    definition = put_schedule("q/s", MINUTELY, **job, **rest)
    script = Script()
    printed = script.do(30, {**definition, "command_id": "c", "actor": "ann"})
    assert printed.event == {
        "type": "schedule_put",
        "at": time_of(30),
        "partition": 0,
        "sequence": 0,
        "cause_command_id": "c",
        "actor": "ann",
        "schedule_id": "q/s",
        "queue": "q",
        "cron": MINUTELY,
        "next_due": time_of(60),
        **job,
        **rest,
    }
    ticked, enqueued = script.wait(60).transitions
    assert (ticked["minted"], ticked["skipped_count"], ticked["next_due"]) == ([tick_id(60)], 0, time_of(120))
    assert enqueued.items() >= {**job, "schedule_id": "q/s", "due_time": time_of(60)}.items()
    assert not {"actor", "cause_command_id"} & enqueued.keys()


@pytest.mark.parametrize("change", [put_schedule("q/s", DAILY), remove_schedule("q/s")])
def test_due_ticks_are_handled_before_a_change(change: WireObject) -> None:
    """The engine limits how many timers fire before it decides commands."""
    state = partition_with(put_schedule("q/s", "0 * * * *", catch_up="Coalesce"))
    command = parse_command({**change, "command_id": "c"})
    ticked, enqueued, changed = events_of(decide(state, command, Instant(12_000 * SECOND), (1,)))
    assert isinstance(ticked, ScheduleTicked)
    assert (ticked.minted, ticked.skipped_count) == (("q/s@19700101T030000Z",), 2)
    assert (ticked.cause_command_id, enqueued.TYPE, changed.cause_command_id) == (None, "enqueued", "c")


def test_an_expression_that_never_fires_in_its_time_zone_is_invalid() -> None:
    script = Script()
    printed = script.do(0, put_schedule("q/s", "*/5 2 * 3 0L", time_zone="Europe/Berlin"))
    assert (printed.reply["result"], printed.reply["field"]) == ("Invalid", "cron")
    assert "Europe/Berlin" in printed.reply["message"]
    assert script.do(1, remove_schedule("q/s")).reply["result"] == "ScheduleNotFound"


def test_a_tick_is_skipped_if_a_pending_enqueue_has_its_job_id() -> None:
    here, elsewhere = (
        next(name for name in "abcdefgh" if partition_of(name, 2) == partition) for partition in (0, 1)
    )
    pending = enqueue(f"{here}/s@19700101T000100Z", parents=[f"{elsewhere}/p"])
    state = partition_with(put_schedule(f"{here}/s", MINUTELY), pending, partitions=2)
    (ticked,) = events_of(fire_timers(state, Instant(60 * SECOND)))
    assert isinstance(ticked, ScheduleTicked)
    assert (ticked.minted, ticked.skipped_count) == ((), 1)


@pytest.mark.parametrize(
    ("fields", "limit"),
    [
        ({}, 1),
        ({"payload": "p" * 50_000}, 90),
        ({"tags": [{f"{number:0200}": f"{number:0200}"} for number in range(32)]}, 90),
    ],
)
def test_schedules_over_the_limit_come_first_in_the_next_decision(fields: WireObject, limit: int) -> None:
    """A large payload, and many tags, count for more."""
    state = partition_with(*(put_schedule(f"q/{name}", "* * * * * *", **fields) for name in "abc"))
    ticked = []
    for second in range(1, 7):
        events = events_of(fire_timers(state, Instant(second * SECOND), limit))
        ticked += [event.schedule_id for event in events if isinstance(event, ScheduleTicked)]
    assert ticked == ["q/a", "q/b", "q/c"] * 2


def test_a_decision_looks_only_at_the_schedules_that_it_ticks(monkeypatch) -> None:
    """Otherwise schedules that are due together would take quadratic time."""
    state = partition_with(*(put_schedule(f"q/{number}", "* * * * *") for number in range(200)))
    timers, set_timer = [], Timers.set
    monkeypatch.setattr(Timers, "set", lambda self, *args: timers.append(set_timer(self, *args)))
    while len(state.jobs) < 200:
        fire_timers(state, Instant(60 * SECOND), 4)
    assert len(timers) < 5 * 200


class TestTriggers:
    @pytest.fixture
    def script(self) -> Script:
        script = Script()
        script.do(0, put_schedule("q/s", DAILY, no_overlap=True))
        return script

    def test_the_events_name_who_triggered_it(self, script: Script) -> None:
        printed = script.do(100, trigger("q/s", actor="ann", command_id="go"))
        assert printed.steps == ["schedule_triggered q/s@trigger-go", "enqueued q/s@trigger-go"]
        for event in printed.transitions:
            assert (event["actor"], event["cause_command_id"]) == ("ann", "go")
        assert script.do(100, trigger("q/s", command_id="other")).reply["result"] == "Triggered"

    @pytest.mark.parametrize(("command_id", "key"), [("go", "go"), ("not a key", "[0-9a-f]{32}")])
    def test_a_repeat_returns_the_same_job_until_that_is_purged(
        self, script: Script, command_id: str, key: str
    ) -> None:
        command = trigger("q/s", command_id=command_id)
        job_id = script.do(100, command).reply["job_id"]
        assert re.fullmatch(f"q/s@trigger-{key}", job_id)
        repeat = script.do(200, command)
        assert (repeat.transitions, repeat.reply["job_id"]) == ([], job_id)
        script.do(300, cancel(job_id))
        assert script.do(300 + DAY, command).steps[-1].startswith("enqueued q/s@trigger-")

    def test_a_digest_replaces_an_id_that_is_in_use(self, script: Script) -> None:
        script.do(1, enqueue("q/s@trigger-go"))
        ids = {script.do(2, trigger("q/s", command_id="go")).reply["job_id"] for _ in range(2)}
        assert len(ids) == 1
        assert ids != {"q/s@trigger-go"}

    def test_without_a_command_id_each_trigger_creates_a_job(self) -> None:
        state = PartitionState(Partition(0), 1)
        # The second command takes the name that the next job would have.
        commands = [put_schedule("q/s", DAILY), enqueue("q/s@trigger-2"), trigger("q/s"), trigger("q/s")]
        created = [events_of(decide(state, parse_command(each), Instant(0), (0,))) for each in commands]
        assert list(map(len, created)) == [1, 1, 2, 2]


@pytest.mark.parametrize(
    ("until", "fields", "created", "skipped"),
    [
        (630, {}, [600], range(60, 600, 60)),
        (660, {}, [600, 660], range(60, 600, 60)),
        (660.000_001, {}, [660], range(60, 660, 60)),
        (330, {"catch_up": "Coalesce"}, [240, 300], [60, 120, 180]),
        (330, {"catch_up": "Coalesce", "no_overlap": True}, [240], [60, 120, 180, 300]),
    ],
)
def test_ticks_that_are_over_a_minute_late_are_missed(
    until: float, fields: WireObject, created: list[int], skipped: list[int]
) -> None:
    script = Script()
    script.do(0, put_schedule("q/s", MINUTELY, **fields))
    ticked, *enqueued = script.away(1, until).transitions
    assert ticked["minted"] == [event["job_id"] for event in enqueued] == [tick_id(tick) for tick in created]
    assert ticked["skipped"] == [time_of(tick) for tick in skipped]


def test_no_overlap_creates_the_oldest_job_if_all_ticks_have_expired() -> None:
    script = Script()
    script.do(0, put_schedule("q/s", MINUTELY, catch_up="Coalesce", no_overlap=True, expires_in=10))
    ticked, *_ = script.away(1, 330).transitions
    assert ticked["skipped"] == [time_of(tick) for tick in (60, 120, 180, 300)]
    assert ticked["minted"] == [tick_id(240)]
    script.do(331, claim("q", "w"))
    assert script.record(tick_id(240))["state"] == "Cancelled"


def test_an_outage_of_any_length_is_one_decision() -> None:
    script = Script()
    zone = {"time_zone": "America/New_York"}
    script.do(0, put_schedule("q/s", "* * * * * *", catch_up="Coalesce", no_overlap=True, **zone))
    ticked, enqueued = script.away(0, YEAR).transitions
    assert ticked["minted"] == [enqueued["job_id"]] == ["q/s@20261231T235859Z"]
    assert (ticked["skipped_count"], len(ticked["skipped"])) == (YEAR - 1, 32)
    assert (ticked["skipped"][-1], ticked["next_due"]) == ("2027-01-01T00:00:00Z", "2027-01-01T00:00:01Z")
    ticked = script.away(YEAR, "9999-12-30T12:00:30Z").transitions[0]
    assert ticked["skipped_count"] > 200_000_000_000
