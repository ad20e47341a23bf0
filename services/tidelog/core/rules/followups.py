"""Follow-ups: jobs that are enqueued in the same decision as a success (docs/how-to/batches.md).

Follow-ups for other partitions are sent there as messages. Their enqueue is never pending, because their only
parent can be the job that has succeeded.
"""

from typing import Any, Final

from msgspec.structs import replace

from tidelog.core.decision import Decision
from tidelog.core.job_types import entry_as_declared
from tidelog.core.messages import DependentEnded, FollowUp, FollowUpsSent, LinkParent
from tidelog.core.rules.batches import close
from tidelog.core.rules.creation import create_job, exceeded_limit
from tidelog.core.state.entities import Job, ParentState, PendingEnqueue
from tidelog.core.state.partition import PartitionState
from tidelog_events.bounds import MAX_FOLLOW_UPS, MAX_FOLLOW_UPS_BYTES
from tidelog_events.commands import Command, Enqueue, Report, Success
from tidelog_events.fields import InvalidValue
from tidelog_events.identity import JobId, WorkerId, derived_key, partition_of, queue_of
from tidelog_events.jsontext import Json, JsonBytes, loads
from tidelog_events.parsing import parse_command
from tidelog_events.replies import InvalidReply, Result
from tidelog_events.states import JobState
from tidelog_events.wire import derive

_COMMON_FIELDS: Final = frozenset({"type", *Command.__struct_fields__})


def start_follow_ups(
    decision: Decision, report: Report, row: Success, reporter: Job
) -> tuple[JobId, ...] | None:
    """Enqueue the follow-ups of a job that is about to succeed. Any that cannot be created are skipped.

    Returns all their ids. If one is invalid, returns None and enqueues nothing.
    """
    follow_ups = _read(decision, report, row, reporter)
    if follow_ups is None:
        return None
    state = decision.state
    batches: list[JobId] = []
    batches_elsewhere: list[JobId] = []
    for job_id, command in follow_ups:
        if not state.owns(job_id):
            _send(decision, command, job_id, report.worker_id, reporter)
            if command.batch:
                batches_elsewhere.append(job_id)
        elif not state.is_taken(job_id):
            parents = dict.fromkeys(command.parents, reporter.state)
            refusal = create_job(
                decision, command, job_id, parents, reporter=reporter, worker_id=report.worker_id
            )
            if refusal is None and command.batch:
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
        elif _has_other_type(decision.state, job_id, command.wire_name):
            return None
        found.append(
            (job_id, replace(command, command_id=report.command_id, actor=report.actor, job_id=job_id))
        )
    return found


def _has_other_type(state: PartitionState, job_id: JobId, wire_name: str) -> bool:
    pending = state.pending.get(job_id)
    if pending is not None and isinstance(pending.command, Enqueue):
        return pending.command.wire_name != wire_name
    existing = state.jobs.load(job_id) if state.owns(job_id) else None
    return existing is not None and existing.wire_name != wire_name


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
    """Enqueue a follow-up of a job in another partition. It is skipped if it cannot be created."""
    state, command, link = decision.state, message.command, message.link
    job_id = command.job_id
    if job_id is None:
        raise ValueError("a follow-up has no job id")
    if _has_other_type(state, job_id, command.wire_name):  # its sender has succeeded already
        _refuse(decision, command)
    if link is None:
        if not state.is_taken(job_id):
            create_job(decision, command, job_id, {}, worker_id=message.worker_id)
        return
    existing = state.jobs.load(job_id)
    if existing is not None and (existing.pending_number, [*existing.parents]) == (
        link.pending_number,
        [link.parent_id],
    ):
        return  # the message came twice
    is_created = False
    if not state.is_taken(job_id):
        parent = ParentState(state=JobState.SUCCEEDED, sequence=message.parent_sequence)
        # This entry exists only while the job is created. The job takes its pending number and its parent's
        # sequence from it.
        state.pending[job_id] = PendingEnqueue(
            job_id=job_id, number=link.pending_number, command=command, parents={link.parent_id: parent}
        )
        parents = {link.parent_id: JobState.SUCCEEDED}
        is_created = create_job(decision, command, job_id, parents, worker_id=message.worker_id) is None
        del state.pending[job_id]
    if not is_created:
        decision.messages.append(derive(DependentEnded, link))


def _refuse(decision: Decision, command: Enqueue) -> None:
    """Refuse a follow-up whose id is taken. Nobody awaits the reply, so the command goes to `rejects`."""
    message = (
        f"The follow-up {command.job_id} of the type {command.wire_name!r} never runs, because a job of "
        "another type has its id. Put the job type into the key, and enqueue the follow-up again"
    )
    decision.reply(command, Result.INVALID, InvalidReply, field="job_id", message=message)
    decision.warnings += (f"{message}.",)  # the test harness has no `rejects`


def follow_ups_sent(decision: Decision, message: FollowUpsSent) -> None:
    """Close a batch among the follow-ups of a job in another partition, unless it was skipped."""
    batch = decision.state.jobs.load(message.batch_id)
    if batch is not None and batch.enqueue_command_id == message.cause_command_id:
        close(decision, batch, actor=message.actor, worker_id=message.worker_id)
