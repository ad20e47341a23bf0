"""Reading jobs and schedules from Postgres."""

import asyncio
from collections.abc import AsyncIterator, Collection
from typing import Any
from uuid import uuid4

import pytest
from tests.client.core_engine import PARTITIONS, TOPICS, CoreEngine, ProbedLog, until

from tidelog import App
from tidelog.client.building.schedule import Schedule
from tidelog.client.building.workflow import Workflow
from tidelog.client.client import Client
from tidelog.client.errors import ClientClosed, NoProjection, ProjectionBehind, WaitTimeout
from tidelog_events.identity import JobId, Partition, QueueName, ScheduleId, Sequence, partition_of
from tidelog_events.record import JobRecord
from tidelog_events.schedule_record import ScheduleRecord, ScheduleView
from tidelog_events.states import JobState
from tidelog_events.wire import derive
from tidelog_events.workflow_record import WorkflowJob, WorkflowRecord
from tidelog_projections.read.diagnostics import JobDiagnostics
from tidelog_projections.read.jobs import JobFilter, JobPage, JobSummary
from tidelog_projections.tables.position import ProjectionPosition


class Table:
    """A projection of an engine's jobs. It shows none before `caught_up` is set."""

    def __init__(self, engine: CoreEngine) -> None:
        self.engine = engine
        self.address = f"table-{uuid4()}"
        self.caught_up = asyncio.Event()
        self.waits: list[tuple[Partition, Sequence]] = []
        self.opened = 0
        self.closed = 0

    async def open(self) -> Table:
        self.opened += 1
        await asyncio.sleep(0)
        return self

    async def job(self, job_id: JobId, **_: float) -> JobRecord | None:
        return self.engine.jobs.get(job_id) if self.caught_up.is_set() else None

    async def wait_for(self, partition: Partition, sequence: Sequence, *, timeout: float) -> bool:
        self.waits.append((partition, sequence))
        try:
            async with asyncio.timeout(timeout):
                await self.caught_up.wait()
        except TimeoutError:
            return False
        return True

    async def wait_for_offset(self, partition: Partition, offset: int, *, timeout: float) -> bool:
        return await self.wait_for(partition, offset, timeout=timeout)

    async def wait_terminal(self, job_id: JobId, *, timeout: float) -> JobRecord | None:
        try:
            await until(
                lambda: job_id in self.engine.jobs and self.engine.jobs[job_id].state.is_terminal, timeout
            )
        except TimeoutError:
            return None
        return await self.job(job_id)

    async def read(self, query: object, *args: object, **kwargs: object) -> Any:
        raise NotImplementedError

    async def job_types(self, _: str) -> list[object]:
        return []

    async def positions(self) -> dict[Partition, ProjectionPosition]:
        return {}

    async def diagnose(self, job_id: JobId) -> JobDiagnostics:
        return JobDiagnostics(job=await self.job(job_id))

    async def members(self, batch: JobRecord, *, after: Sequence) -> list[JobRecord]:
        raise NotImplementedError

    async def schedule(self, schedule_id: ScheduleId) -> ScheduleView | None:
        return next((view for view in await self.schedules() if view.schedule_id == schedule_id), None)

    async def schedules(self, queue: QueueName | None = None) -> list[ScheduleView]:
        return [
            ScheduleView(
                **{name: getattr(schedule, name) for name in ScheduleRecord.__struct_fields__},
                last_job_state=None,
                last_skipped=None,
            )
            for schedule in self.engine.schedules.values()
            if queue is None or schedule.queue == queue
        ]

    async def workflow(self, workflow_id: str) -> WorkflowRecord | None:
        return WorkflowRecord.of(workflow_id, await self.workflow_jobs(workflow_id, frozenset(JobState)))

    async def workflow_jobs(self, workflow_id: str, states: Collection[JobState]) -> list[WorkflowJob]:
        return [
            derive(WorkflowJob, job, parents=())
            for job in self.engine.jobs.values()
            if job.workflow_id == workflow_id and job.state in states
        ]

    async def page(self, filters: JobFilter, **_: object) -> JobPage:
        missing = {"max_attempts": 1, "leased_at": None, "last_error": None, "failure_group": None}
        jobs = [job for job in self.engine.jobs.values() if job.state in filters.states]
        return JobPage([derive(JobSummary, job, at=job.due_time, **missing) for job in jobs], None)

    async def having(self, *_: object) -> set[JobId]:
        return set()

    async def waiters(self, *_: object, **__: object) -> dict[JobId, list[JobId]]:
        return {}

    async def close(self) -> None:
        self.closed += 1


