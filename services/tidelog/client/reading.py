"""Reads jobs and schedules from Postgres. A client always sees the effects of its own commands."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import TYPE_CHECKING, Concatenate, ParamSpec, Protocol, TypeVar

from tidelog.client.errors import ClientClosed, NoProjection, ProjectionBehind, WaitTimeout
from tidelog.clock import gather
from tidelog_events.identity import NO_SEQUENCE, JobId, Partition, QueueName, ScheduleId, Sequence
from tidelog_events.record import JobRecord
from tidelog_events.schedule_record import ScheduleView
from tidelog_events.states import JobState
from tidelog_events.wire import StructT, plain
from tidelog_events.workflow_record import WorkflowJob, WorkflowRecord
from tidelog_projections import jobs
from tidelog_projections.jobs import JobFilter, JobPage

if TYPE_CHECKING:
    from tidelog_projections.connection import Connection
    from tidelog_projections.diagnostics import JobDiagnostics
    from tidelog_projections.position import ProjectionPosition

P = ParamSpec("P")
T = TypeVar("T")


class ProjectionReader(Protocol):
    """What a client reads from Postgres."""

    async def job(self, job_id: JobId) -> JobRecord | None:
        """A job. None if it does not exist."""
        ...

    async def wait_for(self, partition: Partition, sequence: Sequence, *, timeout: float) -> bool:
        """Wait until Postgres has the events of a partition up to `sequence`. False after the timeout."""
        ...

    async def wait_terminal(self, job_id: JobId, *, timeout: float) -> JobRecord | None:
        """Wait until a job has ended. None after the timeout."""
        ...

    async def members(self, batch: JobRecord, *, after: Sequence) -> list[JobRecord]:
        """The next members of a batch, in the order of their enqueues."""
        ...

    async def schedule(self, schedule_id: ScheduleId) -> ScheduleView | None:
        """A schedule. None if it does not exist."""
        ...

    async def schedules(self, queue: QueueName | None = None) -> list[ScheduleView]:
        """The schedules of one queue or of all, ordered by id."""
        ...

    async def workflow(self, workflow_id: str) -> WorkflowRecord | None:
        """A workflow. None if it has no jobs."""
        ...

    async def workflow_jobs(self, workflow_id: str, states: Collection[JobState]) -> list[WorkflowJob]:
        """The jobs of a workflow in some states, in the order of their enqueues."""
        ...

    async def read(
        self, query: Callable[Concatenate[Connection, P], Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run a query of `tidelog_projections`."""
        ...

    async def positions(self) -> dict[Partition, ProjectionPosition]:
        """The last event in Postgres for each partition."""
        ...

    async def diagnose(self, job_id: JobId) -> JobDiagnostics:
        """A job and everything that may keep it from running, in one snapshot."""
        ...

    async def close(self) -> None:
        """Close the connections."""
        ...


ProjectionOpener = Callable[[], Awaitable[ProjectionReader]]


class Jobs(Protocol):
    """How a client reads jobs: from Postgres, or from memory in `tidelog.testing`.

    Results include the effects of the client's own commands on `partition`.
    """

    async def get(self, job_id: JobId, partition: Partition, *, timeout: float) -> JobRecord | None: ...

    async def wait(self, job_id: JobId, partition: Partition, *, timeout: float) -> JobRecord: ...

    async def members(
        self, batch_id: JobId, partition: Partition, *, after: Sequence, sequence: Sequence, timeout: float
    ) -> list[JobRecord]: ...

    async def schedule(
        self, schedule_id: ScheduleId, partition: Partition, *, timeout: float
    ) -> ScheduleView | None: ...

    async def schedules(
        self, queue: QueueName | None, partition: Partition | None, *, timeout: float
    ) -> list[ScheduleView]: ...

    async def workflow(self, workflow_id: str, *, timeout: float) -> WorkflowRecord | None: ...

    async def workflow_jobs(
        self, workflow_id: str, states: Collection[JobState], *, timeout: float
    ) -> list[WorkflowJob]: ...

    async def page(
        self,
        filters: JobFilter,
        partition: Partition | None,
        *,
        limit: int,
        after: str | None,
        timeout: float,
    ) -> JobPage: ...

    async def positions(
        self, partition: Partition | None, *, timeout: float
    ) -> dict[Partition, Sequence]: ...


def _plain(found: StructT | None) -> StructT | None:
    return None if found is None else plain(found)


