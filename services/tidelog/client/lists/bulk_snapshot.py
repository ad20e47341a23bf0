"""`BulkSnapshot`: which jobs a dry run has counted, so that the action after it touches no others.

It holds no job ids, since there may be millions, but the position of Postgres in each partition at the time
of the count. A job that matches now, and has not changed since that position, was therefore counted.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Self, TypeAlias

import msgspec

from tidelog.client.errors import InvalidCommand
from tidelog_events.identity import NO_SEQUENCE, Sequence
from tidelog_events.instants import FIRST_INSTANT, LAST_INSTANT, Instant
from tidelog_events.states import JobState
from tidelog_postgres.paging import digest_of
from tidelog_projections.read.jobs import JobOrder

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tidelog_events.identity import Partition
    from tidelog_projections.read.jobs import JobFilter, JobSummary

_Time: TypeAlias = Annotated[int, msgspec.Meta(ge=int(FIRST_INSTANT), le=int(LAST_INSTANT))]


class BulkSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """The jobs of a list at one moment. Users see it as an opaque token.

    Attributes:
        question: a digest of the action and its filters, without the times.
        positions: the sequence of the last event, by partition.
        since, until: the times of the filters. A relative time would differ in a later call.
        count: how many jobs there were. None if there were too many to count.
        start: the cursor at which the count began. None: at the start of the list.
        end: time and id of the job at which a limit ended the count. None: at the end of the list.
    """

    question: str
    positions: dict[int, int]
    since: _Time | None
    until: _Time | None
    count: Annotated[int, msgspec.Meta(ge=0)] | None = None
    start: str | None = None
    end: tuple[int, str] | None = None

    @classmethod
    def take(
        cls,
        action: str,
        filters: JobFilter,
        positions: Mapping[Partition, Sequence],
        *,
        count: int | None = None,
        start: str | None = None,
    ) -> Self:
        """A snapshot for the type of a command. Read `positions` before the jobs are counted."""
        by_number: dict[int, int] = {partition: positions[partition] for partition in sorted(positions)}
        since, until = (None if time is None else int(time) for time in (filters.since, filters.until))
        return cls(_question(action, filters), by_number, since, until, count, start)

    @classmethod
    def read(cls, text: str, action: str, filters: JobFilter) -> Self:
        """Parse a token. Raises `InvalidCommand` unless it belongs to this action and filter."""
        try:
            snapshot = msgspec.json.decode(urlsafe_b64decode(text + "=" * (-len(text) % 4)), type=cls)
        except ValueError, RecursionError:
            raise InvalidCommand("snapshot", "snapshot must come from a dry run, unchanged") from None
        if snapshot.question != _question(action, filters):
            raise InvalidCommand("snapshot", "snapshot belongs to a dry run with another action or filter")
        return snapshot

    def __str__(self) -> str:
        return urlsafe_b64encode(msgspec.json.encode(self)).rstrip(b"=").decode()

    def narrow(self, filters: JobFilter) -> JobFilter:
        """The filter within the times of the dry run."""
        since = max((Instant(time) for time in (filters.since, self.since) if time is not None), default=None)
        until = min((Instant(time) for time in (filters.until, self.until) if time is not None), default=None)
        return replace(filters, since=since, until=until)

    def position(self, job: JobSummary) -> Sequence:
        """The last event that the snapshot includes in the partition of a job."""
        return Sequence(self.positions.get(job.partition, NO_SEQUENCE))

    def is_unchanged(self, job: JobSummary) -> bool:
        """Whether a job that matches now has been the same since the snapshot."""
        # A pause or a new due time leaves the version as it is. Heartbeats do not count as changes.
        last_change = job.version if job.state is JobState.LEASED else job.sequence
        return last_change <= self.position(job)

    def reaches(self, job: JobSummary, order: JobOrder) -> bool:
        """Whether the count went as far as this job."""
        place = job.at, job.job_id
        return self.end is None or (place >= self.end if order is JobOrder.LATEST else place <= self.end)


def _question(action: str, filters: JobFilter) -> str:
    return digest_of([action, replace(filters, since=None, until=None)])
