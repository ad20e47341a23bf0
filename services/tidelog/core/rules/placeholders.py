"""Leaves a Cancelled job in place of a refused one whose sender cannot react (docs/how-to/keys.md#repeats).

Without it, the batch or the workflow of the refused job would succeed although work is missing.
"""

from tidelog.core.decision import Decision
from tidelog.core.rules.batches import may_join
from tidelog.core.rules.creation import create_cancelled_job
from tidelog.core.state.entities import Job
from tidelog_events.bounds import MAX_PAYLOAD_BYTES, MAX_WIRE_NAME_CHARS
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.commands import Enqueue
from tidelog_events.identity import JobId, Sequence, WorkerId, follow_up_key
from tidelog_events.jsontext import NULL
from tidelog_events.workflow_record import name_in_workflow


def keep_place_of_member(decision: Decision, command: Enqueue, reason: str) -> None:
    """Leave a placeholder for a refused member, if its sender will close the batch without knowing of that.

    Either the sender gets no reply, or it starts a workflow, and has sent the close already.
    """
    batch_id, workflow_id = command.member_of, command.workflow_id
    if batch_id is None or not may_join(decision, batch_id, None):
        return
    starts_workflow = workflow_id is not None and name_in_workflow(workflow_id, batch_id) is not None
    if command.reply_to is None or starts_workflow:
        leave_placeholder(decision, command, reason, decision.state.jobs[batch_id].enqueue_sequence)


def leave_placeholder(
    decision: Decision,
    command: Enqueue,
    reason: str,
    origin: Sequence,
    *,
    reporter: Job | None = None,
    worker_id: WorkerId | None = None,
) -> bool:
    """Create the placeholder of a refused job. Returns False if it exists, because the job came twice.

    It has an id of its own, and neither parents nor a unique key or an order key, so it holds up no job.
    It keeps the limits of a job, even if the refused one has exceeded them.

    Args:
        decision: the current decision.
        command: describes the refused job.
        reason: why that job was refused.
        origin: the enqueue sequence of the job that has asked for it, or else of its batch.
        reporter, worker_id: as for `create_job`.
    """
    state, batch_id = decision.state, command.member_of
    key = follow_up_key(command.job_id, command.wire_name, batch_id, command.command_id, origin)
    job_id = JobId(f"{command.target_queue}/{key}")
    if state.is_taken(job_id):
        return False
    placeholder = Enqueue(
        actor=command.actor,
        wire_name=command.wire_name[:MAX_WIRE_NAME_CHARS],
        job_id=job_id,
        payload=command.payload if len(command.payload) <= MAX_PAYLOAD_BYTES else NULL,
        tags=command.tags,
        retry=command.retry,
        priority=command.priority,
        trace_context=command.trace_context,
        workflow_id=command.workflow_id,
        concurrency_key=command.concurrency_key,
        member_of=batch_id if batch_id and may_join(decision, batch_id, reporter) else None,
    )
    create_cancelled_job(decision, placeholder, job_id, CancelCause(CancelKind.REFUSED, reason), worker_id)
    decision.warn_once(state.jobs.whole(job_id), "refusal", f"stands for a job that was refused: {reason}")
    return True
