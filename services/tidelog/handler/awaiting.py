"""Finds what a task awaits, through `gather`, `wait`, `wait_for`, `as_completed` and task groups.

asyncio has no public way to ask, so this reads private names, and no other module of handlers does. Whatever
it does not recognize counts as *busy*, like a socket. That makes a job wait later, but changes no result.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from types import CoroutineType
from typing import Any, NamedTuple, TypeAlias

AnyFuture: TypeAlias = "asyncio.Future[Any]"
AnyTask: TypeAlias = "asyncio.Task[Any]"


class AwaitGraph:
    """The futures that some tasks await at this moment, directly or through other tasks.

    Args:
        known: tasks whose futures are not looked at.
        others: tasks that an `as_completed` may await.

    Attributes:
        awaiter: each future and task that is not done, with what awaits it.
        busy: the futures that stand for something other than tasks, such as a socket or a timer.
        collectors: the futures of `gather` and `wait`, which can hide the exception of a task.
        is_moving: whether a task is about to run.
        is_race: whether something awaits only the first of several tasks.
    """

    def __init__(self, known: Collection[AnyTask] = (), others: Iterable[AnyTask] = ()) -> None:
        self._known = known
        self._others = others
        self.awaiter: dict[AnyFuture, AnyFuture | None] = {}
        self.busy: list[AnyFuture] = []
        self.collectors: list[AnyFuture] = []
        self.is_moving = False
        self.is_race = False

    def add(self, task: AnyTask) -> None:
        """Add a task, and all that it awaits."""
        stack: list[tuple[AnyFuture, AnyFuture | None]] = [(task, None)]
        while stack:
            future, awaiter = stack.pop()
            if not future.done() and future not in self.awaiter:
                self.awaiter[future] = awaiter
                stack += [(each, future) for each in self._awaited_by(future, awaiter)]

    def awaits_only_all(self, tasks: Collection[AnyTask], function: str) -> bool:
        """Whether several tasks run only this function, and no code goes on before all have returned."""
        awaiters = {self.awaiter.get(task) for task in tasks}
        if len(tasks) <= 1 or len(awaiters) > 1 or None in awaiters:
            return False
        is_gather = hasattr(awaiters.pop(), "_children")
        return (is_gather or not self.is_race) and all(
            getattr(task.get_coro(), "__qualname__", None) == function and len(_callbacks(task)) == 1
            for task in tasks
        )

    def _awaited_by(self, future: AnyFuture, awaiter: AnyFuture | None) -> Iterable[AnyFuture]:
        if isinstance(future, asyncio.Task):
            if future in self._known:
                return ()
            waiter = getattr(future, "_fut_waiter", None)
            if waiter is None or waiter.done():
                self.is_moving = True
                return ()
            return (waiter,)
        children: list[AnyFuture] | None = getattr(future, "_children", None)
        if children is not None:
            self.collectors.append(future)
            return children
        for function, variables in _asyncio_frames(awaiter):
            match function, variables:
                case "_wait", {"fs": [*tasks] | set(tasks), "return_when": when}:
                    self.collectors.append(future)
                    self.is_race |= when != asyncio.ALL_COMPLETED
                    return tasks
                case "wait_for", {"fut": asyncio.Future() as task}:  # before Python 3.12
                    return (task,)
                case "__aexit__" | "_aexit", {"self": asyncio.TaskGroup(_tasks=set(tasks))}:
                    return tasks
                case "acquire", {"self": lock} if id(lock) in self._held:
                    return ()  # it goes on when a known task does
                case "_wait_for_one", _ if todo := self._as_completed(variables):
                    self.is_race = True
                    return todo
        self.busy.append(future)
        return ()

    @cached_property
    def _held(self) -> set[int]:
        return {id(held) for task in self._known for each in _coroutines(task) for held in _managers(each)}

    def _as_completed(self, variables: dict[str, Any]) -> Iterable[AnyFuture]:
        """The tasks of an `as_completed`. Before Python 3.13, only their callbacks know them."""
        if "self" in variables:
            return getattr(variables["self"], "_todo", ())
        for task in self._others:
            for callback in filter(inspect.isfunction, _callbacks(task)):
                shared = inspect.getclosurevars(callback).nonlocals
                if "todo" in shared and shared.get("done") is variables.get("done"):
                    return set(shared["todo"])
        return ()


def lineage(task: AnyTask, root: AnyTask | None) -> list[AnyFuture | None]:
    """A task and all that awaits it, up to the root. If the root does not await it, None follows it."""
    graph = AwaitGraph(others=[task])
    if root is not None and task is not root:
        graph.add(root)
    chain: list[AnyFuture | None] = [task]
    while chain[-1] is not None and chain[-1] is not root:
        chain.append(graph.awaiter.get(chain[-1]))
    return chain


def is_awaited(task: AnyTask) -> bool:
    """Whether anything will learn that the task has ended."""
    return bool(_callbacks(task))


async def expired_timeout(root: AnyTask | None) -> int | None:
    """The number of the `asyncio.timeout` or `asyncio.wait_for` that cancels the current task, if any."""
    task, found = asyncio.current_task(), list[bool]()
    if task is not None:  # a task can be inspected only while it is suspended
        task.get_loop().call_soon(lambda: found.extend(each.has_expired for each in _timeouts(task, root)))
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
    return found.index(True) if True in found else None


def expire_timeout(root: AnyTask | None, number: int | None) -> None:
    """Let the timeout with a number from `expired_timeout` cancel the current task at its next `await`."""
    if number is not None and (task := asyncio.current_task()) is not None:
        task.get_loop().call_soon(
            lambda: [each.expire() for each in _timeouts(task, root)[number : number + 1]]
        )


class _Timeout(NamedTuple):
    has_expired: bool
    expire: Callable[[], object]


def _timeouts(task: AnyTask, root: AnyTask | None) -> list[_Timeout]:
    """The timeouts around a suspended task, up to those of the root that awaits it. Outermost first."""
    chain = reversed(lineage(task, root))
    return [timeout for each in chain for frame in _coroutines(each) for timeout in _timeouts_in(frame)]


def _managers(coroutine: CoroutineType[Any, Any, Any]) -> list[object]:
    """What a suspended coroutine holds, including the managers of its open `async with` blocks."""
    # Those are in no variable. Only the garbage collector sees the frame's stack, and their bound methods.
    return [each.__self__ if inspect.ismethod(each) else each for each in gc.get_referents(coroutine)]


def _timeouts_in(coroutine: CoroutineType[Any, Any, Any]) -> Iterator[_Timeout]:
    for scope in dict.fromkeys(each for each in _managers(coroutine) if type(each) is asyncio.Timeout):
        yield _Timeout(scope.expired(), partial(_expire, scope))
    is_wait_for = coroutine.cr_code is asyncio.wait_for.__code__
    if is_wait_for and (waiter := inspect.getcoroutinelocals(coroutine).get("waiter")) is not None:
        has_expired = waiter.done() and not waiter.cancelled()
        yield _Timeout(has_expired, lambda: waiter.done() or waiter.set_result(None))


def _expire(scope: asyncio.Timeout) -> None:
    if scope.when() is not None and not scope.expired():
        scope.reschedule(asyncio.get_running_loop().time())


def _coroutines(task: AnyFuture | None) -> Iterator[CoroutineType[Any, Any, Any]]:
    """The coroutines in which a task is suspended, outermost first."""
    coroutine = task.get_coro() if isinstance(task, asyncio.Task) else None
    while inspect.iscoroutine(coroutine) and coroutine.cr_frame is not None:
        yield coroutine
        coroutine = coroutine.cr_await


def _asyncio_frames(task: AnyFuture | None) -> Iterator[tuple[str, dict[str, Any]]]:
    """The names and variables of asyncio's functions at the end of a task's stack, innermost first."""
    for coroutine in reversed(list(_coroutines(task))):
        frame = coroutine.cr_frame
        if not frame.f_globals.get("__name__", "").startswith("asyncio."):
            return
        yield frame.f_code.co_name, dict(frame.f_locals)


def _callbacks(task: AnyTask) -> list[Callable[..., object]]:
    return [callback for callback, _context in getattr(task, "_callbacks", None) or ()]
