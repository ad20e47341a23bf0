"""`SyncClient`: the methods of `Client`, without `await`. They share its signatures and docstrings."""

from abc import abstractmethod
from annotationlib import Format
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from datetime import timedelta
from functools import wraps
from inspect import signature
from types import MethodType
from typing import TYPE_CHECKING, Any, Concatenate, Final, ParamSpec, Self, TypeVar, Unpack, overload

from tidelog.client.batch import Batch
from tidelog.client.blocking import call_and_wait, timeout_of
from tidelog.client.building.job_options import JobOptions
from tidelog.client.building.job_request import CalledAsyncJob, CalledJob, OutputT
from tidelog.client.building.newjob import NewJob
from tidelog.client.client import Client
from tidelog.client.errors import DEFAULT_TIMEOUT
from tidelog.client.lists.job_query import JobList
from tidelog_events.identity import ClientId
from tidelog_projections.read.jobs import JobSummary

P = ParamSpec("P")
T = TypeVar("T")
ForJedi = TypeVar("ForJedi", bound=None)
"""Jedi, which many editors use, cannot follow a `ParamSpec`, and takes the first overload whatever its types.

So an overload from this type to itself makes it show the original method. Type checkers never choose it.
"""
_SYNC_RESULTS: Final = {
    "Batch": "SyncBatch",
    "JobList": "SyncJobList",
    "AsyncIterator[JobRecord]": "Iterator[JobRecord]",
    "AsyncIterator[PastJob]": "Iterator[PastJob]",
    "AsyncIterator[KeyUsage]": "Iterator[KeyUsage]",
    "AsyncIterator[Emitted | Withdrawn | JobStatus]": "Iterator[Emitted | Withdrawn | JobStatus]",
}
"""The return annotations that differ in `help()`."""


@overload
def without_await(method: ForJedi) -> ForJedi: ...
@overload
def without_await(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]: ...
@overload
def without_await(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]: ...
@overload
def without_await(
    method: Callable[Concatenate[Any, P], Batch],
) -> Callable[Concatenate[Any, P], SyncBatch]: ...
@overload
def without_await(
    method: Callable[Concatenate[Any, P], JobList],
) -> Callable[Concatenate[Any, P], SyncJobList]: ...
def without_await(method: Any) -> Any:
    """Turn a function whose first argument is a `Client` into one that takes a `SyncClient`, and blocks."""
    declared = signature(method, annotation_format=Format.STRING)
    is_of_client = getattr(Client, method.__name__, None) is method

    @wraps(method)
    def call(self: SyncClient, /, *args: Any, **options: Any) -> Any:
        timeout = timeout_of(declared.bind(self, *args, **options).arguments, DEFAULT_TIMEOUT)
        client = self._client(timeout)
        current = getattr(Client, method.__name__) if is_of_client else method  # a test may have patched it
        return call_and_wait(MethodType(current, client), args, options, client.wait_in_thread, timeout)

    result = declared.return_annotation
    vars(call)["__signature__"] = declared.replace(return_annotation=_SYNC_RESULTS.get(result, result))
    return call


class SyncResults:
    """Declares `call` and `result` to type checkers. A `ParamSpec` would keep only their first overloads."""

    if TYPE_CHECKING:

        @overload
        def call(
            self,
            job: CalledAsyncJob[OutputT],
            *,
            timeout: float | timedelta = ...,
            **options: Unpack[JobOptions],
        ) -> OutputT: ...
        @overload
        def call(
            self, job: CalledJob[OutputT], *, timeout: float | timedelta = ..., **options: Unpack[JobOptions]
        ) -> OutputT: ...
        @overload
        def call(
            self,
            job: NewJob | str,
            payload: object = None,
            *,
            timeout: float | timedelta = ...,
            **options: Unpack[JobOptions],
        ) -> Any: ...
        def call(self, *args: Any, **options: Any) -> Any:
            """Enqueue a job, and return its output as soon as it has succeeded. See `Client.call`."""

        @overload
        def result(
            self, job_id: str, handler: Callable[..., Awaitable[OutputT]], *, timeout: float | timedelta = ...
        ) -> OutputT: ...
        @overload
        def result(
            self,
            job_id: str,
            handler: Callable[..., OutputT] | None = None,
            *,
            timeout: float | timedelta = ...,
        ) -> OutputT: ...
        def result(self, *args: Any, **options: Any) -> Any:
            """Wait until a job has succeeded, and return its output. See `Client.result`."""


