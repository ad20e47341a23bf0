"""Runs handlers: async ones on the application's event loop, plain functions in threads.

The pump's thread calls `perform`. Events come from any thread. A handler may raise anything, or never return.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import random
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Hashable
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, assert_never

from tidelog.client.building.newjob import new_follow_up
from tidelog.client.client import Client
from tidelog.encryption import DataKeyErased, DataKeyMissing, KeyStoreUnavailable, Undecryptable
from tidelog.encryption.rows import attempt_refusal
from tidelog.handler.attempt_log import AttemptLog
from tidelog.handler.context import CancelSignal, JobContext
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.django_connections import around_async_handler, uses_django
from tidelog.handler.failure import FailureText, failure_text, verdict_on
from tidelog.handler.hooks import ThreadHook, call_with_hooks
from tidelog.handler.signature import OutputNotJson, PayloadUndecodable
from tidelog.handler.step_gate import StepChanged
from tidelog.handler.steps import Steps
from tidelog.handler.waits import wait_in
from tidelog.retry import BY_POLICY
from tidelog.roles.worker import outcomes
from tidelog.roles.worker.driver_port import (
    Action,
    Began,
    CursorChanged,
    Ended,
    Extend,
    HandlerEvent,
    LeaseKey,
    Progressed,
    Start,
    Stop,
    StopReason,
)
from tidelog.roles.worker.encrypted import AttemptCipher, EncryptedAttemptLog, erased, refuse_envelopes
from tidelog.roles.worker.outcomes import job_fields, log_failure, logger
from tidelog.roles.worker.registry import CallNext, JobRegistry, Middleware, UnroutableJob
from tidelog.roles.worker.stalls import THREAD_PREFIX
from tidelog.roles.worker.step_host import WorkerStepHost
from tidelog.roles.worker.tracing import tracing_middleware
from tidelog.util.clock import wall_clock
from tidelog.util.formatting import escape
from tidelog.util.redaction import Redact, WithoutMessages, redacted
from tidelog.util.shell import suggest
from tidelog.util.threads import CallQueue, DaemonThreads, Work
from tidelog_events.commands import Failure, Outcome
from tidelog_events.identity import WorkerId
from tidelog_events.instants import Instant, from_seconds, later
from tidelog_events.replies import Grant

if TYPE_CHECKING:
    from tidelog.roles.worker.metrics import WorkerMetrics

T = TypeVar("T")


class HandlerExecutor:
    """Runs coroutines and functions for `Runner`. The test harness has another one, with virtual time.

    Each attempt has a new `contextvars` context, so nothing leaks from one job into another.
    """

    def __init__(self) -> None:
        self._threads = DaemonThreads("tidelog-job")

    def create_task(
        self, grant: Grant, loop: asyncio.AbstractEventLoop, handler: Coroutine[Any, Any, T]
    ) -> asyncio.Task[T]:
        """Start an async handler. Called on its loop."""
        return loop.create_task(handler, name=_thread_name(grant), context=Context())

    def submit(self, grant: Grant, work: Work) -> None:
        """Run a plain function in a thread soon."""

        def run() -> None:
            threading.current_thread().name = _thread_name(grant)
            work()

        self._threads.submit(run)

    def cancel_signal(self, grant: Grant) -> CancelSignal:  # noqa: ARG002  the harness needs it
        """The `ctx.cancelled` of an attempt."""
        return CancelSignal()

    def now(self) -> Instant:
        """The current time."""
        return wall_clock()

    def raised(self, grant: Grant, error: BaseException) -> None:
        """An attempt failed with this exception. Called before its outcome is reported."""

    def close(self) -> None:
        """End idle threads. Does not wait."""
        self._threads.close()


@dataclass(slots=True, eq=False)
class _Run:
    """One attempt. `lock` guards `has_begun` and `stop`, since a stop may come while the handler starts.

    `redact` is for logs and for the `error` of a failure, which are never encrypted.
    """

    key: LeaseKey
    grant: Grant
    definition: AnyJobDefinition
    context: JobContext
    redact: Redact
    log: AttemptLog
    cipher: AttemptCipher | None
    lock: threading.Lock = field(default_factory=threading.Lock)
    has_begun: bool = False
    began_at: float = 0.0
    stop: StopReason | None = None
    task: asyncio.Task[None] | None = None


class Runner:
    """Runs the handlers of one worker.

    Args:
        registry: the application's jobs.
        worker_id: holds the leases.
        loop: the application's event loop, for async handlers.
        cancel_by_exception: whether an async handler gets a `CancelledError` when its job is cancelled.
        client: the `ctx.client` of handlers. If it has encryption, so have the attempts.
        on_event: called when a handler starts or ends, from any thread.
        state: the `ctx.state` of handlers.
        executor: a `HandlerExecutor` by default.
        quarantine_after: for how many seconds a job that no handler accepts is returned. Then it is
            quarantined.
        metrics: counts attempts. None without `--metrics`.
    """

    def __init__(
        self,
        registry: JobRegistry,
        *,
        worker_id: WorkerId,
        loop: asyncio.AbstractEventLoop,
        cancel_by_exception: bool,
        client: Client,
        on_event: Callable[[HandlerEvent], None],
        state: object = None,
        executor: HandlerExecutor | None = None,
        quarantine_after: float = 0.0,
        metrics: WorkerMetrics | None = None,
    ) -> None:
        self._registry = registry
        self._worker_id = worker_id
        self._cipher = client.cipher
        self._redact = registry.redact if self._cipher is None else WithoutMessages(registry.redact)
        self._middleware = (*tracing_middleware(self._redact), *registry.middleware)
        self._loop = loop
        self._calls = CallQueue(loop)
        self._cancel_by_exception = cancel_by_exception
        self._client = client
        self._on_event = on_event
        self._state = state
        self._executor = executor or HandlerExecutor()
        self._quarantine_after = quarantine_after
        self._metrics = metrics
        self._warned: set[Hashable] = set()
        self._runs: dict[LeaseKey, _Run] = {}

    def perform(self, action: Action) -> None:
        """Do what the driver decided."""
        match action:
            case Start(grant):
                self.start(grant)
            case Stop(key, reason):
                self.stop(key, reason)
            case Extend(key, lease_expiry):
                self.extend(key, lease_expiry)
            case _:
                assert_never(action)

    def start(self, grant: Grant) -> None:
        """Run the handler of a job. An `Ended` event follows, unless the handler never ends."""
        key = LeaseKey(grant.job_id, grant.lease)
        try:
            definition = self._registry.find(grant.wire_name)
        except UnroutableJob as error:
            self._on_event(Ended(key, self._unroutable(grant, error)))
            return
        cipher = None if self._cipher is None else AttemptCipher(self._cipher, grant)
        context = JobContext(
            grant,
            client=self._client,
            new_follow_up=new_follow_up if cipher is None else cipher.new_follow_up,
            new_steps=self._new_steps if cipher is None else partial(self._new_steps, cipher=cipher),
            on_progress=lambda read: self._on_event(Progressed(key, read)),
            cancelled=self._executor.cancel_signal(grant),
            state=self._state,
            redact=self._registry.redact,
            now=self._executor.now,
        )
        redact, now = self._registry.redact, self._executor.now
        log = AttemptLog(redact, now) if cipher is None else EncryptedAttemptLog(redact, now, cipher)
        run = self._runs[key] = _Run(key, grant, definition, context, self._redact, log, cipher)
        if not (definition.signature.is_async or self._middleware or cipher):
            self._executor.submit(grant, lambda: self._run_in_thread(run))
        elif not self._calls.call_soon(lambda: self._run_on_loop(run)):
            # The application closed its event loop before the worker ended.
            self._end(run, outcomes.returned(grant))

    def after_starts(self, callback: Callable[[], object]) -> None:
        """Call back on the application's event loop, once the handlers started so far have had a turn."""
        self._calls.call_soon(lambda: self._loop.call_soon(callback))

    def stop(self, key: LeaseKey, reason: StopReason) -> None:
        """Ask a handler to stop. If it has not started, it never starts."""
        run = self._runs.get(key)
        if run is None:
            return
        with run.lock:
            run.stop = run.context._stop_reason = reason  # noqa: SLF001
            has_begun = run.has_begun
        run.context.cancelled.set()
        if not has_begun:
            self._end(run, _stopped_outcome(run))
        elif self._cancel_by_exception or reason is not StopReason.CANCELLED:
            self._calls.call_soon(lambda: _cancel(run))

    def extend(self, key: LeaseKey, lease_expiry: Instant) -> None:
        """The lease of a handler's job was renewed."""
        run = self._runs.get(key)
        if run is not None:
            run.context.renewed_until(lease_expiry)

    def close(self) -> None:
        """Cancel async handlers that still run, and end idle threads. Does not wait."""
        for key in list(self._runs):
            self.stop(key, StopReason.LEASE_LOST)
        self._executor.close()

    def _new_steps(self, grant: Grant, cipher: AttemptCipher | None = None) -> Steps:
        key = LeaseKey(grant.job_id, grant.lease)
        run = self._runs.get(key)  # None for a task that has outlived its handler
        host = WorkerStepHost(
            grant=grant,
            worker_id=self._worker_id,
            client=self._client,
            hooks=self._registry.thread_hooks,
            submit=lambda work: self._executor.submit(grant, work),
            stop_reason=lambda: StopReason.LEASE_LOST if run is None else run.stop,
            abandon=lambda: self.stop(key, StopReason.LEASE_LOST),
            cursor_saved=lambda read: self._on_event(CursorChanged(key, read)),
            task=None if run is None else run.task,
            now=self._executor.now,
            redact=self._registry.redact,
            warned=self._warned,
        )
        return Steps(grant, host, cipher)

    def _begin(self, run: _Run) -> bool:
        """Returns whether the handler may start. If a stop came first, the attempt has already ended."""
        with run.lock:
            if run.stop is not None:
                return False
            run.has_begun = True
        _debug(run.grant, "started")
        if self._metrics is not None:
            self._metrics.begin(run.grant)
            run.began_at = time.monotonic()
        self._on_event(Began(run.key, run.definition.timeout, run.log))
        return True

    def _end(self, run: _Run, outcome: Outcome | None) -> None:
        if self._runs.pop(run.key, None) is not None:
            if isinstance(outcome, Failure):
                outcomes.add_log(outcome, run.log)
            if self._metrics is not None and run.has_begun:
                self._metrics.end(run.grant, outcome, time.monotonic() - run.began_at)
            _debug(run.grant, f"ended: {'nothing to report' if outcome is None else outcome.TYPE}")
            self._on_event(Ended(run.key, outcome))

    def _run_on_loop(self, run: _Run) -> None:
        if run.cipher is not None and run.stop is None:
            work = self._decrypt_and_run(run, run.cipher)
        elif self._begin(run):
            work = self._run_as_task(run)
        else:
            return
        run.task = self._executor.create_task(run.grant, self._loop, work)
        run.task.add_done_callback(lambda task: self._task_done(run, task))

    async def _decrypt_and_run(self, run: _Run, cipher: AttemptCipher) -> None:
        """The attempt begins once it has its keys, so that a slow key store cannot make it time out."""
        try:
            await cipher.decrypt_grant()
        except DataKeyErased as error:
            self._end(run, erased(run.grant, error))
        except (Undecryptable, KeyStoreUnavailable) as error:
            self._end(run, self._without_key(run.grant, error))
        else:
            if self._begin(run):
                await self._run_as_task(run)

    async def _run_as_task(self, run: _Run) -> None:
        _enter(run)
        if uses_django():
            with around_async_handler:
                outcome = await self._async_outcome(run)
        else:
            outcome = await self._async_outcome(run)
        self._end(run, outcome)

    def _task_done(self, run: _Run, task: asyncio.Task[None]) -> None:
        if task.cancelled():  # before its first step, so it never entered its coroutine
            self._end(run, _stopped_outcome(run))

    def _run_in_thread(self, run: _Run) -> None:
        if self._begin(run):
            _enter(run)
            self._end(run, self._outcome(run))

    async def _async_outcome(self, run: _Run) -> Outcome | None:
        try:
            arguments = _arguments(run)
            try:
                if self._middleware or run.cipher is not None:
                    value = await self._call_through_middleware(run, arguments)
                else:
                    value = await run.definition.function(**arguments)
            finally:
                if run.context.used_steps is not None:
                    await run.context.used_steps.finish(sys.exception())
            if run.cipher is not None:
                await run.cipher.fetch_keys_of_follow_ups()
            return self._returned(run, value)
        except (UnroutableJob, StepChanged) as error:
            return self._unroutable(run.grant, error)
        except BaseException as error:  # noqa: BLE001  any exception of a handler is an outcome
            return self._raised(run, error)

    def _outcome(self, run: _Run) -> Outcome | None:
        try:
            try:
                value = _call(run.definition, _arguments(run), self._registry.thread_hooks)
            finally:
                if run.context.used_steps is not None:
                    run.context.used_steps.finish_blocking(sys.exception())
            return self._returned(run, value)
        except (UnroutableJob, StepChanged) as error:
            return self._unroutable(run.grant, error)
        except BaseException as error:  # noqa: BLE001  any exception of a handler is an outcome
            return self._raised(run, error)

    async def _call_through_middleware(self, run: _Run, arguments: dict[str, object]) -> object:
        """Returns what the handler returned, or None if it was not called or its exception was caught."""
        result: object = None

        async def call_handler() -> object:
            nonlocal result
            result = None
            if run.definition.signature.is_async:
                result = await run.definition.function(**arguments)
            else:
                result = await self._call_in_thread(run, arguments)
            return result

        def step(middleware: Middleware, call_next: CallNext) -> CallNext:
            async def call() -> object:
                await middleware(run.context, call_next)
                return result

            return call

        call_next: CallNext = call_handler
        for middleware in reversed(self._middleware):
            call_next = step(middleware, call_next)
        return await call_next()

    async def _call_in_thread(self, run: _Run, arguments: dict[str, object]) -> object:
        """Call a plain function with the context variables of the middleware, and wait until it has ended."""
        context = copy_context()
        ended = asyncio.Event()
        result: object = None
        error: BaseException | None = None

        def work() -> None:
            nonlocal result, error
            try:
                result = context.run(_call, run.definition, arguments, self._registry.thread_hooks)
            except BaseException as raised:  # noqa: BLE001  the middleware gets it
                error = raised
            self._calls.call_soon(ended.set)

        self._executor.submit(run.grant, work)
        while not ended.is_set():
            try:
                await ended.wait()
            except asyncio.CancelledError:  # a thread cannot be interrupted
                run.context.cancelled.set()
        if error is not None:
            raise error
        return result

    def _unroutable(self, grant: Grant, error: UnroutableJob | StepChanged) -> Outcome:
        """Return a job that no handler accepts, for a while: a newer release may run it during a deploy."""
        reason = redacted(self._registry.redact, str(error), "UnroutableJob")
        if sum(map(_return_delay, range(_returns(grant)))) >= self._quarantine_after:
            return _unroutable(grant, reason)
        return self._return(grant, reason, "If no other worker can run it, it will be quarantined.")

    def _without_key(self, grant: Grant, error: Undecryptable | KeyStoreUnavailable) -> Outcome:
        """Return a job that needs a key. If the store is at fault, it is never quarantined."""
        if isinstance(error, KeyStoreUnavailable):
            return self._return(grant, "it waits for the store of the data keys", str(error))
        if isinstance(error, DataKeyMissing):
            outlook = (
                "Restore the key from a backup, or erase it with `tidelog erase` if it is gone permanently."
            )
            return self._return(grant, str(error), outlook)
        return self._unroutable(grant, UnroutableJob(str(error)))

    def _return(self, grant: Grant, reason: str, outlook: str) -> Outcome:
        """Return a job that cannot start now, for longer each time."""
        # Idle workers get jobs in turn. Without jitter, returned jobs would keep their order, and each would
        # go to the same wrong worker every time.
        delay = _return_delay(_returns(grant)) * random.uniform(0.5, 1.5)  # noqa: S311  not a secret
        logger.warning(
            "Job %s (%s) is returned for %.0f s: %s. %s",
            grant.job_id,
            grant.wire_name,
            delay,
            escape(reason),
            outlook,
            extra=job_fields(grant),
        )
        due = later(self._executor.now(), from_seconds(delay))
        return outcomes.returned(grant, due=due, reason=reason)

    def _returned(self, run: _Run, value: object) -> Outcome:
        """The outcome of a handler that returned. It counts even if the handler was asked to stop."""
        tags = run.context.added_tags
        try:
            output = run.definition.signature.encode_output(value)
        except OutputNotJson as error:
            self._executor.raised(run.grant, error)
            message = (
                f"OutputNotStored: {error}. The handler finished. Make it return plain JSON values, or a "
                "reference to data stored elsewhere."
            )
            detail = redacted(run.redact, message, "OutputNotStored")
            text = FailureText(detail if run.cipher is None else "OutputNotStored", detail)
            outcome: Outcome = outcomes.failed(run.grant, text, tags, due=None)
        else:
            follow_ups = run.context.follow_ups
            if run.cipher is not None:
                output, follow_ups = run.cipher.encrypt("output", output), run.cipher.follow_ups(follow_ups)
            outcome = outcomes.succeeded(run.grant, output, tags, follow_ups)
        if isinstance(outcome, Failure):
            log_failure(run.grant, outcome.error, due=None)
        return outcome

    def _raised(self, run: _Run, error: BaseException) -> Outcome | None:
        """The outcome of a handler that raised."""
        if error is (missing_key := run.context._missing_key):  # noqa: SLF001
            return self._without_key(run.grant, missing_key)
        # Not `isinstance`: it reads `__class__`, which may be the handler's code and raise.
        if issubclass(type(error), asyncio.CancelledError) and run.stop is not None:
            return _stopped_outcome(run, error)
        now = self._executor.now()
        if (wait := wait_in(error)) is not None:
            is_late = run.stop is StopReason.TIMED_OUT
            return _stopped_outcome(run) if is_late else outcomes.waiting(run.grant, wait, now)
        rules = run.definition.rules
        due, reason = verdict_on(error, run.grant, now, rules.give_up_on if run.stop is None else ())
        if due is BY_POLICY and run.stop is None:
            due = rules.due_after(error, run.grant, now)
        text = failure_text(reason, run.redact)
        # The traceback has the whole group. If it will be encrypted, it also has the messages.
        if run.cipher is not None or reason is not error:
            text = FailureText(text.error, failure_text(error, self._registry.redact).detail)
        # Client libraries turn a cancellation into errors of their own, such as "connection interrupted".
        # `GiveUp` and `TryAgain` are deliberate: the handler knows what another attempt would do.
        if run.stop is StopReason.LEASE_LOST or (run.stop is StopReason.SHUT_DOWN and due is BY_POLICY):
            logger.info(
                "Job %s (%s) was interrupted at attempt %d, so the error of its handler is ignored: %s",
                run.grant.job_id,
                run.grant.wire_name,
                run.grant.attempt,
                escape(text.error),
                extra=job_fields(run.grant),
            )
            return _stopped_outcome(run, error)
        self._executor.raised(run.grant, error)
        log_failure(run.grant, text.error, due=due, exception=error, redact=run.redact)
        return outcomes.failed(run.grant, text, run.context.added_tags, due=due)


