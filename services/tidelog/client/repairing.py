"""Repairs a workflow job by job, and says which jobs it has left (docs/how-to/workflows.md)."""

from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import Final, TypeAlias

from tidelog.client.building.workflow import Repair
from tidelog.client.errors import WITHOUT_EFFECT, without_effect
from tidelog.client.sending.many import generations
from tidelog_events.causes import CancelCause, CancelKind
from tidelog_events.commands import Requeue, Revive
from tidelog_events.replies import Reply
from tidelog_events.states import REQUEUEABLE_STATES, JobState
from tidelog_events.workflow_record import JOIN_WIRE_NAME, WorkflowJob

Control: TypeAlias = Callable[[type[Requeue | Revive], list[WorkflowJob]], Awaitable[Sequence[Reply]]]
"""Sends a command about each job, and returns the replies in the same order."""

_NOT_LEFT: Final = frozenset(
    {CancelKind.NO_PARENT_FAILED, CancelKind.NO_MEMBER_FAILED, CancelKind.CALLER_ENDED}
)
"""The first two are not meant to run, and the caller of the third decides whether it runs again."""


class WorkflowRepair:
    """One repair. `jobs` are the cancelled and failed jobs of a workflow, in the order of their enqueues."""

    def __init__(self, jobs: list[WorkflowJob], control: Control) -> None:
        self._jobs = jobs
        self._control = control
        self._left: dict[str, str] = {}
        self._left_joins: dict[str, str] = {}

    async def run(self) -> Repair:
        """Requeue and revive. Batches come first, so that their members can add follow-ups to them."""
        revived = await self._restart(Revive, self._cancelled_for(CancelKind.MEMBER_FAILURE))
        requeued = await self._restart(
            Requeue, [job for job in self._jobs if job.state in REQUEUEABLE_STATES]
        )
        self._note_final_cancellations()
        dependents: dict[str, WorkflowJob] = {
            job.job_id: job for job in self._cancelled_for(CancelKind.PARENT_FAILURE)
        }
        for generation in generations(dependents):
            revived += await self._restart(Revive, generation)
        repair = Repair(requeued, revived)
        repair.left = self._left
        return repair

    def _cancelled_for(self, kind: CancelKind) -> list[WorkflowJob]:
        cancelled = (job for job in self._jobs if job.state is JobState.CANCELLED)
        return [job for job in cancelled if CancelCause.parse(job.terminal_cause).kind is kind]

    def _note_final_cancellations(self) -> None:
        for job in self._jobs:
            cause = CancelCause.parse(job.terminal_cause)
            if job.state is JobState.CANCELLED and not cause.is_revivable and cause.kind not in _NOT_LEFT:
                self._leave(job, f"was cancelled with the cause {cause.text!r}, which no repair takes back.")

    async def _restart(self, cls: type[Requeue | Revive], jobs: list[WorkflowJob]) -> list[str]:
        """Returns the ids of the jobs that were started again, except for joins."""
        restarted: list[str] = []
        for job, reply in zip(jobs, await self._control(cls, jobs), strict=True):
            if reply.result in WITHOUT_EFFECT:
                self._leave(job, str(without_effect(job.job_id, reply)).removeprefix(f"{job.job_id} "))
            elif job.wire_name != JOIN_WIRE_NAME:
                restarted.append(job.job_id)
        return restarted

    def _leave(self, job: WorkflowJob, reason: str) -> None:
        """Joins are hidden, so the job behind one gets the reason of that join."""
        reason = next((self._left_joins[each] for each in job.parents if each in self._left_joins), reason)
        left = self._left_joins if job.wire_name == JOIN_WIRE_NAME else self._left
        left[job.job_id] = reason


def sentences_about_left(repair: Repair, limit: int) -> list[str]:
    """A sentence for each of the first jobs that a repair has left, and one that counts the others."""
    sentences = [f"{job_id} {reason}" for job_id, reason in islice(repair.left.items(), limit)]
    if (others := len(repair.left) - limit) > 0:
        sentences.append(f"The repair has left {others} more.")
    return sentences
