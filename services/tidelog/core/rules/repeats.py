"""Says whether a new job whose key is taken is a repeat (docs/how-to/keys.md#repeats).

It is one only if the holder of the key does the same work: it has the same type, and it is a member of the
batch that the new job names. A repeat may be dropped in silence, and no other job may. The answer depends
only on the partition of the new job, and it stays the same after the holder was purged.
"""

from tidelog.core.state.entities import Job
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.work import MISSING_BATCH, NO_BATCH, Work, batch_number, type_number
from tidelog_events.commands import Enqueue
from tidelog_events.declared_options import key_of_type
from tidelog_events.identity import OF_SOURCE, JobId, QueueName


def why_no_repeat(state: PartitionState, command: Enqueue, holder_id: JobId) -> str | None:
    """Why a new job is other work than the holder of its id or unique key, and what to do. None for a repeat.

    The holder may be a job, a pending enqueue, or a purged job whose id is still taken.
    """
    if command.member_of is None and holder_id == command.job_id and OF_SOURCE.search(holder_id):
        return None  # the id names a record, whatever job type its source has by now
    wanted = _work_of_command(state, command)
    held, wire_name = _work_of_holder(state, holder_id)
    if held is None:
        held = _assumed_work(state, command, wanted)
    if held.job_type != wanted.job_type:
        return _of_another_type(command, holder_id, wire_name)
    if not _is_in_batch(held, wanted.batch):
        return _outside_of_the_batch(command, holder_id)
    return None


def _work_of_command(state: PartitionState, command: Enqueue) -> Work:
    job_type = type_number(command.wire_name)
    if command.member_of is None:
        return Work(job_type, NO_BATCH)
    batch = state.jobs.load(command.member_of)
    return Work(job_type, MISSING_BATCH if batch is None else batch_number(batch.enqueue_sequence))


def _work_of_holder(state: PartitionState, holder_id: JobId) -> tuple[Work | None, str | None]:
    """The work and the wire name of a holder, as far as they are known."""
    if (job := state.jobs.load(holder_id)) is not None:
        return state.jobs.work_of(job), job.wire_name
    pending = state.pending.get(holder_id)
    if pending is not None and isinstance(pending.command, Enqueue):
        return _work_of_command(state, pending.command), pending.command.wire_name
    return state.jobs.purged.work_of(holder_id, state.jobs.archive), None


def _assumed_work(state: PartitionState, command: Enqueue, wanted: Work) -> Work:
    """For an id that 0.12.0 has remembered without its work. A batch keeps its members until it has ended."""
    batch = None if command.member_of is None else state.jobs.load(command.member_of)
    if batch is not None and not batch.state.is_terminal:
        return Work(wanted.job_type, NO_BATCH)
    return wanted


def _is_in_batch(held: Work, batch: int) -> bool:
    """A member of a purged batch is a repeat of any member, so the program of that batch can run again."""
    if batch == MISSING_BATCH:
        return held.batch != NO_BATCH
    return batch in (NO_BATCH, held.batch)


def _of_another_type(command: Enqueue, holder_id: JobId, wire_name: str | None) -> str:
    holder = "a purged job of another type" if wire_name is None else f"a job of the type {wire_name!r}"
    return (
        f"{holder_id} is taken by {holder}, so no job of the type {command.wire_name!r} was created. If that "
        "is the same work under an earlier type, nothing is missing, and a new key would do the work twice. "
        "Only if these are two kinds of work, give the new kind keys of its own"
    )


def _outside_of_the_batch(command: Enqueue, holder_id: JobId) -> str:
    return (
        f"{holder_id} is taken by a job outside of the batch {command.member_of}, which would neither wait "
        "for that job nor count it. If each batch must do this work again, put the batch into the key. "
        "Otherwise leave this member out"
    )


# Unique keys


def unique_key_in_use(state: PartitionState, queue: QueueName, wire_name: str, key: str) -> str:
    """The text under which a job must look for the holders of its unique key.

    For the jobs of one type, a key is the same with and without that type before it. So a declared key meets
    the one that a sender has passed, and the one that 0.12.0 has derived.
    """
    typed = key_of_type(wire_name, key)
    other = key.removeprefix(f"{wire_name}:") if key == typed else typed
    holders = state.queue(queue).holders(other)
    if not holders or state.queue(queue).holders(key) or key_of_type(wire_name, other) != typed:
        return key
    for holder in map(state.jobs.peek, holders):
        if holder.wire_name != wire_name or holder.debounce_until is not None:
            return key
    return other


def holder_of_key(state: PartitionState, job: Job) -> JobId | None:
    """The oldest job that has taken the unique key of an ended job."""
    if job.unique_key is None:
        return None
    key = unique_key_in_use(state, job.queue, job.wire_name, job.unique_key)
    return next((holder.job_id for holder in state.queue(job.queue).holders(key)), None)
