"""`Workflow`: jobs that wait for each other, started together (docs/how-to/workflows.md)."""

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple, Unpack

from tidelog.client.building.ids import new_id
from tidelog.client.building.job_options import WorkflowJobOptions
from tidelog.client.building.job_request import JobRequest
from tidelog.client.building.newjob import NewJob, refuse_declared_debounce, with_priority
from tidelog_events.bounds import MAX_PARENTS
from tidelog_events.states import DependencyMode
from tidelog_events.workflow_record import JOIN_WIRE_NAME


class Workflow:
    """Jobs that wait for each other. They may be in different queues.

    ```python
    workflow = Workflow("import", key="2026-12-17")
    orders = workflow.add("orders", export_orders.job("2026-12-17"))
    workflow.add("report", mail_report.job([orders]), after="orders")
    await client.start_workflow(workflow)
    ```

    Args:
        name: what it does, such as `import`.
        key: makes the start idempotent. Random by default.

    Attributes:
        id: `<name>:<key>`. All jobs have it as their `workflow_id`.
        jobs: the jobs to enqueue, in the order in which they were added.
        batches: the ids of the jobs that wait for members.
    """

    def __init__(self, name: str, *, key: str | None = None) -> None:
        self.id = f"{name}:{new_id() if key is None else key}"
        self.jobs: list[NewJob] = []
        self.batches: list[str] = []
        self._job_ids: dict[str, str] = {}
        self._joins: dict[tuple[object, ...], str] = {}
        self._reused_joins = 0

    def add(
        self,
        name: str,
        job: JobRequest | str,
        payload: object = None,
        *,
        after: str | Sequence[str] = (),
        **options: Unpack[WorkflowJobOptions],
    ) -> str:
        """Add a job. Returns its id, which other jobs need to read its output.

        Args:
            name: the job's name, which must be unique in the workflow. The job id is
                `<queue>/<workflow id>:<name>`, with at most 100 characters after the queue.
            job: what `handler.job(...)` returned, or a wire name, as for `NewJob`.
            payload: any JSON value. Only with a wire name.
            after: the jobs to wait for: names in this workflow, or ids of any jobs. Only the mode `OnFailure`
                limits their number.
            options: the options of `NewJob`, except for `key`, `parents` and `workflow_id`. `mode` says what
                happens if one of the jobs in `after` fails. With `batch=True`, the job waits for the jobs
                that name it in `member_of`, and for the follow-ups that these add to the batch.

        Raises:
            ValueError: the workflow already has a job with this name, or lacks one that `after` or
                `member_of` names.
            TooManyParents: more than 16 jobs in `after` together with the mode `OnFailure`.
            InvalidCommand, PayloadTooLarge, WireNameTooLong: as for `NewJob`.
        """
        if name in self._job_ids:
            raise ValueError(f"the workflow {self.id} already has a job {name!r}")
        after = [after] if isinstance(after, str) else after
        parents = list(dict.fromkeys(map(self._job_id, after)))
        mode = options.get("mode", DependencyMode.ON_SUCCESS)
        while len(parents) > MAX_PARENTS and mode != DependencyMode.ON_FAILURE:
            alone = NewJob(job, payload, queue=options.get("queue"), priority=options.get("priority"))
            parents = [
                self._join(
                    name,
                    parents[start : start + MAX_PARENTS],
                    queue=alone.queue,
                    mode=mode,
                    priority=alone.command().priority,
                )
                for start in range(0, len(parents), MAX_PARENTS)
            ]
        if member_of := options.get("member_of"):
            options["member_of"] = self._job_id(member_of)
        key = f"{self.id}:{name}"
        new = NewJob(job, payload, key=key, parents=parents, workflow_id=self.id, **options)
        if options.get("debounce") is None:
            refuse_declared_debounce(new)
        self.jobs.append(new)
        if options.get("batch"):
            self.batches.append(new.job_id)
        self._job_ids[name] = new.job_id
        return new.job_id

    def _join(self, name: str, parents: list[str], **options: Unpack[WorkflowJobOptions]) -> str:
        """The id of a join. Jobs with the same parents share it, or the links would multiply."""
        kind = (*parents, *options.values())
        if kind in self._joins:
            self._reused_joins += 1
        else:
            # A start may be repeated by a release that shares no joins. An id must then mean the same join.
            number = len(self.jobs) + self._reused_joins
            self._joins[kind] = self.add(
                f"{name}.join-{number}", JOIN_WIRE_NAME, {}, after=parents, **options
            )
        return self._joins[kind]

    def _job_id(self, name: str) -> str:
        if "/" in name:
            return name
        if name not in self._job_ids:
            raise ValueError(
                f"the workflow {self.id} has no job {name!r} yet; add it before the jobs that wait for it"
            )
        return self._job_ids[name]


def with_urgent_joins(jobs: Sequence[NewJob]) -> list[NewJob]:
    """Give each join the highest priority among the jobs that wait for it.

    `Workflow.add` cannot know the declared priority of a job that it gets by name.
    """
    priorities: dict[str, int] = {}
    backwards = []
    for given in reversed(jobs):
        job = given
        if job.wire_name == JOIN_WIRE_NAME and job.job_id in priorities:
            job = with_priority(job, priorities[job.job_id])
        priority = job.command().priority
        for parent in job.parents:
            priorities[parent] = max(priority, priorities.get(parent, priority))
        backwards.append(job)
    return backwards[::-1]


class _Restarted(NamedTuple):
    requeued: list[str]
    revived: list[str]


class Repair(_Restarted):
    """What `Client.repair_workflow` has done. It unpacks into `requeued` and `revived`.

    Attributes:
        requeued: the dead-lettered and quarantined jobs that it has started again.
        revived: the cancelled jobs that wait for their parents or members again.
        left: the jobs that stay cancelled or failed, each with the reason.
    """

    left: Mapping[str, str] = MappingProxyType({})
