"""A client of a running installation, which also sends the commands of workers."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

import orjson
from tests.admin.doctor.local import PARTITIONS, LocalInstallation
from tests.providers.waiting import until

from tidelog.client.client import Client
from tidelog.client.reading import tables_to_explain
from tidelog.explain.why import Why, ask_why
from tidelog.log.port import Log, NewRecord
from tidelog.util.clock import wall_clock
from tidelog_events.identity import JobId, QueueName, partition_of
from tidelog_events.instants import SECOND, Instant
from tidelog_events.jsontext import Json
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState
from tidelog_projections.projection import Projection


@dataclass(frozen=True, slots=True)
class Session:
    """Connections to an installation."""

    local: LocalInstallation
    log: Log
    client: Client
    projection: Projection

    async def why(self, job_id: str, *, later: float = 0.0) -> Why:
        """The answer, as if `later` seconds had passed."""
        _, behind = await tables_to_explain(self.client.reads, JobId(job_id))
        return await ask_why(
            self.log,
            self.local.topics,
            self.projection,
            JobId(job_id),
            behind=behind,
            clock=lambda: Instant(wall_clock() + round(later * SECOND)),
        )

    async def codes(self, job_id: str, *, later: float = 0.0) -> list[str]:
        """The codes of the reasons."""
        return [reason.code.value for reason in (await self.why(job_id, later=later)).reasons]

    async def send(self, queue: str, type_: str, worker_id: str, /, **fields: Json) -> None:
        """Send a command of a worker."""
        command = {"type": type_, "worker_id": worker_id, **fields}
        partition = partition_of(QueueName(queue), PARTITIONS)
        record = NewRecord(self.local.topics.commands, partition, queue.encode(), orjson.dumps(command))
        await (await self.log.producer()).append([record], timeout=30)

    async def claim(self, queue: str, worker_id: str = "worker-1", **fields: Json) -> None:
        """Claim a job as a worker, and wait until the tables show that this worker serves the queue."""
        await self.send(queue, "claim", worker_id, queue=queue, **fields)

        async def has_joined() -> bool:
            workers = (await self.projection.roster()).workers
            return any(worker.worker_id == worker_id and queue in worker.queues for worker in workers)

        await until(has_joined)

    async def run(self, job_id: str, worker_id: str = "worker-1", **fields: Json) -> JobRecord:
        """Claim the job, which must be the next one of its queue."""
        queue = job_id.partition("/")[0]
        await self.send(queue, "claim", worker_id, queue=queue, **fields)
        return await self.until(job_id, JobState.LEASED)

    async def renew(self, job: JobRecord) -> None:
        """Renew the lease of a job as its worker."""
        lease: Json = {"job_id": job.job_id, "attempt": job.attempt}
        await self.send(job.queue, "heartbeat", job.lease_owner or "", leases=[lease])

    async def report(self, job: JobRecord, outcome: str, **fields: Json) -> None:
        """Report an outcome as the worker of a job."""
        row: Json = {"job_id": job.job_id, "attempt": job.attempt, "outcome": outcome, **fields}
        await self.send(job.queue, "report", job.lease_owner or "", outcomes=[row])

    async def until(self, job_id: str, state: JobState) -> JobRecord:
        """Wait until the job is in that state in Postgres."""
        while True:
            record = await self.projection.job(JobId(job_id))
            if record is not None and record.state is state:
                return record


@asynccontextmanager
async def session_of(
    local: LocalInstallation, *, engine: bool = True, projector: bool = True
) -> AsyncIterator[Session]:
    """Run these roles and connect to them, until the block ends."""
    await local.initialise()
    async with AsyncExitStack() as stack:
        if engine:
            await stack.enter_async_context(local.engine())
        if projector:
            await stack.enter_async_context(local.projector())
        log = await stack.enter_async_context(await local.connect())
        projection = await stack.enter_async_context(await Projection.connect(local.dsn))

        async def connect() -> Projection:
            return await Projection.connect(local.dsn)

        client = await stack.enter_async_context(Client.open(log, local.topics, projection=connect))
        yield Session(local, log, client, projection)
