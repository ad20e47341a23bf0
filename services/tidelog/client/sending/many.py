"""The results of enqueues, and the order in which jobs that may be parents of each other are sent."""

import asyncio
import logging
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from graphlib import CycleError, TopologicalSorter
from typing import Final, Literal, Protocol, TypeAlias, TypeVar, get_args

from tidelog.client.building.job_request import JobRequest
from tidelog.client.building.newjob import NewJob
from tidelog.client.errors import (
    BatchIncomplete,
    BatchNotOpen,
    BatchUnconfirmed,
    ClientClosed,
    CommandRefused,
    Conflict,
    Duplicate,
    InvalidCommand,
    NotSent,
    PayloadTooLarge,
    TooManyParents,
    UnknownParent,
    WireNameTooLong,
    unexpected_reply,
)
from tidelog.client.sending.metrics import counted
from tidelog.log.port import LogUnavailable, OutcomeUnknown
from tidelog.util.formatting import plural
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId, queue_of
from tidelog_events.replies import EnqueueReply, Reply, Result
from tidelog_events.states import REQUEUEABLE_STATES, OnConflict

_YIELD_INTERVAL: Final = 500
"""How many jobs are checked or encoded before other tasks on the event loop can run."""

_logger = logging.getLogger("tidelog.client.client")  # the name by which applications filter these warnings

T = TypeVar("T")
OnDuplicate: TypeAlias = Literal["return", "raise"]
"""What an enqueue does if the job already exists: return its id, or raise `Duplicate`."""
Results: TypeAlias = dict[str, str | TidelogError]
"""The id or the error of each job, by job id."""
Submit: TypeAlias = Callable[[Sequence[NewJob], float], Awaitable[Results]]
"""Sends jobs together with a timeout: `Dispatcher.enqueue` or `Dispatcher.send`."""
SendSpan: TypeAlias = Callable[[Sequence[NewJob]], AbstractContextManager[object]]
"""Opens the span in which jobs are enqueued: `Dispatcher.span`."""


async def without_blocking(jobs: Iterable[T] | AsyncIterable[T]) -> AsyncIterator[T]:
    """Iterate over many jobs, and let other tasks on the event loop run in between."""
    if isinstance(jobs, AsyncIterable):
        async for job in jobs:
            yield job
        return
    if isinstance(jobs, str | NewJob | JobRequest):  # each letter of a string would become a job
        raise TypeError(f"jobs is a single {type(jobs).__name__}; pass a list of jobs")
    for number, job in enumerate(jobs, 1):
        yield job
        if number % _YIELD_INTERVAL == 0:
            await asyncio.sleep(0)


class _HasParents(Protocol):
    @property
    def parents(self) -> Sequence[str]: ...


JobT = TypeVar("JobT", bound=_HasParents)


def check_on_duplicate(on_duplicate: str) -> None:
    """Raise `ValueError` unless it is one of `OnDuplicate`."""
    if on_duplicate not in get_args(OnDuplicate):
        raise ValueError(f"on_duplicate is {on_duplicate!r}; it must be 'return' or 'raise'")


async def submit_one(
    span: SendSpan, submit: Submit, job: NewJob, timeout: float, on_duplicate: OnDuplicate = "return"
) -> str:
    """Submit a job within a span, and return its id or raise its error."""
    with span([job]):
        results = await counted([job], submit([job], timeout))
        [result] = _accept_duplicates([results[job.job_id]], on_duplicate)
        if isinstance(result, TidelogError):
            raise result
    return result


async def submit_many(
    span: SendSpan,
    submit: Submit,
    jobs: Sequence[NewJob],
    timeout: float,
    on_duplicate: OnDuplicate = "return",
    *,
    together: bool = False,
) -> list[str]:
    """Submit jobs within a span, and return their ids in input order.

    Raises:
        BatchIncomplete: a job has an error instead of an id.
        BatchUnconfirmed: the outcome of an atomic append is unknown.
    """
    try:
        with span(jobs):
            results = await _submit_in_order(submit, jobs, timeout, together=together)
            results = _accept_duplicates(results, on_duplicate)
            accepted = [result for result in results if not isinstance(result, TidelogError)]
            if len(accepted) < len(results):
                raise BatchIncomplete(results)
    except OutcomeUnknown as error:
        raise BatchUnconfirmed(jobs, timeout) from error
    return accepted


