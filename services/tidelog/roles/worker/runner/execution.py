"""Where the handler of an attempt runs, and the state of that run."""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from tidelog.handler.attempt_log import AttemptLog
from tidelog.handler.context import CancelSignal, JobContext
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.durable.step_port import OnPath
from tidelog.roles.worker.driver_port import LeaseKey, StopReason
from tidelog.roles.worker.runner.attempt_codec import AttemptCodec
from tidelog.roles.worker.stalls import THREAD_PREFIX
from tidelog.util.clock import wall_clock
from tidelog.util.redaction import Redact
from tidelog.util.threads import DaemonThreads, Work
from tidelog.util.work_meter import WorkMeter
from tidelog_events.bounds import MAX_TEXT_BYTES
from tidelog_events.instants import Instant
from tidelog_events.jsontext import JsonBytes
from tidelog_events.replies import Grant

T = TypeVar("T")

first_of_chunk: Final[ContextVar[JobContext[Any] | None]] = ContextVar("tidelog_chunk", default=None)
"""In the call for a chunk, which has no `running_job`, the job that the worker holds responsible."""


class HandlerExecutor:
    """Runs coroutines and functions for `Runner`. The test harness has another one, with virtual time.

    Each attempt has a new `contextvars` context, so nothing leaks from one job into another.
    """

    lets_chunks_wait = True

    def __init__(self) -> None:
        self._threads = DaemonThreads("tidelog-job")

    def create_task(
        self, grant: Grant, loop: asyncio.AbstractEventLoop, handler: Coroutine[Any, Any, T]
    ) -> asyncio.Task[T]:
        """Start an async handler. Called on its loop."""
        return loop.create_task(handler, name=thread_name(grant), context=Context())

    def submit(self, grant: Grant, work: Work) -> None:
        """Run a plain function in a thread soon."""

        def run() -> None:
            threading.current_thread().name = thread_name(grant)
            work()

        self._threads.submit(run)

    def cancel_signal(self, grant: Grant) -> CancelSignal:  # noqa: ARG002  the harness needs it
        """The `ctx.cancelled` of an attempt."""
        return CancelSignal()

    def create_chunk_task(
        self, members: list[HandlerRun], loop: asyncio.AbstractEventLoop, handler: Coroutine[Any, Any, T]
    ) -> asyncio.Task[T]:
        """Start the async handler of a chunk. A worker runs it as if for the chunk's first job."""
        return self.create_task(members[0].grant, loop, handler)

    def submit_chunk(self, members: list[HandlerRun], work: Work) -> None:
        """As `create_chunk_task`, for a plain function."""
        self.submit(members[0].grant, work)

    def count_chunks(self, grant: Grant, change: int) -> None:
        """Tell a harness that an attempt has joined a chunk (1), or has left one (-1)."""

    def share_call(self, first: HandlerRun, members: Iterable[HandlerRun]) -> None:
        """Tell a supervisor that the call which `first` is about to make serves all these attempts."""

    def now(self) -> Instant:
        """The current time."""
        return wall_clock()

    def monotonic(self) -> float:
        """The seconds on the clock that measures work."""
        return time.monotonic()

    def on_path(self, grant: Grant) -> OnPath | None:  # noqa: ARG002  the harness needs it
        """Compares the path of a durable handler with that of earlier attempts. Only a harness does."""
        return None

    def raised(self, grant: Grant, error: BaseException) -> None:
        """An attempt failed with this exception. Called before its outcome is reported."""

    def close(self) -> None:
        """End idle threads. Does not wait."""
        self._threads.close()


class EncryptedAttemptLog(AttemptLog):
    """Encrypts each `failure_detail`. Every failure goes through here, even if the handler hangs."""

    __slots__ = ("_codec",)

    def __init__(self, redact: Redact, clock: Callable[[], Instant], codec: AttemptCodec) -> None:
        super().__init__(redact, clock)
        self._codec = codec

    def appended_to(self, traceback: str, max_bytes: int = MAX_TEXT_BYTES) -> str:
        """The encrypted traceback. It fits `max_bytes`, since truncation by an engine would destroy it."""
        text = super().appended_to(traceback, self._codec.capacity(max_bytes))
        return self._codec.encrypt("traceback", JsonBytes(text.encode())).decode()


@dataclass(slots=True, eq=False)
class HandlerRun:
    """One attempt. `lock` guards `has_begun` and `stop`, since a stop may come while the handler starts.

    `redact` is for logs and for the `error` of a failure, which are never encrypted. An attempt without
    encryption and large values has no `codec` until it needs one. Its timeout runs until `timeout_at` on the
    monotonic clock, or has `timeout_left` seconds while it rests.
    """

    key: LeaseKey
    grant: Grant
    definition: AnyJobDefinition
    context: JobContext
    redact: Redact
    log: AttemptLog
    codec: AttemptCodec | None
    is_encrypted: bool
    meter: WorkMeter
    lock: threading.Lock = field(default_factory=threading.Lock)
    has_begun: bool = False
    began: Instant | None = None
    began_at: float = 0.0
    timeout_at: float | None = None
    timeout_left: float | None = None
    waits_for_tables: bool = False
    error_has_foreign_data: bool = False
    """Its error may quote a job with another data key, whose erasure would not cover this job's copy."""
    stop: StopReason | None = None
    holds_lease: Callable[[float], bool] | None = None
    task: asyncio.Task[None] | None = None
    on_stop: Callable[[], None] | None = None


def thread_name(grant: Grant) -> str:
    """Names the thread or task of an attempt, for debuggers and `StallWatch`."""
    return f"{THREAD_PREFIX}{grant.wire_name} ({grant.job_id})"