class JobReader:
    """Reads from Postgres. The first call opens the connection.

    Before each read it waits until Postgres has caught up with the client's last reply from the partition.
    """

    def __init__(self, opener: ProjectionOpener | None, positions: Mapping[Partition, Sequence]) -> None:
        self._opener = opener
        self._positions = positions
        self._opening = asyncio.Lock()
        self._projection: ProjectionReader | None = None
        self._is_closed = False

    async def get(self, job_id: JobId, partition: Partition, *, timeout: float) -> JobRecord | None:
        """A job. None if it does not exist.

        Raises:
            ProjectionBehind: Postgres did not catch up within `timeout` seconds.
            NoProjection: the client was opened without Postgres.
        """
        projection = await self._caught_up(partition, timeout)
        return _plain(await projection.job(job_id))

    async def wait(self, job_id: JobId, partition: Partition, *, timeout: float) -> JobRecord:
        """A job once it has ended.

        Raises:
            WaitTimeout: it did not end within `timeout` seconds.
            ProjectionBehind, NoProjection: as for `get`.
        """
        deadline = time.monotonic() + timeout
        # Without this, a job that this client has just requeued would still look ended.
        projection = await self._caught_up(partition, timeout)
        record = await projection.wait_terminal(job_id, timeout=max(0.0, deadline - time.monotonic()))
        if record is None:
            raise WaitTimeout(job_id, timeout, _plain(await projection.job(job_id)))
        return plain(record)

    async def members(
        self, batch_id: JobId, partition: Partition, *, after: Sequence, sequence: Sequence, timeout: float
    ) -> list[JobRecord]:
        """The next members of a batch, in the order of their enqueues. Raises the same errors as `get`.

        Args:
            batch_id: any job.
            partition: of the batch and its members.
            after: the enqueue sequence of the last member that was read.
            sequence: the result includes the events up to this one.
            timeout: in seconds.
        """
        projection = await self._caught_up(partition, timeout, sequence)
        batch = await projection.job(batch_id)
        return [] if batch is None else list(map(plain, await projection.members(batch, after=after)))

    async def schedule(
        self, schedule_id: ScheduleId, partition: Partition, *, timeout: float
    ) -> ScheduleView | None:
        """A schedule. None if it does not exist. Raises the same errors as `get`."""
        projection = await self._caught_up(partition, timeout)
        return _plain(await projection.schedule(schedule_id))

    async def schedules(
        self, queue: QueueName | None, partition: Partition | None, *, timeout: float
    ) -> list[ScheduleView]:
        """The schedules of one queue, or of all if `queue` and `partition` are None.

        Raises the same errors as `get`.
        """
        if partition is None:
            projection = await self._all_caught_up(timeout)
        else:
            projection = await self._caught_up(partition, timeout)
        return list(map(plain, await projection.schedules(queue)))

    async def workflow(self, workflow_id: str, *, timeout: float) -> WorkflowRecord | None:
        """A workflow. None if it has no jobs. Raises the same errors as `get`."""
        return await (await self._all_caught_up(timeout)).workflow(workflow_id)

    async def workflow_jobs(
        self, workflow_id: str, states: Collection[JobState], *, timeout: float
    ) -> list[WorkflowJob]:
        """The jobs of a workflow in some states, in the order of their enqueues. Raises as `get`."""
        return await (await self._all_caught_up(timeout)).workflow_jobs(workflow_id, states)

    async def page(
        self,
        filters: JobFilter,
        partition: Partition | None,
        *,
        limit: int,
        after: str | None,
        timeout: float,
    ) -> JobPage:
        """A page of jobs, of one partition or of all if `partition` is None.

        Only the first page waits for the effects of this client's commands. Raises the same errors as `get`.
        """
        if after is not None:
            projection = await self.opened()
        elif partition is None:
            projection = await self._all_caught_up(timeout)
        else:
            projection = await self._caught_up(partition, timeout)
        page = await projection.read(jobs.page, filters, limit=limit, after=after)
        return jobs.JobPage(list(map(plain, page.jobs)), page.after)

    async def positions(self, partition: Partition | None, *, timeout: float) -> dict[Partition, Sequence]:
        """The last event that Postgres has of one partition, or of each. Raises the same errors as `get`."""
        caught_up = self._all_caught_up(timeout) if partition is None else self._caught_up(partition, timeout)
        found = await (await caught_up).positions()
        return {each: position.sequence for each, position in found.items() if partition in {None, each}}

    async def close(self) -> None:
        """Close the connection. Later reads raise `ClientClosed`."""
        self._is_closed = True
        async with self._opening:
            projection, self._projection = self._projection, None
        if projection is not None:
            await projection.close()

    async def _caught_up(
        self, partition: Partition, timeout: float, sequence: Sequence = NO_SEQUENCE
    ) -> ProjectionReader:
        projection = await self.opened()
        position = max(self._positions.get(partition, NO_SEQUENCE), sequence)
        if position != NO_SEQUENCE and not await projection.wait_for(partition, position, timeout=timeout):
            raise ProjectionBehind(partition, timeout)
        return projection

    async def _all_caught_up(self, timeout: float) -> ProjectionReader:
        await gather(self._caught_up(partition, timeout) for partition in list(self._positions))
        return await self.opened()

    async def opened(self) -> ProjectionReader:
        """Open the connection if necessary. Raises `NoProjection` or `ClientClosed`."""
        if self._opener is None:
            raise NoProjection(
                "This client was opened without Postgres, so it cannot read jobs. Use App.client(), "
                "or pass a projection to Client.open()."
            )
        async with self._opening:  # concurrent first reads must open only one
            if self._is_closed:
                raise ClientClosed("The client was closed.")
            if self._projection is None:
                self._projection = await self._opener()
            return self._projection
