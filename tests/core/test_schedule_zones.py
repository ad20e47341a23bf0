"""Schedules after an upgrade of the time zone data (docs/how-to/schedules.md)."""

from dataclasses import replace

import pytest
from tests.core.playing import put_schedule, trigger
from tests.core.stored import StoredPartition, events_of

from tidelog.core.decide import decide, fire_timers
from tidelog_events.cron import BUNDLED, ZoneDatabase
from tidelog_events.identity import ScheduleId
from tidelog_events.instants import format_instant, parse_instant
from tidelog_events.parsing import parse_command
from tidelog_events.transitions import ScheduleRecomputed, ScheduleTicked, Transition
from tidelog_events.wire import WireObject

BERLIN = ScheduleId("q/berlin")
PARIS = ScheduleId("q/paris")
MOVED = ZoneDatabase("later", {**BUNDLED.keys, "Europe/Berlin": "Europe/London"})
WITHOUT = ZoneDatabase("later", {name: key for name, key in BUNDLED.keys.items() if name != "Europe/Berlin"})


class Schedules(StoredPartition):
    def do(self, at: str, *commands: WireObject) -> list[Transition]:
        """Fire the timers at a time in June 2026, and decide commands."""
        now = parse_instant(f"2026-06-{at}Z")
        events = events_of(fire_timers(self.state, now))
        for command in commands:
            events += events_of(decide(self.state, parse_command(command), now, (0,)))
        self.commit()
        return events

    def next_due(self, schedule_id: ScheduleId) -> str | None:
        instant = self.state.schedules[schedule_id].next_due
        return None if instant is None else format_instant(instant)


@pytest.fixture
def schedules() -> Schedules:
    schedules = Schedules()
    schedules.do(
        "01T12:00:00",
        put_schedule(BERLIN, "0 3 * * *", time_zone="Europe/Berlin"),
        put_schedule(PARIS, "0 4 * * *", time_zone="Europe/Paris"),
    )
    return schedules


def test_only_another_release_changes_the_next_tick(schedules: Schedules) -> None:
    schedules.restart()
    assert schedules.do("01T13:00:00") == []
    schedules.restart(MOVED)
    schedules.commit()  # an engine writes its position before it fires timers, and may then die
    schedules.restart(MOVED)
    (recomputed,) = schedules.do("01T13:00:00")
    assert isinstance(recomputed, ScheduleRecomputed)
    assert (recomputed.schedule_id, recomputed.error) == (BERLIN, None)
    assert recomputed.next_due == parse_instant("2026-06-02T02:00:00Z")
    schedules.restart(MOVED)
    assert schedules.do("01T14:00:00") == []


def test_the_next_tick_is_computed_from_the_last_resolved_one(schedules: Schedules) -> None:
    assert [event.TYPE for event in schedules.do("02T01:00:00")] == ["schedule_ticked", "enqueued"]
    schedules.restart(MOVED)
    schedules.do("02T01:30:00")
    # Three o'clock is now an hour later. That is another instant, so it fires on the same day again.
    assert schedules.next_due(BERLIN) == "2026-06-02T02:00:00Z"


def test_a_schedule_without_its_time_zone_stops_until_it_is_fixed(schedules: Schedules) -> None:
    schedules.restart(WITHOUT)
    stopped, ticked, _ = schedules.do("02T02:00:00")
    assert isinstance(stopped, ScheduleRecomputed)
    assert (stopped.schedule_id, stopped.next_due) == (BERLIN, None)
    assert str(stopped.error).startswith("time_zone 'Europe/Berlin'")
    assert isinstance(ticked, ScheduleTicked)
    assert ticked.schedule_id == PARIS
    assert schedules.do("02T02:01:00", trigger(BERLIN))[1].TYPE == "enqueued"

    schedules.restart(replace(BUNDLED, release="latest"))
    fixed, ticked, *_ = schedules.do("02T02:02:00")
    assert isinstance(fixed, ScheduleRecomputed)
    assert (fixed.next_due, fixed.error) == (parse_instant("2026-06-02T01:00:00Z"), None)
    assert isinstance(ticked, ScheduleTicked)
    assert (ticked.schedule_id, ticked.skipped_count) == (BERLIN, 1)

    schedules.restart(WITHOUT)
    schedules.do("02T02:03:00", put_schedule(BERLIN, "0 3 * * *", time_zone="Europe/Paris"))
    assert schedules.state.schedules[BERLIN].error is None
    assert schedules.next_due(BERLIN) == "2026-06-03T01:00:00Z"


def test_an_expression_that_this_release_cannot_read_stops_the_schedule(schedules: Schedules) -> None:
    schedules.state.schedules[PARIS].cron = "valid in an earlier release"
    stopped = schedules.do("02T02:00:00")[-1]
    assert isinstance(stopped, ScheduleRecomputed)
    assert (stopped.schedule_id, stopped.next_due) == (PARIS, None)
    assert str(stopped.error).startswith("cron ")
    assert schedules.do("02T03:00:00") == []
