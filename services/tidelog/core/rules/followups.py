"""Follow-ups: jobs that are enqueued in the same decision as a success (docs/how-to/batches.md).

Follow-ups for other partitions are sent there as messages. Their enqueue is never pending, because their only
parent can be the job that has succeeded.

The partition of a follow-up may learn of it only after the success. So whatever depends on that partition's
state never refuses the success, even if both jobs share a partition. It refuses only that follow-up.
"""

from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from tidelog.core.decision import Decision
from tidelog.core.job_types import entry_as_declared
from tidelog.core.messages import DependentEnded, FollowUp, FollowUpsSent, LinkParent
from tidelog.core.rules.batches import close
from tidelog.core.rules.creation import EnqueueRefusal, create_job, exceeded_limit
from tidelog.core.rules.placeholders import leave_placeholder
from tidelog.core.rules.repeats import why_no_repeat
from tidelog.core.state.entities import Job, ParentState, PendingEnqueue
from tidelog.core.state.partition import PartitionState
from tidelog_events.bounds import MAX_FOLLOW_UPS, MAX_FOLLOW_UPS_BYTES
from tidelog_events.commands import Command, Enqueue, Report, Success
from tidelog_events.fields import InvalidValue
from tidelog_events.identity import JobId, Sequence, WorkerId, derived_key, partition_of, queue_of
from tidelog_events.jsontext import Json, JsonBytes, loads
from tidelog_events.parsing import parse_command
from tidelog_events.replies import Result
from tidelog_events.states import JobState
from tidelog_events.wire import derive

_COMMON_FIELDS: Final = frozenset({"type", *Command.__struct_fields__})


class _Origin(NamedTuple):
    """The success that starts a follow-up.

    Attributes:
        worker_id: the worker that has reported it.
        sequence: the enqueue sequence of its job.
        reporter: that job, if it is in this partition.
        link: the follow-up's dependency on that job, if it is in another one.
    """

    worker_id: WorkerId
    sequence: Sequence
    reporter: Job | None = None
    link: LinkParent | None = None


def start_follow_ups(
    decision: Decision, report: Report, row: Success, reporter: Job
) -> tuple[JobId, ...] | None:
    """Enqueue the follow-ups of a job that is about to succeed.

    Returns all their ids. If one is invalid, returns None and enqueues nothing.
    """
    follow_ups = _read(decision, report, row, reporter)
    if follow_ups is None:
        return None
    state = decision.state
    origin = _Origin(report.worker_id, reporter.enqueue_sequence, reporter)
    batches: list[JobId] = []
    batches_elsewhere: list[JobId] = []
    for job_id, command in follow_ups:
        if not state.owns(job_id):
            _send(decision, command, job_id, report.worker_id, reporter)
            if command.batch:
                batches_elsewhere.append(job_id)
        elif _start(decision, command, job_id, origin) and command.batch:
            batches.append(job_id)
    for job_id in batches:
        close(decision, state.jobs.whole(job_id), actor=report.actor, worker_id=report.worker_id)
    for job_id in batches_elsewhere:
        decision.messages.append(
            FollowUpsSent(
                cause_command_id=decision.cause,
                batch_id=job_id,
                worker_id=report.worker_id,
                actor=report.actor,
            )
        )
    return tuple(job_id for job_id, _ in follow_ups)


def _send(decision: Decision, command: Enqueue, job_id: JobId, worker_id: WorkerId, reporter: Job) -> None:
    """Send a follow-up to its partition. If it depends on the job that reports, keep that job from now on."""
    state = decision.state
    link = None
    if command.parents:
        link = LinkParent(
            child_id=job_id,
            child_partition=partition_of(queue_of(job_id), state.partitions),
            pending_number=state.new_link_number(),
            parent_id=reporter.job_id,
            cause_command_id=decision.cause,
        )
        state.keep_parent(link, reporter)
    decision.messages.append(
        FollowUp(
            cause_command_id=decision.cause,
            command=command.written_at(decision.now),
            worker_id=worker_id,
            link=link,
            parent_sequence=reporter.enqueue_sequence,
        )
    )


def _read(
    decision: Decision, report: Report, row: Success, reporter: Job
) -> list[tuple[JobId, Enqueue]] | None:
    """The ids and commands of the follow-ups. None if one of them is invalid, or there are too many."""
    size = len("[]") + sum(map(len, row.follow_ups)) + len(row.follow_ups) - 1
    if len(row.follow_ups) > MAX_FOLLOW_UPS or size > MAX_FOLLOW_UPS_BYTES:
        return None
    found: list[tuple[JobId, Enqueue]] = []
    for number, text in enumerate(row.follow_ups):
        try:
            command = read_entry(decision.state, text)
        except InvalidValue as error:
            decision.warn_once(reporter, "follow-up", f"has a follow-up that is refused: {reason_of(error)}")
            return None
        if (
            command is None
            or exceeded_limit(command) is not None
            or any(parent != reporter.job_id for parent in command.parents)
        ):
            return None
        job_id = command.job_id
        if job_id is None:
            position = *decision.position, reporter.enqueue_sequence, number
            key = derived_key(decision.now, decision.state.partition, *position)
            job_id = JobId(f"{command.target_queue}/{key}")
        found.append(
            (job_id, replace(command, command_id=report.command_id, actor=report.actor, job_id=job_id))
        )
    return found