@pytest.fixture
def table(engine: CoreEngine) -> Table:
    return Table(engine)


@pytest.fixture
async def reader(log: ProbedLog, table: Table) -> AsyncIterator[Client]:
    """A client with a projection."""
    async with Client.open(log, TOPICS, projection=table.open) as client:
        yield client


async def test_get_waits_until_postgres_shows_own_commands(reader: Client, table: Table) -> None:
    await reader.enqueue("x", key="before")
    job_id = await reader.enqueue("x", key="k")
    assert await reader.schedules("c") == []  # nothing was sent to its partition
    assert table.waits == []
    with pytest.raises(ProjectionBehind, match="tidelog projector"):
        await reader.get(job_id, timeout=0.05)
    with pytest.raises(ProjectionBehind):
        await reader.wait(job_id, timeout=0.05)

    getting = asyncio.create_task(reader.get(job_id))
    await until(lambda: len(table.waits) == 3)
    assert not getting.done()
    table.caught_up.set()
    record = await getting
    assert record is not None
    assert record.job_id == job_id
    assert set(table.waits) == {(partition_of("default", PARTITIONS), 1)}


async def test_schedules_show_own_commands(reader: Client, table: Table) -> None:
    table.caught_up.set()
    assert await reader.schedules() == []
    await reader.put_schedule(Schedule("billing/nightly", "0 3 * * *", "send-invoice", {"order": "all"}))
    await reader.put_schedule(Schedule("reports/weekly", "0 3 * * mon", "report"))
    view = await reader.schedule("billing/nightly")
    assert view is not None
    assert view.payload_value == {"order": "all"}
    assert await reader.schedules("billing") == [view]
    table.waits.clear()
    assert {view.schedule_id for view in await reader.schedules()} == {"billing/nightly", "reports/weekly"}
    assert {partition for partition, _ in table.waits} == {
        partition_of(queue, PARTITIONS) for queue in ("billing", "reports")
    }


async def test_a_workflow_is_cancelled_and_shown_at_once(reader: Client, table: Table) -> None:
    table.caught_up.set()
    workflow = Workflow("import")
    for queue in ("default", "billing", "reports"):
        workflow.add(f"in-{queue}", "x", queue=queue)
    assert len(await reader.cancel_workflow(await reader.start_workflow(workflow))) == 3
    assert {partition for partition, _ in table.waits} == set(range(PARTITIONS)), "its jobs may be anywhere"
    found = await reader.workflow(workflow.id)
    assert found is not None
    assert found.counts[JobState.CANCELLED] == 3


async def test_wait_returns_the_ended_job(reader: Client, table: Table) -> None:
    table.caught_up.set()
    job_id = await reader.enqueue("x")
    with pytest.raises(WaitTimeout, match=r"did not end within 0\.05 s: it is Scheduled") as caught:
        await reader.wait(job_id, timeout=0.05)
    assert caught.value.record is not None
    assert str(caught.value).endswith(f"run `tidelog why {job_id}`.")
    with pytest.raises(WaitTimeout, match=r"is not in Postgres.*`tidelog why c/unknown`"):
        await reader.wait("c/unknown", timeout=0.05)

    waiting = asyncio.create_task(reader.wait(job_id, timeout=10))
    await reader.cancel(job_id)
    record = await waiting
    assert (record.job_id, record.state) == (job_id, JobState.CANCELLED)


async def test_first_read_opens_postgres_and_close_closes_it(log: ProbedLog, table: Table) -> None:
    table.caught_up.set()
    async with Client.open(log, TOPICS, projection=table.open) as client:
        await client.enqueue(App().job("x")(lambda: None).job())
        assert table.opened == 0
        await asyncio.gather(*(client.get("b/c") for _ in range(5)))
    assert (table.opened, table.closed) == (1, 1)
    with pytest.raises(ClientClosed, match="was closed"):
        await client.get("b/c")

    async with Client.open(log, TOPICS, projection=table.open) as client:
        opening = asyncio.create_task(client.get("b/c"))
        await until(lambda: table.opened == 2)
    await asyncio.wait([opening])
    assert (table.opened, table.closed) == (2, 2)


async def test_reads_without_postgres_raise(client: Client) -> None:
    for read in (client.get("a/b"), client.schedules(), client.why("a/b")):
        with pytest.raises(NoProjection):
            await read