class SyncClient(SyncResults):
    """A client for code without an event loop. It has the methods of `Client`, without `await`.

    Any number of threads or greenlets can share it. It connects at the first call, and closes when the
    process ends. Processes that are forked open their own connections. Callbacks run on another thread.
    Each call may also raise `ClientBlocked`.
    """

    def __init__(self, client: Callable[[float], Client], close: Callable[[], None]) -> None:
        self._client = client
        self._close = close

    def close(self) -> None:
        """Close the connections before the process ends. The next call opens new ones."""
        self._close()

    @property
    def client_id(self) -> ClientId:
        """Identifies this client in the log (`reply_to`)."""
        return self._client(DEFAULT_TIMEOUT).client_id

    @property
    def pending(self) -> int:
        """How many commands wait for a reply."""
        return self._client(DEFAULT_TIMEOUT).pending

    @property
    def is_closed(self) -> bool:
        """Whether it was closed, or can no longer read replies. Then open a new one."""
        return self._client(DEFAULT_TIMEOUT).is_closed

    enqueue = without_await(Client.enqueue)
    send = without_await(Client.send)
    send_many = without_await(Client.send_many)
    enqueue_many = without_await(Client.enqueue_many)
    batch = without_await(Client.batch)
    continue_batch = without_await(Client.continue_batch)
    members = without_await(Client.members)
    close_batch = without_await(Client.close_batch)
    cancel = without_await(Client.cancel)
    requeue = without_await(Client.requeue)
    rerun = without_await(Client.rerun)
    revive = without_await(Client.revive)
    pause_job = without_await(Client.pause_job)
    resume_job = without_await(Client.resume_job)
    reschedule = without_await(Client.reschedule)
    skip = without_await(Client.skip)
    purge = without_await(Client.purge)
    erase = without_await(Client.erase)
    signal = without_await(Client.signal)
    signal_job = without_await(Client.signal_job)
    pause_queue = without_await(Client.pause_queue)
    resume_queue = without_await(Client.resume_queue)
    set_concurrency_limit = without_await(Client.set_concurrency_limit)
    set_key_limit = without_await(Client.set_key_limit)
    set_rate_limit = without_await(Client.set_rate_limit)
    set_fairness = without_await(Client.set_fairness)
    reset_limits = without_await(Client.reset_limits)
    pause_key = without_await(Client.pause_key)
    resume_key = without_await(Client.resume_key)
    set_key = without_await(Client.set_key)
    remove_tenant = without_await(Client.remove_tenant)
    execute = without_await(Client.execute)
    execute_enqueues = without_await(Client.execute_enqueues)
    put_schedule = without_await(Client.put_schedule)
    remove_schedule = without_await(Client.remove_schedule)
    pause_schedule = without_await(Client.pause_schedule)
    resume_schedule = without_await(Client.resume_schedule)
    trigger_schedule = without_await(Client.trigger_schedule)
    get = without_await(Client.get)
    steps = without_await(Client.steps)
    if not TYPE_CHECKING:
        call = without_await(Client.call)
        result = without_await(Client.result)
    wait = without_await(Client.wait)
    follow = without_await(Client.follow)
    why = without_await(Client.why)
    timeline = without_await(Client.timeline)
    jobs = without_await(Client.jobs)
    past_jobs = without_await(Client.past_jobs)
    key_usage = without_await(Client.key_usage)
    what_if = without_await(Client.what_if)
    schedule = without_await(Client.schedule)
    schedules = without_await(Client.schedules)
    start_workflow = without_await(Client.start_workflow)
    workflow = without_await(Client.workflow)
    cancel_workflow = without_await(Client.cancel_workflow)
    repair_workflow = without_await(Client.repair_workflow)


# These two only describe a `Blocking` to type checkers and editors. They have no instances.
# With `ABC` as a base, pyright would evaluate them in a circle, and lose the type of a method.


class SyncBatch:
    """`Batch` without `await`."""

    job_id: str
    enqueue = without_await(Batch.enqueue)
    enqueue_many = without_await(Batch.enqueue_many)

    @abstractmethod
    def __enter__(self) -> Self: ...
    @abstractmethod
    def __exit__(self, *raised: object) -> None: ...


class SyncJobList:
    """`JobList` without `await`."""

    page = without_await(JobList.page)
    cancel = without_await(JobList.cancel)
    requeue = without_await(JobList.requeue)
    revive = without_await(JobList.revive)
    reschedule = without_await(JobList.reschedule)
    purge = without_await(JobList.purge)
    rerun = without_await(JobList.rerun)

    @abstractmethod
    def __iter__(self) -> Iterator[JobSummary]: ...