def parse_entry(text: JsonBytes) -> Enqueue | None:
    """The command for a follow-up or the child of a call, as it was sent. None if it is invalid."""
    return _parse(loads(text))


def read_entry(state: PartitionState, text: JsonBytes) -> Enqueue | None:
    """As `parse_entry`, with what its job type declares. Raises `InvalidValue` if it does not fit that."""
    fields: Any = loads(text)
    command = _parse(fields)
    return None if command is None else entry_as_declared(state, command, fields)


def reason_of(error: InvalidValue) -> str:
    """Why an entry does not fit its job type."""
    return f"its {error.path[1:]} {error.message}"


def _parse(fields: Json) -> Enqueue | None:
    if not isinstance(fields, dict) or not _COMMON_FIELDS.isdisjoint(fields):
        return None
    command = parse_command({"type": Enqueue.TYPE, **fields})
    return command if isinstance(command, Enqueue) else None


def follow_up(decision: Decision, message: FollowUp) -> None:
    """Enqueue a follow-up of a job in another partition."""
    command, link = message.command, message.link
    job_id = command.job_id
    if job_id is None:
        raise ValueError("a follow-up has no job id")
    if link is not None and _is_linked(decision.state.jobs.load(job_id), link):
        return  # the message came twice
    origin = _Origin(message.worker_id, message.parent_sequence, link=link)
    if not _start(decision, command, job_id, origin) and link is not None:
        decision.messages.append(derive(DependentEnded, link))


def _is_linked(job: Job | None, link: LinkParent) -> bool:
    return (
        job is not None and job.pending_number == link.pending_number and [*job.parents] == [link.parent_id]
    )


def _start(decision: Decision, command: Enqueue, job_id: JobId, origin: _Origin) -> bool:
    """Create a follow-up in its partition, skip it as a repeat, or refuse it. True if it was created."""
    if decision.state.is_taken(job_id):
        reason = _why_no_repeat(decision.state, command, job_id, origin.reporter)
        if reason is not None:
            _refuse(decision, command, EnqueueRefusal(Result.INVALID, reason), origin)
        return False
    refusal = _create(decision, command, job_id, origin)
    if refusal is not None and not refusal.is_repeat:
        _refuse(decision, command, refusal, origin)
    return refusal is None


def _why_no_repeat(
    state: PartitionState, command: Enqueue, job_id: JobId, reporter: Job | None
) -> str | None:
    """A job with a follow-up of its own id wants another round, except for a member that finds itself."""
    reason = why_no_repeat(state, command, job_id)
    if reason is not None or reporter is None or job_id != reporter.job_id:
        return reason
    if command.member_of is not None and command.payload == reporter.payload:
        return None
    return (
        f"{job_id} has asked for a follow-up with its own id. To start another round, pass key=False, or put "
        "the round into the key. If it is the same work, as for a page that links to itself, leave it out"
    )


def _create(decision: Decision, command: Enqueue, job_id: JobId, origin: _Origin) -> EnqueueRefusal | None:
    state, reporter, link = decision.state, origin.reporter, origin.link
    if link is None:
        parents = {} if reporter is None else dict.fromkeys(command.parents, reporter.state)
        return create_job(decision, command, job_id, parents, reporter=reporter, worker_id=origin.worker_id)
    parent = ParentState(state=JobState.SUCCEEDED, sequence=origin.sequence)
    # This entry exists only while the job is created. The job takes its pending number and its parent's
    # sequence from it.
    state.pending[job_id] = PendingEnqueue(
        job_id=job_id, number=link.pending_number, command=command, parents={link.parent_id: parent}
    )
    parents = {link.parent_id: JobState.SUCCEEDED}
    refusal = create_job(decision, command, job_id, parents, worker_id=origin.worker_id)
    del state.pending[job_id]
    return refusal


def _refuse(decision: Decision, command: Enqueue, refusal: EnqueueRefusal, origin: _Origin) -> None:
    """Leave a placeholder for a follow-up. Nobody awaits the reply, so the command goes to `rejects`."""
    reporter, worker_id = origin.reporter, origin.worker_id
    if leave_placeholder(
        decision, command, refusal.message, origin.sequence, reporter=reporter, worker_id=worker_id
    ):
        refusal.reply_to(decision, command)


def follow_ups_sent(decision: Decision, message: FollowUpsSent) -> None:
    """Close a batch among the follow-ups of a job in another partition, unless it was skipped."""
    batch = decision.state.jobs.load(message.batch_id)
    if batch is not None and batch.enqueue_command_id == message.cause_command_id:
        close(decision, batch, actor=message.actor, worker_id=message.worker_id)