_MAX_RETURN_DELAY = 60


def _returns(grant: Grant) -> int:
    """How often workers could not run the job. Waits do not count."""
    return (grant.returned or 0) - (grant.waits or 0)


def _return_delay(returns: int) -> int:
    """The average delay in seconds, for a job with this number of earlier returns."""
    return int(min(2 ** min(returns, 6), _MAX_RETURN_DELAY))


def _debug(grant: Grant, what: str) -> None:
    if logger.isEnabledFor(logging.DEBUG):  # building the fields would take longer than all else here
        logger.debug(
            "Attempt %d of job %s (%s) %s.",
            grant.attempt,
            grant.job_id,
            grant.wire_name,
            what,
            extra=job_fields(grant),
        )


def _thread_name(grant: Grant) -> str:
    """Names the thread or task of an attempt, for debuggers and `StallWatch`."""
    return f"{THREAD_PREFIX}{grant.wire_name} ({grant.job_id})"


def _enter(run: _Run) -> None:
    """Set the context variables of an attempt."""
    run.log.capture()
    attempt_refusal.set(run.context._refuse_value)  # noqa: SLF001


def _cancel(run: _Run) -> None:
    if run.task is not None:
        run.task.cancel()


def _call(
    definition: AnyJobDefinition, arguments: dict[str, object], hooks: tuple[ThreadHook, ...]
) -> object:
    """Call a plain function."""
    value = call_with_hooks(hooks, lambda: definition.function(**arguments))
    if inspect.iscoroutine(value):
        value.close()
        raise TypeError("the handler returned a coroutine; declare it with `async def`")
    return value


