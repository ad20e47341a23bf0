"""`--hard-timeout`: a worker records what it does in memory that `runtime/watchdog.py` reads.

While a handler holds the interpreter lock, the worker can tell nothing. So each entry precedes its work.
"""

import asyncio
import mmap
import os
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Hashable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar
from functools import partial
from traceback import format_stack
from typing import Any, Final, TypeAlias
from weakref import WeakValueDictionary

from msgspec import Struct, json

from tidelog.roles.worker.driver_port import LeaseKey
from tidelog.roles.worker.runner.execution import HandlerExecutor, HandlerRun, T, thread_name
from tidelog.util.formatting import escape_lines
from tidelog.util.redaction import Redact, redacted
from tidelog.util.threads import Work
from tidelog_events.replies import Grant

SLOT_BYTES: Final = 2_048
"""Each entry is JSON, padded with zeros. The first slot has the pump's latest tick, until it has ended."""
TICK_SECONDS: Final = 0.25
_MAX_FRAMES: Final = 50
_attempt: Final[ContextVar[LeaseKey | None]] = ContextVar("tidelog_attempt", default=None)


class AttemptEntry(Struct, tag=True, weakref=True):
    """An attempt with a slot.

    Attributes:
        began_at: from when its timeout counts, on the monotonic clock, which the processes of a host share.
            None until the handler begins, and while the timeout rests.
        has_failed: whether it hangs, and the worker withholds its failure.
        served_by: in a chunk, the attempt whose threads make the call.
    """

    key: LeaseKey
    attempt: int
    wire_name: str
    due_time: int
    began_at: float | None
    timeout: float | None
    is_encrypted: bool
    has_failed: bool = False
    served_by: LeaseKey | None = None


class ThreadEntry(Struct, tag=True):
    """A thread that works for an attempt at this moment."""

    key: LeaseKey
    ident: int
    native_id: int


Entry: TypeAlias = AttemptEntry | ThreadEntry | bytes | float
"""Bytes are the repeat of the latest claim for a queue."""


class Scoreboard(HandlerExecutor):
    """An executor that records in `file` which attempt each thread works for. Create it on the event loop."""

    def __init__(self, file: int) -> None:
        super().__init__()
        os.ftruncate(file, SLOT_BYTES)
        self._memory, self._lock, self._pid = mmap.mmap(file, 0), threading.Lock(), os.getpid()
        self._offsets: dict[Hashable, int] = {"tick": 0}
        self._free: list[int] = []
        self._working: dict[int, LeaseKey | None] = {}
        self._tasks: WeakValueDictionary[LeaseKey, asyncio.Task[Any]] = WeakValueDictionary()
        self._attempts: WeakValueDictionary[LeaseKey, AttemptEntry] = WeakValueDictionary()
        # The steps of all tasks go through these two methods, and so does `asyncio.to_thread`.
        loop: Any = asyncio.get_running_loop()
        soon, in_executor = loop.call_soon, loop.run_in_executor

        def call_soon(callback: Callable[..., object], *args: object, context: Context | None = None) -> Any:
            key = _attempt.get() if context is None else context.get(_attempt)
            if key is None:
                return soon(callback, *args, context=context)
            tracked: Any = partial(self._run_for, key, callback)
            tracked.__self__ = getattr(callback, "__self__", None)  # asyncio's warnings name this task
            return soon(tracked, *args, context=context)

        def run_in_executor(executor: object, func: Callable[..., object], *args: object) -> Any:
            is_thread = executor is None or type(executor) is ThreadPoolExecutor  # others may pickle the call
            return in_executor(
                executor, partial(self._run_for, _attempt.get(), func) if is_thread else func, *args
            )

        loop.call_soon, loop.run_in_executor = call_soon, run_in_executor

    def create_task(
        self, grant: Grant, loop: asyncio.AbstractEventLoop, handler: Coroutine[Any, Any, T]
    ) -> asyncio.Task[T]:
        (context := Context()).run(_attempt.set, key := LeaseKey(grant.job_id, grant.lease))
        create = partial(loop.create_task, handler, name=thread_name(grant), context=context)
        task = self._tasks[key] = self._run_for(key, create)  # an eager task begins at once
        return task

    def submit(self, grant: Grant, work: Work) -> None:
        super().submit(grant, partial(self._run_for, LeaseKey(grant.job_id, grant.lease), work))

    def add(self, run: HandlerRun, began_at: float | None = None) -> AttemptEntry:
        """Record an attempt."""
        grant, timeout = run.grant, run.definition.timeout
        entry = AttemptEntry(
            run.key, grant.attempt, grant.wire_name, int(grant.due_time), began_at, timeout, run.is_encrypted
        )
        self.put(run.key, entry)
        return entry

    def begin(self, run: HandlerRun, began_at: float | None) -> Callable[[], str]:
        """Record from when an attempt's timeout counts; None while it rests. Returns `Began.on_hanging`."""
        entry = self._attempts[run.key] = self.add(run, began_at)
        return partial(self._on_hanging, entry, run.redact)

    def share_call(self, first: HandlerRun, members: Iterable[HandlerRun]) -> None:
        for run in members:
            if (entry := self._attempts.get(run.key)) is not None:
                entry.served_by = first.key
                self.put(run.key, entry)

    def tick(self) -> None:
        """Show that this event loop runs, until it ends."""
        self.put("tick", time.monotonic())
        asyncio.get_running_loop().call_later(TICK_SECONDS, self.tick)

    def put(self, name: Hashable, entry: Entry | None) -> None:
        """Add or replace an entry. None removes it. Thread-safe."""
        if os.getpid() != self._pid:  # a handler has forked
            return
        text = b"" if entry is None else json.encode(entry)
        with self._lock:
            if not self._free:
                self._free.append(len(self._memory))
                self._memory.resize(len(self._memory) + SLOT_BYTES)
            offset = self._offsets.pop(name) if name in self._offsets else self._free.pop()
            self._memory[offset : offset + SLOT_BYTES] = text.ljust(SLOT_BYTES, b"\0")
            if entry is None and offset:
                self._free.append(offset)
            else:
                self._offsets[name] = offset

    def _run_for(self, key: LeaseKey | None, function: Callable[..., T], *args: object) -> T:
        self._working[ident := threading.get_ident()] = key
        self.put(ident, key and ThreadEntry(key, ident, threading.get_native_id()))
        try:
            return function(*args)
        finally:
            self._working.pop(ident, None)
            self.put(ident, None)

    def _on_hanging(self, entry: AttemptEntry, redact: Redact) -> str:
        entry.has_failed = True
        self.put(entry.key, entry)
        key = entry.served_by or entry.key
        frames = [top for ident, top in sys._current_frames().items() if self._working.get(ident) == key]  # noqa: SLF001
        lines = [line for top in frames for line in format_stack(top, _MAX_FRAMES)]
        awaited: Any = None if frames or (task := self._tasks.get(key)) is None else task.get_coro()
        while frame := getattr(awaited, "cr_frame", None):
            lines += format_stack(frame, 1)
            awaited = awaited.cr_await
        return escape_lines(redacted(redact, "".join(["\n", *lines]).rstrip(), ""))
