"""Checks the events of schedules: which ticks there were, and that each created a job or was skipped."""

from collections.abc import Collection
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from tests.fold import Folded

from tidelog_events.identity import JobId, ScheduleId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import CatchUp
from tidelog_events.transitions import (
    Enqueued,
    SchedulePaused,
    SchedulePut,
    ScheduleRemoved,
    ScheduleResumed,
    ScheduleTicked,
    ScheduleTriggered,
    Transition,
)

EVERY: dict[str, int] = {"*/20 * * * * *": 20, "*/30 * * * * *": 30, "* * * * *": 60, "*/5 * * * *": 300}
"""Cron expressions with one tick every so many seconds."""

MINUTE = 60 * SECOND


@dataclass(slots=True)
class _Schedule:
    put: SchedulePut
    resolved_until: Instant

    def ticks(self, until: Instant) -> list[Instant]:
        """The ticks after `resolved_until`."""
        step = EVERY[self.put.cron] * SECOND
        first = (self.resolved_until // step + 1) * step
        return [Instant(tick) for tick in range(first, until + 1, step)]


@dataclass(slots=True)
class ScheduleChecker:
    """Takes the events in their order. A broken rule raises an `AssertionError`.

    Attributes:
        announced: the jobs, with their due times, that the last events said would be created next.
    """

    schedules: dict[ScheduleId, _Schedule] = field(default_factory=dict)
    announced: list[tuple[JobId, Instant]] = field(default_factory=list)
    paused: set[ScheduleId] = field(default_factory=set)

    def see(self, event: Transition, jobs: Collection[Folded]) -> None:
        """Check the next event. `jobs` are those before it."""
        if self.announced:
            assert isinstance(event, Enqueued), "the jobs of a tick follow at once"
            assert (event.job_id, event.due_time) == self.announced.pop(0)
            lifetime = self.schedules[event.schedule_id].put.expires_in
            assert event.deadline == (lifetime and event.due_time + lifetime)
        match event:
            case SchedulePut():
                before = self.schedules.get(event.schedule_id)
                assert before is None or not before.ticks(event.at), "due ticks are handled before a change"
                self.schedules[event.schedule_id] = _Schedule(event, event.at)
                self._check_next_due(event)
            case ScheduleRemoved():
                assert not self.schedules.pop(event.schedule_id).ticks(event.at)
                self.paused.discard(event.schedule_id)
            case SchedulePaused():
                self.paused.add(event.schedule_id)
            case ScheduleResumed():
                assert not self.schedules[event.schedule_id].ticks(event.at), "ticks of a pause are skipped"
                self.paused.discard(event.schedule_id)
            case ScheduleTriggered():
                assert event.schedule_id in self.schedules
                self.announced.append((event.job_id, event.at))
            case ScheduleTicked():
                self._see_ticks(event, jobs)
                self.schedules[event.schedule_id].resolved_until = event.at
                self._check_next_due(event)

    def check_after_timers(self, now: Instant) -> None:
        """Check that no tick is missing."""
        assert not self.announced
        assert not any(schedule.ticks(now) for schedule in self.schedules.values())

    def _see_ticks(self, event: ScheduleTicked, jobs: Collection[Folded]) -> None:
        schedule = self.schedules[event.schedule_id]
        ticks = schedule.ticks(event.at)
        assert ticks, "nothing was due"
        expected = [tick for tick in ticks if tick >= event.at - MINUTE]
        if schedule.put.catch_up is CatchUp.COALESCE:
            expected = [tick for tick in ticks if tick < event.at - MINUTE][-1:] + expected
        job_ids = {job.job_id for job in jobs}
        expected = [tick for tick in expected if _job_id(event.schedule_id, tick) not in job_ids]
        if event.schedule_id in self.paused:
            expected = []
        if schedule.put.no_overlap:
            if (lifetime := schedule.put.expires_in) is not None:
                expected = [tick for tick in expected if tick + lifetime > event.at] or expected
            instances = [job for job in jobs if job.schedule_id == event.schedule_id]
            expected = expected[:1] if all(job.state.is_terminal for job in instances) else []
        created = [_job_id(event.schedule_id, tick) for tick in expected]
        skipped = [tick for tick in ticks if tick not in expected]
        assert list(event.minted) == created
        assert (list(event.skipped), event.skipped_count) == (skipped[-32:], len(skipped))
        self.announced.extend(zip(created, expected, strict=True))

    def _check_next_due(self, event: SchedulePut | ScheduleTicked) -> None:
        assert event.next_due is not None
        assert self.schedules[event.schedule_id].ticks(event.next_due) == [event.next_due]


def _job_id(schedule_id: ScheduleId, tick: Instant) -> JobId:
    at = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=tick)
    return JobId(f"{schedule_id}@{at:%Y%m%dT%H%M%SZ}")
