"""Names the data keys of jobs, so that a sender can use them for signals and members."""

from typing import Final

from tidelog.core.decision import Decision, Rules
from tidelog.core.rules.signals import waiting_for_signal
from tidelog.core.state.partition import PartitionState
from tidelog_events.bounds import MAX_DESCRIBED_JOBS
from tidelog_events.commands import DescribeDataKeys, Enqueue
from tidelog_events.completion import data_key_of
from tidelog_events.identity import JobId, queue_of
from tidelog_events.replies import DataKeysReply, JobDataKey, Result


def describe_data_keys(decision: Decision, command: DescribeDataKeys) -> None:
    """Reply with the jobs that the command names, or with the first ones that a signal would reach."""
    state = decision.state
    if command.signal is None:
        job_ids = [job_id for job_id in command.job_ids if queue_of(job_id) == command.queue]
    else:
        waiting = waiting_for_signal(state, command.queue, command.signal, command.job_ids)
        job_ids = [job.job_id for job in waiting]
    payloads = ((job_id, _payload_of(state, job_id)) for job_id in job_ids[:MAX_DESCRIBED_JOBS])
    jobs = tuple(_described(job_id, payload) for job_id, payload in payloads if payload is not None)
    decision.reply(
        command, Result.OK, DataKeysReply, jobs=jobs, more=len(job_ids) > MAX_DESCRIBED_JOBS or None
    )


def _payload_of(state: PartitionState, job_id: JobId) -> bytes | None:
    """A job whose enqueue is pending counts, because the commands for it wait until it exists."""
    if (job := state.jobs.get(job_id) or state.jobs.load(job_id)) is not None:
        return state.jobs.peek(job).payload
    pending = state.pending.get(job_id)
    return pending.command.payload if pending is not None and isinstance(pending.command, Enqueue) else None


def _described(job_id: JobId, payload: bytes) -> JobDataKey:
    key, data_key = data_key_of(payload) or (None, None)
    return JobDataKey(job_id=job_id, key=key, data_key=data_key)


RULES: Final[Rules] = {DescribeDataKeys: describe_data_keys}
