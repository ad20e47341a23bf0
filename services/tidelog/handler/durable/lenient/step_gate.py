"""Decides whether a step or a wait may begin, and holds the *ending* of the attempt.

A suspension or a broken rule sets the ending, which the worker reports whatever the handler catches. From
then on no step starts, and the attempt ends when the running ones have.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final, NoReturn

from msgspec import UNSET

from tidelog.handler.durable.errors import InvalidStep
from tidelog.handler.durable.lenient.awaiting import AnyTask, Lineage
from tidelog.handler.durable.lenient.sequencer import Sequencer
from tidelog.handler.durable.names import check_name
from tidelog.handler.durable.step_port import StepHost
from tidelog.handler.durable.waits import Waiting, wait_in
from tidelog_events.replies import Grant
from tidelog_events.steps import NamedWait, StepKind, StepValue, is_failure_record

_enclosing_step: Final[ContextVar[tuple[StepGate, str] | None]] = ContextVar("tidelog_step", default=None)


class StepGate:
    """The names, the running steps and the ending of one attempt. Any task or thread may use it.

    Attributes:
        ending: what the attempt ends with. None while it goes on.
        calls: the names of the calls that the job has begun.
        unmet: the position of each recorded name that the handler has not reached in this attempt.
    """

    def __init__(self, host: StepHost, grant: Grant) -> None:
        self._host = host
        self._is_new_job = grant.first_version is UNSET
        self._lock = threading.Lock()
        """Guards the fields below, so that no step starts after the ending is set."""
        self._used: set[str] = set()
        """The names that run or have completed in this attempt."""
        self._running: dict[str, AnyTask | None] = {}
        """The task of each running step and wait."""
        self._idle: Future[None] | None = None
        """Done when no step runs. It exists only while something waits for that."""
        self.is_over = False
        self.ending: BaseException | None = None
        self.calls: set[str] = set()
        self.unmet: dict[str, float] = {}
        for position, step in enumerate(grant.steps or ()):
            if step.kind is StepKind.CALL:
                self.calls.add(step.origin[0])
            if not is_failure_record(step.name, step.kind):
                self.unmet.setdefault(step.origin[0], position)
        self._inside: set[AnyTask] = set()
        self._sequencer: Sequencer | None = None
        if host.task is not None:
            self._sequencer = Sequencer(
                host.task, host, self._inside, self._running, self.unmet, self._suspend
            )

    @property
    def sequencer(self) -> Sequencer | None:
        """The sequencer, or None if the attempt is ending or a plain handler runs its own event loop."""
        if self._sequencer is None or self.is_over or self.ending is not None:
            return None
        return self._sequencer if self._sequencer.root.get_loop() is asyncio.get_running_loop() else None

    def lineage(self, task: AnyTask | None) -> Lineage:
        """What awaits the current task now. Empty in a thread."""
        if task is None or (sequencer := self.sequencer) is None:
            return [] if task is None else [task, None]
        sequencer.graph.update()
        if sequencer.graph.lineage(task)[-1] is None:
            sequencer.graph.update(is_full=True)
        return sequencer.graph.lineage(task)

    @property
    def enclosing_step(self) -> str | None:
        """The step that the caller is within."""
        found = _enclosing_step.get()
        return found[1] if found is not None and found[0] is self else None

    @contextmanager
    def using(self, name: str, what: str, task: AnyTask | None) -> Iterator[None]:
        """Surrounds a step or a wait, if the attempt may go on. If it raises, the name is free again."""
        with self._lock:
            self.refuse_in_step(what)
            if self.ending is not None:
                raise self.ending
            if self.is_over or self._host.is_stopping():
                raise asyncio.CancelledError("the handler has ended, or should stop")
            if self._is_new_job and not self._host.edition.has_lenient_steps:
                self.refuse(
                    f"From edition 2 on, {what} needs a strict handler. Change `JobContext` to "
                    "`StrictContext` in the handler's first parameter, or add `ctx: StrictContext` if it "
                    "takes no context. Then deploy and requeue."
                )
            self._check_name(name, what)
            self._used.add(name)
            self._running[name] = task
            self.unmet.pop(name, None)
        token = _enclosing_step.set((self, name))
        sequencer = None if task is None else self.sequencer
        if sequencer is not None and task is not None:
            self._inside.add(task)
        try:
            yield
        except BaseException:
            self.free(name)
            raise
        finally:
            _enclosing_step.reset(token)
            with self._lock:
                del self._running[name]
                if self._idle is not None and not self._running:
                    self._idle.set_result(None)
                    self._idle = None
            if sequencer is not None and task is not None:
                self._inside.discard(task)
                sequencer.graph.add(task)
                sequencer.progressed()
            else:
                self.progressed()

    def progressed(self) -> None:
        """The handler has done something that keeps the attempt from being suspended for now."""
        if self._sequencer is not None and self._sequencer.turns:
            self._tell_sequencer(Sequencer.progressed)

    def recorded(self, step: StepValue, position: int) -> None:
        """The job has recorded a step during this attempt."""
        if (sequencer := self.sequencer) is not None:
            sequencer.recorded(step.origin[0] if step.kind is StepKind.CALL_FAILED else step.name, position)

    def free(self, name: str) -> None:
        """Let a name be used again."""
        self._used.discard(name)

    def _check_name(self, name: str, what: str) -> None:
        if what != "ctx.call" and str(name) in self.calls:
            self.refuse(f"The name {name!r} is that of a call, so {what} cannot have it.")
        check_name(name, what, self._used, self)

    def refuse_in_step(self, what: str) -> None:
        """Dead-letter the job if the caller is within a step."""
        if (step := self.enclosing_step) is not None:
            self.refuse(f"{what} cannot be used in the step {step!r}, since a later attempt would skip it.")

    def warn_of_tag(self) -> None:
        """Warn if the caller is within a step. Unlike a follow-up, a tag has always been allowed there."""
        if (step := self.enclosing_step) is not None:
            self._host.warn_once(
                "tag in step",
                f"the step {step!r} adds a tag, which is lost if the attempt then waits or is interrupted, "
                "since a later attempt skips the step. Call ctx.add_tag after the step",
            )

    def refuse(self, message: str) -> NoReturn:
        """Dead-letter the job."""
        self.end_with(InvalidStep(message))

    def end_with(self, ending: BaseException) -> NoReturn:
        """End the attempt. The first ending counts, except that an error replaces a wait."""
        if self.ending is None or (isinstance(self.ending, Waiting) and not isinstance(ending, Waiting)):
            self.ending = ending
        self._tell_sequencer(lambda sequencer: sequencer.interrupt(self.ending or ending))
        raise self.ending from None

    def suspend_for(self, wait: NamedWait) -> NoReturn:
        """End the attempt with one wait, without a sequencer."""
        with self._lock:
            if self.is_over and self.ending is None:
                raise asyncio.CancelledError("the handler has ended")
            self.end_with(Waiting.for_all([wait]))

    def _suspend(self, waits: list[NamedWait], all_calls: bool) -> BaseException:
        logging.getLogger("asyncio").addFilter(_is_no_suspension)
        with self._lock:
            self.ending = self.ending or Waiting.for_all(waits, all_calls=all_calls)
            return self.ending

    def _tell_sequencer(self, call: Callable[[Sequencer], None]) -> None:
        if self._sequencer is not None:
            with suppress(RuntimeError):  # the loop is closed
                self._sequencer.root.get_loop().call_soon_threadsafe(call, self._sequencer)

    async def leave(self, waiting: Waiting) -> NoReturn:
        """Raise a wait once the running steps have ended. Before that, a `TaskGroup` would cancel them."""
        if waiting is self.ending and (idle := self._until_idle()) is not None:
            await asyncio.wait([asyncio.wrap_future(idle)])
        raise waiting

    async def close(self) -> None:
        """The handler has ended: cancel its waits, and wait for its running steps."""
        with self._lock:
            self.is_over = True
        if self._sequencer is not None:
            self._sequencer.close()
        while (idle := self._until_idle()) is not None:
            try:
                await asyncio.wait([asyncio.wrap_future(idle)])
            except asyncio.CancelledError:  # only the steps are left to stop
                for task in filter(None, list(self._running.values())):
                    task.cancel()

    def close_blocking(self) -> None:
        """As `close`, in the handler's thread."""
        with self._lock:
            self.is_over = True
        if (idle := self._until_idle()) is not None:
            idle.result()

    def _until_idle(self) -> Future[None] | None:
        """A future that is done when the running steps have ended; None if there are none."""
        with self._lock:
            if self._running and self._idle is None:
                self._idle = Future()
                self._idle.set_running_or_notify_cancel()  # so that no waiter can cancel it
            return self._idle


def _is_no_suspension(record: logging.LogRecord) -> bool:
    """Drop asyncio's error about a task that a suspension has ended, and that nobody awaits any more.

    The sequencer cannot know all such tasks: one behind a semaphore reaches its first wait only afterwards.
    """
    error = record.exc_info[1] if record.exc_info else None
    return error is None or type(wait_in(error)) is not Waiting
