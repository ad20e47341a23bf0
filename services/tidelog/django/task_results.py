"""Converts between a `TaskResult` and the job behind it."""

import builtins
import re
from collections.abc import Mapping, Sequence
from dataclasses import fields
from datetime import datetime
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django.conf import settings
from django.utils import timezone

from tidelog.django.task_api import TaskError, TaskResult, TaskResultStatus, update
from tidelog.handler.attempt_log import split_detail
from tidelog.handler.failure import in_pythons_order
from tidelog.values.guards import guards_of, unguarded, with_guards
from tidelog_events.causes import exception_class
from tidelog_events.identity import has_time, is_generated
from tidelog_events.instants import Instant, to_datetime
from tidelog_events.record import JobRecord
from tidelog_events.states import JobState

if TYPE_CHECKING:
    from tidelog_projections.read.queries import TransitionRow

_ID: Final = re.compile(r"(?P<queue>[\w.-]+)-(?P<key>[0-9a-f]{32})-(?P<task>[0-9a-f]{8})", re.ASCII)
_MAX_QUEUE: Final = 21
"""Django promises ids of fewer than 64 characters, and the other parts take 42."""
NO_EXCEPTION: Final = "tidelog.TidelogError"
"""The class of an error that no task raised, such as a timeout or a cancellation."""
_STATUSES: Final = {
    JobState.LEASED: TaskResultStatus.RUNNING,
    JobState.SUCCEEDED: TaskResultStatus.SUCCESSFUL,
}
_VALUES: Final = {"args": "payload", "kwargs": "payload", "_return_value": "output"}
"""The attributes of a result that come from a value of its job."""

long_queues: Final[dict[str, str]] = {}
"""The queues that this process has abbreviated, by their abbreviations."""


class ResultId(NamedTuple):
    """`QUEUE-KEY-TASK`. It tells the task and the time of an enqueue that has not reached Postgres yet.

    Unlike the job's id it has no slash, because projects put it into their URLs. A long name of a
    queue is abbreviated. Releases up to 0.3.0 did not do that.
    """

    queue: str
    key: str
    task: str

    @classmethod
    def parse(cls, text: str) -> ResultId | None:
        """Parse an id. None if it has another form."""
        found = _ID.fullmatch(text)
        return cls(*found.groups()) if found and is_generated(found["key"]) else None

    @property
    def job_id(self) -> str:
        """The id of the job. If its queue is abbreviated, the abbreviation must be in `long_queues`."""
        return f"{long_queues.get(self.queue, self.queue)}/{self.key}"

    @property
    def has_unknown_queue(self) -> bool:
        """Whether the queue may be an abbreviation that is not in `long_queues`."""
        return len(self.queue) == _MAX_QUEUE and self.queue[-9] == "_" and self.queue not in long_queues

    @property
    def enqueued_at(self) -> Instant:
        """The time in the key, a UUIDv7."""
        return Instant(int(self.key[:12], 16) * 1_000)


def abbreviate(queue: str) -> str:
    """The first part of a `ResultId`. A long name is added to `long_queues`."""
    if len(queue) <= _MAX_QUEUE:
        return queue
    short = f"{queue[: _MAX_QUEUE - 9]}_{digest(queue)}"
    long_queues[short] = queue
    return short


def digest(path: str) -> str:
    """The last part of a `ResultId`, for the path of a task."""
    return blake2b(path.encode(), digest_size=4).hexdigest()


def payload_of(task: Any, args: object, kwargs: object) -> dict[str, Any]:
    """The payload of a task's job. The job has the queue."""
    payload = {"args": args, "kwargs": kwargs, "backend": task.backend, "priority": int(task.priority)}
    return payload | ({} if task.run_after is None else {"run_after": task.run_after.isoformat()})


def new_result(task: Any, job_id: str, payload: Mapping[str, Any]) -> Any:
    """The result of a job that has not started. `task` is the declared one; the payload has its changes."""
    queue, _, key = job_id.partition("/")
    parts = ResultId(abbreviate(queue), key, digest(task.module_path))
    run_after = payload.get("run_after")
    task = _using(
        task,
        queue_name=queue,
        backend=payload.get("backend") or task.backend,
        priority=task.priority if payload.get("priority") is None else payload["priority"],
        run_after=datetime.fromisoformat(run_after) if run_after else None,
    )
    return TaskResult(
        task=task,
        id="-".join(parts) if is_generated(key) else job_id,
        status=TaskResultStatus.READY,
        enqueued_at=django_time(parts.enqueued_at) if has_time(key) else None,
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=payload.get("args") or [],
        kwargs=payload.get("kwargs") or {},
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def _using(task: Any, **changes: object) -> Any:
    """`task.using`, without its validation: a job that waits must outlive a change of `TASKS`."""
    changed = object.__new__(type(task))
    update(changed, **{field.name: getattr(task, field.name) for field in fields(task)} | changes)
    return changed


def result_of(task: Any, job: JobRecord, history: Sequence[TransitionRow]) -> Any:
    """The result of a job. Postgres may keep only a part of the history, or none.

    If the job is guarded, so are the arguments and the return value that cannot be decrypted.
    """
    guards, stored = guards_of(job), unguarded(job)
    payload = None if "payload" in guards else stored.payload_value
    result = new_result(task, job.job_id, payload if isinstance(payload, dict) else {})
    rows = [row for row in history if job.enqueue_sequence <= row.sequence <= job.sequence]
    leases = [row for row in rows if row.state is JobState.LEASED]
    unstarted = {row.ordinal - 1 for row in rows if row.is_unstarted}
    runs = [lease for lease in leases if lease.ordinal not in unstarted]
    errors = [_error(row.error, row.failure_detail) for row in rows if row.error]
    status = _STATUSES.get(
        job.state, TaskResultStatus.FAILED if job.state.is_terminal else TaskResultStatus.READY
    )
    if status == TaskResultStatus.FAILED and not (rows and rows[-1].error):
        errors.append(_error(job.terminal_cause or job.state, None))
    update(
        result,
        status=status,
        enqueued_at=result.enqueued_at or django_time(job.enqueued_at),
        started_at=django_time(runs[0].at) if runs else None,
        last_attempted_at=django_time(runs[-1].at) if runs else None,
        finished_at=None if job.terminal_at is None else django_time(job.terminal_at),
        errors=errors,
        worker_ids=[""] * (job.attempt - len(leases)) + [row.worker_id for row in runs],
        _return_value=stored.output_value,
    )
    return with_guards(result, {name: guards[field] for name, field in _VALUES.items() if field in guards})


def _error(error: str, detail: str | None) -> Any:
    """A `TaskError` from a stored error, which begins with the class of its exception if there was one."""
    path = exception_class(error) or ""
    if "." not in path:
        path = f"builtins.{path}" if hasattr(builtins, path) else NO_EXCEPTION
    return TaskError(exception_class_path=path, traceback=in_pythons_order(split_detail(detail or error)[0]))


def django_time(instant: Instant) -> datetime:
    """A time as `timezone.now` gives it."""
    moment = to_datetime(instant)
    return moment if settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())