def _arguments(run: _Run) -> dict[str, object]:
    """The arguments for the handler, by name. Raises `UnroutableJob` if the payload does not fit."""
    signature = run.definition.signature
    if run.cipher is None:
        refuse_envelopes(run.grant)
    try:
        arguments = signature.decode_arguments(run.grant.payload)
    except PayloadUndecodable as error:
        raise UnroutableJob(
            f"payload for wire name '{run.grant.wire_name}' does not fit its handler: {error}"
        ) from None
    if signature.context_name is not None:
        arguments[signature.context_name] = run.context
    return arguments


def _unroutable(grant: Grant, reason: str) -> Outcome:
    logger.error(
        "Job %s (%s) is quarantined: %s. Deploy a worker that can run it, then run %s. If "
        "the payload is wrong, enqueue a corrected job instead.",
        grant.job_id,
        grant.wire_name,
        escape(reason),
        suggest("requeue", grant.job_id),
        extra=job_fields(grant),
    )
    return outcomes.unroutable(grant, reason)


def _stopped_outcome(run: _Run, error: BaseException | None = None) -> Outcome | None:
    """The outcome of a handler that stopped because it was asked to. `error` has its traceback."""
    match run.stop:
        case StopReason.CANCELLED:
            return outcomes.cancelled(run.grant)
        case StopReason.TIMED_OUT:
            outcome = outcomes.timed_out(run.grant, run.definition.timeout or 0.0, run.context.added_tags)
            log_failure(run.grant, outcome.error, exception=error, redact=run.redact)
            return outcome
        case StopReason.LEASE_LOST:
            return None
        case StopReason.SHUT_DOWN | None:
            return outcomes.returned(run.grant)