def _accept_duplicates(
    results: list[str | TidelogError], on_duplicate: OnDuplicate
) -> list[str | TidelogError]:
    """The job id instead of each `Duplicate`, unless the caller wants them to be raised.

    Logs a warning if existing jobs are dead-lettered or quarantined, because the caller may expect them to
    run.
    """
    if on_duplicate == "raise":
        return results
    duplicates = [result for result in results if isinstance(result, Duplicate)]
    if failed := [duplicate for duplicate in duplicates if duplicate.state in REQUEUEABLE_STATES]:
        more = f" The same applies to {plural(len(failed) - 1, 'more job')}." if len(failed) > 1 else ""
        _logger.warning("Nothing was enqueued: %s%s", failed[0], more)
    return [result.job_id if isinstance(result, Duplicate) else result for result in results]


async def _submit_in_order(
    submit: Submit, jobs: Sequence[NewJob], timeout: float, *, together: bool
) -> list[str | TidelogError]:
    """Submit parents before their children. Returns the id or the error of each job, in input order.

    Each generation takes a call of `submit`, unless they are sent `together`. Of several jobs with the same
    id, only the first is sent.

    Raises:
        UnknownParent: the jobs have a circular dependency.
        InvalidCommand: jobs with the same id differ in their type or their batch.
        ValueError: two jobs have the same `command_id`.
        LogUnavailable: nothing was sent.
        ClientClosed: the client was closed. The message says whether the log may have some of them.
    """
    by_id: dict[str, NewJob] = {}
    for job in jobs:
        if (first := by_id.setdefault(job.job_id, job)) is not job:
            _check_repeat(first, job)
    if len({job.command_id for job in by_id.values()}) < len(by_id):
        raise ValueError("two jobs have the same command_id; omit it for a random one")
    in_order = _in_order_of_changes(by_id, generations(by_id))
    if together:
        in_order = [[job for generation in in_order for job in generation]]
    results: Results = {}
    has_unconfirmed = False
    for generation in filter(None, in_order):
        if has_unconfirmed:  # a parent may be missing
            results |= {job.job_id: NotSent(job.job_id) for job in generation}
            continue
        try:
            results |= (latest := await counted(generation, submit(generation, timeout)))
        except (LogUnavailable, ClientClosed) as error:
            if not results:
                raise
            results |= (latest := {job.job_id: error for job in generation})
        has_unconfirmed = any(
            isinstance(result, TidelogError) and not isinstance(result, CommandRefused)
            for result in latest.values()
        )
    return [results[job.job_id] for job in jobs]


def _check_repeat(first: NewJob, job: NewJob) -> None:
    """Raise unless a job that is not sent does the same work as the first one with its id."""
    if first.wire_name != job.wire_name:
        raise InvalidCommand(
            "key",
            f"jobs of the types {first.wire_name!r} and {job.wire_name!r} have the id {job.job_id}, so "
            "nothing was sent. Give each kind of work keys of its own",
        )
    if (batch_id := job.command().member_of) not in (None, first.command().member_of):
        raise InvalidCommand(
            "key",
            f"a member of {batch_id} and a job outside of it have the id {job.job_id}, so nothing was sent. "
            "Leave one of them out, or put the batch into the key",
        )


def generations(by_id: Mapping[str, JobT]) -> list[list[JobT]]:
    """Split jobs into generations: parents first, then their children, and so on.

    A child is sent after its parents were accepted, because otherwise an engine may not know them
    (docs/how-to/dependencies.md). Parents that are not among them are ignored. Jobs of a generation keep
    their order.

    Raises:
        UnknownParent: the jobs have a circular dependency.
    """
    parents_of = {
        job_id: parents
        for job_id, job in by_id.items()
        if job.parents and (parents := [parent for parent in job.parents if parent in by_id])
    }
    sorter = TopologicalSorter(parents_of)
    try:
        sorter.prepare()
    except CycleError as error:
        parent, child = error.args[1][:2]
        raise UnknownParent(
            child, f"circular dependency through its parent {parent}. Nothing was sent."
        ) from None
    ordered = [[job for job_id, job in by_id.items() if job_id not in parents_of]]
    sorter.done(*sorter.get_ready())
    position = {job_id: index for index, job_id in enumerate(parents_of)}
    while sorter.is_active():
        ready = sorter.get_ready()
        ordered.append([by_id[job_id] for job_id in sorted(ready, key=position.__getitem__)])
        sorter.done(*ready)
    return ordered


