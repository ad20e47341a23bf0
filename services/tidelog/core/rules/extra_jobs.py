"""The jobs that a claim gets beyond its `max_jobs` (docs/how-to/workers.md#extra-jobs).

The worker starts the jobs of a claim in the order of their leases, and each only once the log has so many
outcomes that fewer than `max_jobs` earlier ones are still leased. So when the time to start is over, the log
shows that all leased jobs of a claim beyond the first `max_jobs` have never started.
"""

from tidelog.core.decision import Decision
from tidelog.core.rules.outcome import release_unstarted
from tidelog.core.state.queue import ClaimKey, Queue
from tidelog_events.commands import Claim
from tidelog_events.identity import JobId
from tidelog_events.instants import later
from tidelog_events.transitions import ExtraLease


def extra_lease(decision: Decision, queue: Queue, command: Claim) -> ExtraLease | None:
    """The terms of a claim's extra jobs. None if it gets none, as from a queue with limits or turns."""
    if not (command.prefetch and command.start_within and command.command_id):
        return None
    if not queue.settings.is_open or queue.turns is not None:
        return None
    start_by = later(decision.now, min(command.start_within, command.lease_seconds))
    return ExtraLease(slots=command.max_jobs, start_by=start_by)


def may_wait(decision: Decision, queue: Queue, job_id: JobId | None) -> bool:
    """Whether a job can bear a lease under which it never starts. No job gets two such leases.

    A deadline could pass meanwhile. A unique key treats a leased job as one that has begun, and could cancel
    it when it is released. A durable handler tells from `attempt` that a job with steps was just requeued.
    A limit would count the job as running.
    """
    if job_id is None:
        return False
    job = decision.state.jobs.whole(job_id)
    if job.concurrency_key in queue.keys.own:
        return False
    return not job.attempt and job.deadline is None and job.unique_key is None and job.journal is None


def release_overdue(decision: Decision) -> None:
    """Take back the extra jobs that have not started in time, whether their worker lives or not."""
    state = decision.state
    for name, claim in state.extra_timers.take_due(state.lease_time):
        release_waiting(decision, state.queues[name], claim)


def release_waiting(decision: Decision, queue: Queue, claim: ClaimKey) -> None:
    """Take back the extra jobs of a claim that have no slot. Its worker must be unable to start them."""
    jobs = sorted(map(decision.state.jobs.whole, queue.granted[claim]), key=lambda job: job.lease or 0)
    # A late repeat of the claim may have added jobs, which have slots of their own.
    waiting = [job for job in jobs[queue.extra_leases[claim].slots :] if job.extra is not None]
    release_unstarted(decision, claim[0], waiting)
