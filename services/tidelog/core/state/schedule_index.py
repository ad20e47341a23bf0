"""The schedules of a partition: when they are due, and how many of their jobs have not ended."""

from dataclasses import dataclass, field
from typing import Final

import msgspec

from tidelog.core.state.timers import Timers
from tidelog_events.cron import BUNDLED, Cron, ZoneDatabase, read_cron
from tidelog_events.identity import JobId, ScheduleId, WorkerId
from tidelog_events.instants import Instant
from tidelog_events.schedule_record import ScheduleRecord

_TRIGGER_MARK: Final = "@trigger-"


class ScheduleEntry(ScheduleRecord, tag_field="version", tag=1):
    """A schedule, as the engine stores it in the changelog.

    Attributes:
        pinned_retry: whether the last `put_schedule` named the default policy explicitly, so that its jobs
            keep that policy. Only the events of the jobs show this: the definition's `retry` is the same
            either way.
        owner: the `actor` of the last `put_schedule`, if that has changed nothing, and so is not `put_by`.
        declared_by: the newest live worker of its application that declares it. 0.12.0 lists all, and the
            newest last. None if no worker has declared it since it became that application's, as for the
            schedule of a client.
        unvalidated: as in the last `put_schedule`. Only the events of the jobs show it.
    """

    pinned_retry: bool = False
    owner: str | None = None
    declared_by: list[WorkerId] | None = None
    unvalidated: tuple[str, ...] | msgspec.UnsetType = msgspec.field(
        default=msgspec.UNSET, name="_unvalidated"
    )

    @property
    def application(self) -> str:
        """The `actor` of the last `put_schedule`. It is empty if that had none."""
        return (self.put_by or "") if self.owner is None else self.owner


def trigger_job_id(schedule_id: ScheduleId, name: str) -> JobId:
    """The id of a triggered job (docs/how-to/schedules.md)."""
    return JobId(f"{schedule_id}{_TRIGGER_MARK}{name}")


@dataclass(slots=True)
class ScheduleIndex:
    """What a partition knows about its schedules besides their records.

    Attributes:
        zones: the time zone database that ticks are computed with.
        release: the release of the time zone database that every `next_due` was computed with. After an
            upgrade it differs from `zones.release` until all are recomputed.
        live: the number of jobs that have not ended, by schedule. Removed schedules are included.
        timers: when each schedule is due next.
        declared: at least the schedules that have a `declared_by`.
        undeclared: the schedules that were removed since the takeover because nobody declared them. A worker
            that still does puts them again, unlike those that an operator has removed.
        confirmed: the schedules whose definition is known to be that of the newest worker that declares them.
            A put that changes a definition does not show that, since its worker may die before it declares.
    """

    zones: ZoneDatabase = BUNDLED
    release: str | None = BUNDLED.release
    live: dict[ScheduleId, int] = field(default_factory=dict)
    timers: Timers[ScheduleId] = field(default_factory=Timers)
    declared: set[ScheduleId] = field(default_factory=set, compare=False)
    undeclared: set[ScheduleId] = field(default_factory=set, compare=False)
    confirmed: set[ScheduleId] = field(default_factory=set, compare=False)

    @property
    def is_outdated(self) -> bool:
        """Whether the next ticks were computed with another release of the time zone database."""
        return self.release != self.zones.release

    def cron_of(self, schedule: ScheduleRecord) -> Cron:
        """Parse the cron expression of a schedule. Raises `NotACron` or `UnknownZone`."""
        return read_cron(schedule.cron, schedule.time_zone, self.zones)

    def next_timer(self, now: Instant) -> Instant | None:
        """The earliest instant at which a schedule may be due."""
        return now if self.is_outdated else self.timers.first()

    def job_changed(self, schedule_id: ScheduleId, *, was_ended: bool, is_ended: bool) -> None:
        """Count the live jobs of a schedule after one changed. For a new job, `was_ended` is True."""
        if was_ended is not is_ended:
            self._count(schedule_id, -1 if is_ended else 1)

    def _count(self, schedule_id: ScheduleId, change: int) -> None:
        count = self.live.get(schedule_id, 0) + change
        if count:
            self.live[schedule_id] = count
        else:
            self.live.pop(schedule_id, None)
