"""The handlers that run the tasks of `django.tasks`."""

import logging
import os
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial, wraps
from inspect import Signature, iscoroutinefunction
from math import inf
from traceback import format_exception
from typing import Any, Final

from tidelog.app import App
from tidelog.client.building.ids import now
from tidelog.django.backend import Backend, find_tasks
from tidelog.django.project import project_app
from tidelog.django.task_api import (
    TaskContext,
    TaskError,
    TaskResultStatus,
    as_json,
    signals,
    task_backends,
    update,
)
from tidelog.django.task_results import NO_EXCEPTION, django_time, new_result
from tidelog.handler.context import JobContext
from tidelog.handler.signature import DefinitionError
from tidelog.handler.tracebacks import attach_error
from tidelog.retry import Retry
from tidelog.roles.worker.runner.endings import Forecast, forecast
from tidelog.util.annotations import signature_of
from tidelog.util.redaction import WithoutMessages
from tidelog_events.identity import queue_name

_ENDED: Final = {Forecast.SUCCEEDS: TaskResultStatus.SUCCESSFUL, Forecast.FAILS: TaskResultStatus.FAILED}
_LEASE_LOST: Final = "The task returned after its worker had lost the lease.\n"


def add_tasks(app: App, aliases: list[str]) -> None:
    """Declare a job for each task, and serve the queues of the backends."""
    backends: dict[str, Backend] = {alias: task_backends[alias] for alias in aliases}
    known = {definition.wire_name for definition in app.registry}
    for path, task in list(find_tasks().items()):
        if path not in known:
            backend = backends.get(task.backend, backends[aliases[0]])
            retry = backend.retry_of(task)
            # The backend has the defaults of tasks, and not the application.
            timeout = backend.timeout_of(task)
            try:
                declare = app.job(
                    path, queue=task.queue_name, retry=retry, timeout=inf if timeout is None else timeout
                )
                declare(_handler(task, type(backend), retry)).task_signature = _signature(task)
            except DefinitionError:
                if task.backend in backends:  # for one of another backend, `using` would raise
                    raise
    app.registry.other_queues = sorted(
        {queue_name(name) for each in backends.values() for name in each.queues}
    )
    signals.logger.addFilter(_redact_error)
    if sys.modules.get("django_tasks.signals", signals) is not signals:
        logging.getLogger("tidelog.django").warning(
            "Tasks send the signals of django.tasks, and not those of django_tasks, which the project has "
            'imported. To get the latter instead, add "django_tasks" to INSTALLED_APPS.'
        )


def _redact_error(record: logging.LogRecord) -> bool:
    """Django logs a task's exception itself. Redact that log record as the worker does its own."""
    if record.exc_info and (error := record.exc_info[1]) is not None:
        app = project_app()
        redact = app.registry.redact
        attach_error(record, error, redact if app.encryption is None else WithoutMessages(redact))
    return True


def _signature(task: Any) -> Signature:
    """The parameters that callers give. A decorator may add arguments, so its own signature counts."""
    function = partial(task.func, None) if task.takes_context else task.func
    return signature_of(function, follow_wrapped=False)


def _handler(task: Any, sender: type, retry: Retry) -> Callable[..., object]:
    """The parameters are the keys of `payload_of`. Schedules and other programs may leave all of them out."""

    def run(
        ctx: JobContext[Any],
        args: list[Any] | None = None,
        kwargs: dict[str, Any] | None = None,
        backend: str | None = None,
        priority: int | None = None,
        run_after: str | None = None,
    ) -> Any:
        payload = {"args": args, "kwargs": kwargs, "backend": backend, "priority": priority}
        attempt = _Attempt(task, sender, retry, ctx, payload | {"run_after": run_after})
        return attempt.run_async() if iscoroutinefunction(task.func) else attempt.run()

    if not iscoroutinefunction(task.func):
        return run

    @wraps(run)
    async def run_async(**arguments: Any) -> Any:
        return await run(**arguments)

    return run_async


@dataclass(frozen=True, kw_only=True)
class _Context(TaskContext):
    """The `context` of a task. Django's `attempt` also counts snoozes and shutdowns."""

    task_result: Any
    _job: JobContext[Any]

    @property
    def counted_attempt(self) -> int:
        return self._job.counted_attempt

    @property
    def is_last_attempt(self) -> bool:
        return self._job.is_last_attempt


class _Attempt:
    """Calls a task between Django's signals. A receiver that raises is logged, and does not fail the task."""

    def __init__(
        self, task: Any, sender: type, retry: Retry, ctx: JobContext[Any], payload: dict[str, Any]
    ) -> None:
        self._retry = retry
        self._ctx = ctx
        self._result = result = new_result(task, ctx.job_id, payload)
        self._signal = {"sender": sender, "task_result": result}
        context = [_Context(task_result=result, _job=ctx)] if task.takes_context else []
        self._call = partial(task.func, *context, *result.args, **result.kwargs)
        started_at = django_time(now())
        update(
            result,
            status=TaskResultStatus.RUNNING,
            started_at=started_at,
            last_attempted_at=started_at,
            worker_ids=[""] * (ctx.attempt - 1) + [f"{socket.gethostname()}-{os.getpid()}"],
        )

    def run(self) -> Any:
        signals.task_started.send_robust(**self._signal)
        try:
            return self._succeeded(self._call())
        except BaseException as error:
            self._failed(error)
            raise
        finally:  # receivers find the error in `sys.exc_info`
            signals.task_finished.send_robust(**self._signal)

    async def run_async(self) -> Any:
        await signals.task_started.asend_robust(**self._signal)
        try:
            return self._succeeded(await self._call())
        except BaseException as error:
            self._failed(error)
            raise
        finally:
            await signals.task_finished.asend_robust(**self._signal)

    def _succeeded(self, value: object) -> Any:
        output = as_json(value)
        if self._end(None) is Forecast.SUCCEEDS:
            update(self._result, _return_value=output)
        return output

    def _failed(self, error: BaseException) -> None:
        if self._end(error) is not Forecast.IS_RETURNED:  # a snooze or a shutdown is not a failure
            path = f"{type(error).__module__}.{type(error).__qualname__}"
            traceback = "".join(format_exception(error))
            self._result.errors.append(TaskError(exception_class_path=path, traceback=traceback))

    def _end(self, error: BaseException | None) -> Forecast:
        expected = forecast(self._ctx, error, self._retry)
        if expected is Forecast.FAILS and error is None:  # Django's own receiver expects an error
            self._result.errors.append(TaskError(exception_class_path=NO_EXCEPTION, traceback=_LEASE_LOST))
        if expected in _ENDED:
            update(self._result, status=_ENDED[expected], finished_at=django_time(now()))
        else:
            update(self._result, status=TaskResultStatus.READY)
        return expected
