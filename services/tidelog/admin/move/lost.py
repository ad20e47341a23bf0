"""The jobs that the tables have and a restored log lacks: finding them, and enqueueing them again."""

from collections.abc import AsyncIterator, Mapping
from contextlib import nullcontext
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from tidelog.admin.move.copying import records_of
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.client.sending.exchange import Exchange
from tidelog.inspection.lag import sequence_and_time
from tidelog.log.port import TopicPartition
from tidelog.log.scan import newest_values
from tidelog_events.commands import Enqueue
from tidelog_events.identity import OF_SOURCE, CommandId, JobId, is_generated
from tidelog_events.replies import Result
from tidelog_events.specs import JobSpec
from tidelog_events.states import JobState
from tidelog_projections.read import lost_jobs

if TYPE_CHECKING:
    from tidelog.admin.move.cut import Cut
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_events.instants import Instant
    from tidelog_events.record import JobRecord
    from tidelog_projections.projection import Projection

_ONLY_ALL: Final = "only `tidelog enqueue-lost --all` brings it back"


async def find_lost(
    source: Log, topics: Topics, partition: int, cut: Cut | None, rows: Mapping[JobId, tuple[int, Instant]]
) -> set[JobId]:
    """Find the jobs of a partition that are in the tables, but not in the source at its cut.

    `rows` maps each job in the tables to the sequence and the time of its enqueue.
    """
    if cut is None or cut.position is None:
        return set(rows)
    entries = await newest_values(source, TopicPartition(topics.state, partition), cut.state_end)
    # A job that was enqueued after the cut is lost even if the source has an earlier job with the same id. A
    # job with a pending enqueue is not lost, because that enqueue will create it.
    end = cut.position  # sequences do not show a job that was enqueued on new, empty topics
    later = {job_id for job_id, (sequence, at) in rows.items() if sequence >= end.sequence or at > end.now}
    unknown = rows.keys() - later - entries.keys()
    if unknown:  # the newest jobs have no entry yet, and the tables may have missed a purge
        async for record in records_of(source, TopicPartition(topics.transitions, partition)):
            key = JobId((record.key or b"").decode())
            if key in unknown and sequence_and_time(record)[0] in cut.events:
                unknown.remove(key)
    return {job_id for job_id in later | unknown if f"?{job_id}" not in entries}


async def enqueue_saved(
    log: Log, topics: Topics, tables: Projection, actor: str | None, timeout: float, *, everything: bool
) -> AsyncIterator[tuple[JobId, str | None]]:
    """Enqueue the saved jobs that had not ended. Yields each id with None, or with why it stays saved.

    They are sent one by one in their old order, so parents come first and order keys keep their order.

    Raises:
        ReplyTimeout: no engine runs. It is safe to repeat the call.
    """
    exchange = Exchange(lambda: nullcontext(log), topics)
    try:
        dispatcher = Dispatcher(exchange, topics.commands, await log.partitions(topics.commands))
        for job_id, enqueued_at in await tables.read(lost_jobs.unfinished):
            if (saved := await tables.read(lost_jobs.load, job_id, enqueued_at)) is None:
                continue  # another run has enqueued it
            if (obstacle := _obstacle(saved.job) or (None if everything else _doubt(saved))) is None:
                [reply] = await dispatcher.execute_all("enqueue", [_command(saved, actor)], timeout)
                # A repeated command also gets `OK`. `Duplicate` means that another job has this id.
                if reply.result is Result.OK:
                    await tables.read(lost_jobs.remove, job_id, enqueued_at)
                else:
                    obstacle = f"its enqueue got the result {reply.result.value}"
            yield job_id, obstacle
    finally:
        await exchange.close()


def _obstacle(job: JobRecord) -> str | None:
    if job.caller is not None:
        return f"it is the child of a call. It comes back only if {job.caller.job_id} makes that call again"
    if job.batch is not None or job.signal is not None:
        return "it is a batch or has a signal, which only your application can set up again"
    if job.cancel_requested or job.paused:
        return "it was paused or about to be cancelled. It runs only if your application enqueues it again"
    return None


def _doubt(saved: lost_jobs.LostJob) -> str | None:
    """Why its work may be done twice. A follow-up with a key of its own would get the same id again."""
    if OF_SOURCE.search(saved.job.job_id):
        return f"it is the job of a record. If its source does not read that record again, {_ONLY_ALL}"
    if saved.is_follow_up and is_generated(saved.job.job_id.partition("/")[2]):
        return (
            "it is a follow-up, which may come back with a new id if the job before it runs again. If that"
            f" job does not, for example because it had ended and is lost too, {_ONLY_ALL}"
        )
    if saved.may_have_ended:
        return f"it may have ended while the tables were behind the log. If it has not, {_ONLY_ALL}"
    return None


def _command(saved: lost_jobs.LostJob, actor: str | None) -> Enqueue:
    job = saved.job
    options = {name: getattr(job, name) for name in JobSpec.__struct_fields__}
    if not job.has_own_retry:
        options["retry"] = None
    # Leave out the lost parents that had ended, because they are not created again. If a job with such a
    # parent was already released, leave out its other parents too.
    parents = tuple(parent for parent in saved.parents if parent not in saved.ended_parents)
    is_released = saved.ended_parents and job.state is not JobState.AWAITING_PARENT
    return Enqueue(
        command_id=CommandId(sha256(f"lost {job.enqueued_at} {job.job_id}".encode()).hexdigest()),
        actor=actor,
        job_id=job.job_id,
        wire_name=job.wire_name,
        # The wait of a handler is lost with its steps, so nothing would end it.
        due_time=None if job.wait is not None and job.wait.named else job.due_time,
        parents=() if is_released else parents,
        mode=job.mode,
        complete=True,
        member_of=job.member_of,
        **options,
    )
