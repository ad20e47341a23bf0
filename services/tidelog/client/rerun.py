"""Copies of jobs that have ended (docs/how-to/cancel-and-requeue.md).

The id of a copy follows from the original job and a generation, even if the copy is made from another copy.
So a rerun may be repeated, even after its copies have ended and match its filters.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

from tidelog.client.building.ids import new_id, now
from tidelog.client.copy_ids import COPY_KEY, RERUN_OF, tick_of
from tidelog.client.errors import Conflict, InvalidCommand, unexpected_reply
from tidelog.client.reading import ReadModel
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.util.shell import suggest
from tidelog.values.codec import ValueCodec
from tidelog_events.bounds import MAX_TAG_CHARS, MAX_TAGS
from tidelog_events.causes import data_key_erased, is_changed_by_validator
from tidelog_events.commands import Enqueue
from tidelog_events.identity import CommandId, JobId
from tidelog_events.jsontext import JsonBytes
from tidelog_events.record import JobRecord
from tidelog_events.replies import EnqueueReply, Result
from tidelog_events.specs import JobSpec
from tidelog_events.started_for import PASSED_ON, started_for_in, with_started_for
from tidelog_events.states import REQUEUEABLE_STATES
from tidelog_events.undos import Undos
from tidelog_events.wire import Tag, Tags
from tidelog_projections.tables.job_values import UNWRITTEN_TAG

MAX_GENERATION: Final = 999_999


async def checked_copy(
    job: JobRecord, model: ReadModel, codec: ValueCodec, *, actor: str | None, generation: int | None
) -> Enqueue:
    """The command that creates the copy of a job. By default its generation is the one after the job's.

    Raises:
        InvalidCommand: the job cannot be rerun.
        KeyStoreUnavailable: it is not known whether its data key is erased.
    """
    obstacle = await _obstacle(job, model)
    if obstacle is None and (erased := await codec.find_erased({job.job_id: job.payload})):
        obstacle = data_key_erased(erased[job.job_id])
        if codec.key is None:
            obstacle += ". If the application has its own store for data keys, use its client, or --app"
    if obstacle is not None:
        raise InvalidCommand("job_id", f"{job.job_id} cannot be rerun: {obstacle}")
    return _copy(job, actor, generation)


def _copy(job: JobRecord, actor: str | None, generation: int | None, bulk_id: str = "") -> Enqueue:
    key = job.job_id.partition("/")[2]
    options = {name: getattr(job, name) for name in JobSpec.__struct_fields__}
    tags = tuple(tag for tag in job.tags if tag[0] != UNWRITTEN_TAG)
    if earlier := COPY_KEY.fullmatch(key):
        origin = earlier[1]
    else:
        # An id is free again after a purge.
        origin = blake2b(f"{job.job_id} {job.enqueued_at}".encode(), digest_size=16).hexdigest()
        tags = (*tags, (RERUN_OF, key[:MAX_TAG_CHARS]))
    if generation is None:
        generation = 1 + (int(earlier[2]) if earlier else 0)
    options |= {"payload": JsonBytes(job.payload), "tags": _within_limit(tags, job.concurrency_key)}
    if not job.has_own_retry:
        options["retry"] = None
    if job.deadline is not None and job.deadline <= now():
        options["deadline"] = None  # the copy would be cancelled at once
    return Enqueue(
        command_id=CommandId(f"{bulk_id}{new_id()}"),
        actor=actor,
        job_id=JobId(f"{job.queue}/rerun-{origin}-{check_generation(generation)}"),
        wire_name=job.wire_name,
        due_time=None if job.schedule_id is None else tick_of(job.job_id, job.tags) or job.due_time,
        complete=True,
        **options,
    )


def _within_limit(tags: Sequence[Tag], concurrency_key: str | None) -> Tags:
    """The first tags, and in any case the one that says for which key the job was started."""
    counted = Tags(tag for tag in tags if tag[0] not in PASSED_ON)[:MAX_TAGS]
    return with_started_for(Tags(counted), concurrency_key, started_for_in(tags))


def check_generation(generation: int) -> int:
    """Raises `InvalidCommand` unless it can be a part of an id."""
    if type(generation) is not int or not 1 <= generation <= MAX_GENERATION:
        raise InvalidCommand("generation", f"generation is {generation!r}; it must be 1 to {MAX_GENERATION}")
    return generation


async def _obstacle(job: JobRecord, model: ReadModel) -> str | None:
    if not job.state.is_terminal:
        return f"it is {job.state}, and has not ended"
    if job.is_revivable:
        return f"a job that it waits for has failed. Use {suggest('revive', job.job_id)}"
    if job.batch is not None:
        return "it is a batch, and a copy would have no members"
    if job.signal is not None:
        return "it has waited for a signal, which a copy would not get"
    if is_changed_by_validator(job.terminal_cause):  # a copy would get the wrong keys unchecked
        return job.terminal_cause
    if job.state in REQUEUEABLE_STATES and Undos.of(await model.steps(job.job_id)).pending:
        return f"its undos have not run. Use {suggest('cancel', job.job_id)}, and wait until it is Cancelled"
    return None


async def enqueue_copy(
    dispatcher: Dispatcher, model: ReadModel, copy: Enqueue, *, dry_run: bool, timeout: float
) -> bool:
    """Returns False if the copy exists already. Raises `Conflict` or `ReplyTimeout`."""
    copy_id = JobId(str(copy.job_id))
    if dry_run:
        return await model.job(copy_id) is None
    [reply] = await dispatcher.execute_all("rerun", [copy], timeout)
    if isinstance(reply, EnqueueReply) and reply.result is Result.CONFLICT:
        raise Conflict(copy_id, reply.job_id)
    if reply.result not in {Result.OK, Result.DUPLICATE}:
        raise unexpected_reply(reply, f"enqueue of {copy_id}")
    return reply.result is Result.OK


async def rerun_all(
    dispatcher: Dispatcher,
    model: ReadModel,
    job_ids: Sequence[JobId],
    *,
    actor: str | None,
    generation: int | None,
    bulk_id: str,
    is_reversed: bool,
    dry_run: bool,
    timeout: float,
) -> list[Result]:
    """Copy jobs. The result for each is that of its enqueue, or `Invalid` if it cannot be rerun.

    The copies are enqueued in the order of `job_ids`, or from the last to the first if that `is_reversed`.
    A dry run knows `Duplicate` only for the copies that `model` has. Raises `ReplyTimeout` or
    `KeyStoreUnavailable`.
    """
    results = dict.fromkeys(job_ids, Result.INVALID)
    jobs = [job for job_id in job_ids if (job := await model.job(job_id)) and not await _obstacle(job, model)]
    erased = await dispatcher.codec.find_erased({job.job_id: job.payload for job in jobs}, timeout)
    copies = {job.job_id: _copy(job, actor, generation, bulk_id) for job in jobs if job.job_id not in erased}
    if dry_run:
        seen: set[JobId] = set()
        for job_id, copy in copies.items():
            copy_id = JobId(str(copy.job_id))
            exists = copy_id in seen or await model.job(copy_id) is not None
            results[job_id] = Result.DUPLICATE if exists else Result.OK
            seen.add(copy_id)
    elif copies:
        oldest_first = dict(reversed(copies.items())) if is_reversed else copies
        replies = await dispatcher.execute_all("rerun", list(oldest_first.values()), timeout)
        results |= {job_id: reply.result for job_id, reply in zip(oldest_first, replies, strict=True)}
    return list(results.values())