def _in_order_of_changes(by_id: Mapping[str, NewJob], by_parents: list[list[NewJob]]) -> list[list[NewJob]]:
    """Move jobs to later generations, so that none is replaced by a job that comes before it in the list.

    Dependents and members move with them. If a job depends on its own replacement, only the parents count.
    """
    if not any(job.parents and job.command().unique_key is not None for job in by_id.values()):
        return by_parents
    gaps: dict[str, dict[str, int]] = {}
    """For each job, the jobs that it follows, and by how many generations."""
    newest: dict[tuple[str, str], NewJob] = {}
    for job_id, job in by_id.items():
        command, follows = job.command(), gaps.setdefault(job_id, {})
        if command.member_of in gaps:
            follows[command.member_of] = 0
        if command.unique_key is not None and command.on_conflict is not OnConflict.REJECT:
            if (older := newest.get((job.queue, command.unique_key))) is not None:
                follows[older.job_id] = not _awaited(older, by_id) <= _awaited(job, by_id)
            newest[job.queue, command.unique_key] = job
        follows.update((parent, 1) for parent in job.parents if parent in by_id)
    numbers: dict[str, int] = {}
    try:
        for job_id in TopologicalSorter(gaps).static_order():
            numbers[job_id] = max((numbers[other] + gap for other, gap in gaps[job_id].items()), default=0)
    except CycleError:
        return by_parents
    ordered: list[list[NewJob]] = [[] for _ in range(max(numbers.values()) + 1)]
    for job_id, job in by_id.items():
        ordered[numbers[job_id]].append(job)
    return ordered


def _awaited(job: NewJob, by_id: Mapping[str, NewJob]) -> set[str]:
    """The parents about which other partitions may have to reply before a job takes its unique key.

    A parent of the list counts as its queue: it exists by then, so that queue's engine replies in order.
    """
    queues = {parent: queue_of(JobId(parent)) for parent in job.parents}
    return {queue if parent in by_id else parent for parent, queue in queues.items() if queue != job.queue}


def result_of(job: NewJob, reply: Reply) -> str | TidelogError:
    """The result of a job: its id, or an exception if an engine rejected it."""
    job_id = job.job_id
    if job.bare is not None and isinstance(reply, EnqueueReply):  # an engine has applied its declaration
        job_id = reply.job_id or job_id
    match reply.result:
        case Result.OK:
            return job_id
        case Result.DUPLICATE:
            if not isinstance(reply, EnqueueReply):
                return Duplicate(job.job_id)
            return Duplicate(job_id, reply.state, purged=reply.purged is True)
        case Result.UNKNOWN_PARENT:
            reason = reply.message if isinstance(reply, EnqueueReply) else None
            return UnknownParent(job.job_id, reason or f"one of {', '.join(job.parents)} does not exist")
        case Result.BATCH_NOT_OPEN:
            return BatchNotOpen(job.job_id, job.command().member_of)
        case Result.CONFLICT:
            return Conflict(job.job_id, reply.job_id if isinstance(reply, EnqueueReply) else None)
        case Result.PAYLOAD_TOO_LARGE:
            return PayloadTooLarge(job.job_id, len(job.command().payload))
        case Result.WIRE_NAME_TOO_LONG:
            return WireNameTooLong(job.job_id, job.wire_name)
        case Result.TOO_MANY_PARENTS:
            return TooManyParents(job.job_id, len(job.parents), mode=job.command().mode)
        case _:
            return unexpected_reply(reply, f"enqueue of {job.job_id}")
