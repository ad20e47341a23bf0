"""Finds what a task awaits, through `gather`, `wait`, `wait_for`, `as_completed` and task groups.

asyncio has no public way to ask, so this reads private names, and no other module of handlers does. Whatever
it does not recognize counts as *busy*, like a socket. Teach it no further construct.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import compress, islice
from operator import methodcaller
from types import CoroutineType, MethodType
from typing import Any, Final, NamedTuple, TypeAlias

AnyFuture: TypeAlias = "asyncio.Future[Any]"
AnyTask: TypeAlias = "asyncio.Task[Any]"
Lineage: TypeAlias = "list[AnyFuture | None]"
"""A task and all that awaits it, up to the root. If the root does not await it, None comes last."""
_IS_DONE: Final = methodcaller("done")


class AwaitGraph:
    """The futures that a handler's tasks await. An update looks only at those that have moved.

    Args:
        root: the handler's task.
        inside: the tasks that are in a step or a wait. What they await is not looked at.
        on_done: is called when a future is done that is no task.

    Attributes:
        awaiters: each future that was seen, with all that has awaited it.
        busy: the futures that stand for something other than tasks, such as a socket, with their tasks.
        collectors: the futures of `gather`, `wait` and `as_completed`, and whether each is a race.
        has_moved: set by an update that has found a change.
    """

    def __init__(self, root: AnyTask, inside: Collection[AnyTask], on_done: Callable[..., None]) -> None:
        self._root, self._inside, self._on_done = root, inside, on_done
        self.awaiters: dict[AnyFuture, dict[AnyFuture, None]] = {}
        self._waiters: dict[AnyFuture, AnyFuture] = {}
        """Each task that is suspended, with the future that wakes it. Other futures stand for themselves."""
        self._moving: dict[AnyFuture, None] = {root: None}
        self._added: dict[AnyFuture, None] = {root: None}
        self._held: set[int] | None = None
        self.busy: dict[AnyFuture, AnyFuture] = {}
        self.collectors: dict[AnyFuture, bool] = {}
        self.has_moved = False

    def add(self, task: AnyTask) -> None:
        """Follow a task that leaves a step or a wait."""
        self._moving[task] = self._added[task] = None

    def update(self, *, is_full: bool = False) -> None:
        """Look at what has moved. A full update also finds which tasks have joined or left a waiting one."""
        moved = list(compress(self._waiters, map(_IS_DONE, self._waiters.values())))
        self.has_moved |= bool(moved or self._moving)
        for future in list(self._waiters) if is_full else moved:
            del self._waiters[future]
            self.busy.pop(future, None)
            self.collectors.pop(future, None)
        stack = list(self._added) if is_full else [*moved, *self._moving]
        self._held, self._moving = None, {}
        while stack:
            future = stack.pop()
            if future.done() or future in self._inside or future in self._waiters:
                continue
            for child in self._awaited_by(future):
                if child not in self.awaiters and not isinstance(child, asyncio.Task):
                    child.add_done_callback(self._on_done)
                self.awaiters.setdefault(child, {})[future] = None
                stack.append(child)

    def awaiter(self, future: AnyFuture) -> AnyFuture | None:
        """What awaits a future now."""
        return next((each for each in reversed(self.awaiters.get(future, ())) if not each.done()), None)

    def lineage(self, future: AnyFuture) -> Lineage:
        """Return a future and the chain of its awaiters, as of the last update."""
        chain: Lineage = [future]
        while chain[-1] is not None and chain[-1] is not self._root:
            chain.append(None if (awaiter := self.awaiter(chain[-1])) in chain else awaiter)
        return chain

    def is_left_behind(self, task: AnyTask) -> bool:
        """Whether the handler has awaited a task and has stopped, as after a race."""
        *_, top, end = None, *self.lineage(task)
        return end is None and top in self.awaiters

    def awaits_only_all(self, tasks: Collection[AnyTask], function: str) -> bool:
        """Whether several tasks run only this function, and no code goes on before all have returned."""
        awaiters = set(map(self.awaiter, tasks))
        if len(tasks) <= 1 or len(awaiters) > 1 or None in awaiters:
            return False
        return (hasattr(awaiters.pop(), "_children") or not any(self.collectors.values())) and all(
            getattr(task.get_coro(), "__qualname__", None) == function and len(callbacks(task)) == 1
            for task in tasks
        )

    def _awaited_by(self, future: AnyFuture) -> Iterable[AnyFuture]:
        if isinstance(future, asyncio.Task):
            if (waiter := getattr(future, "_fut_waiter", None)) is None or waiter.done():
                self._moving[future] = None
                return ()
            self._waiters[future] = waiter
            return (waiter,)
        self._waiters[future], task = future, self.awaiter(future)
        children: list[AnyFuture] | None = getattr(future, "_children", None)
        if children is not None:
            self.collectors[future] = False
            return children
        for function, variables in _asyncio_frames(task):
            match function, variables:
                case "_wait", {"fs": [*tasks] | set(tasks), "return_when": when}:
                    self.collectors[future] = when != asyncio.ALL_COMPLETED
                    return tasks
                case "wait_for", {"fut": asyncio.Future() as child}:  # before Python 3.12
                    return (child,)
                case "__aexit__" | "_aexit", {"self": asyncio.TaskGroup(_tasks=set(tasks))}:
                    return tasks
                case "acquire", {"self": lock} if self._is_held(lock):
                    return ()  # it goes on when a step or a wait does
                case "_wait_for_one", _ if todo := self._as_completed(variables):
                    self.collectors[future] = True
                    return todo
        self.busy[future] = task or future
        return ()

    def _is_held(self, lock: object) -> bool:
        if self._held is None:
            frames = (each for task in list(self._inside) for each in _coroutines(task))
            self._held = {id(manager) for each in frames for manager in _managers(each)}
        return id(lock) in self._held

    def _as_completed(self, variables: dict[str, Any]) -> Iterable[AnyFuture]:
        """The tasks of an `as_completed`. Before Python 3.13, only their callbacks know them."""
        if "self" in variables:
            return getattr(variables["self"], "_todo", ())
        for task in (*self._inside, *self._waiters, *self._moving):
            for callback in filter(inspect.isfunction, callbacks(task)):
                shared = inspect.getclosurevars(callback).nonlocals
                if "todo" in shared and shared.get("done") is variables.get("done"):
                    return set(shared["todo"])
        return ()


class OpenTimeout(NamedTuple):
    """An `asyncio.timeout` or `asyncio.wait_for`, with the seconds that it has left."""

    left: float
    has_expired: bool
    expire: Callable[[], object]


def timeouts(lineage: Lineage) -> Iterator[OpenTimeout]:
    """The timeouts in the coroutines of suspended tasks, outermost first. Those in generators are missing."""
    now = asyncio.get_running_loop().time()
    for coroutine in (each for task in reversed(lineage) for each in _coroutines(task)):
        for scope in dict.fromkeys(each for each in _managers(coroutine) if type(each) is asyncio.Timeout):
            left = float("inf") if (when := scope.when()) is None else when - now
            yield OpenTimeout(left, scope.expired(), partial(scope.reschedule, now))
        if coroutine.cr_code is asyncio.wait_for.__code__:
            match inspect.getcoroutinelocals(coroutine):
                case {"waiter": waiter, "timeout_handle": timer}:  # before Python 3.12
                    has_expired = waiter.done() and not waiter.cancelled()
                    yield OpenTimeout(timer.when() - now, has_expired, partial(_resolve, waiter))


def is_timer(task: AnyFuture) -> bool:
    """Whether a task runs nothing but `asyncio.sleep`."""
    return any(each.cr_code is asyncio.sleep.__code__ for each in islice(_coroutines(task), 1))


def sleep_seconds(task: AnyFuture) -> float:
    """The delay of the `asyncio.sleep` in which a task is suspended, or 0."""
    return next((each["delay"] for function, each in _asyncio_frames(task) if function == "sleep"), 0)


def is_in_generator(task: AnyFuture) -> bool:
    """Whether an async generator hides what a task awaits."""
    kinds = (type(each.cr_await).__name__ for each in _coroutines(task))
    return any(kind.startswith(("async_generator", "anext")) for kind in kinds)


def _resolve(waiter: AnyFuture) -> None:
    if not waiter.done():
        waiter.set_result(None)


def _managers(coroutine: CoroutineType[Any, Any, Any]) -> list[object]:
    """What a suspended coroutine holds, including the managers of its open `async with` blocks."""
    # Those are in no variable. Only the garbage collector sees the frame's stack, and their bound methods.
    return [each.__self__ if type(each) is MethodType else each for each in gc.get_referents(coroutine)]


def _coroutines(task: AnyFuture | None) -> Iterator[CoroutineType[Any, Any, Any]]:
    """The coroutines in which a task is suspended, outermost first."""
    coroutine = task.get_coro() if isinstance(task, asyncio.Task) else None
    while isinstance(coroutine, CoroutineType) and coroutine.cr_frame is not None:
        yield coroutine
        coroutine = coroutine.cr_await


def _asyncio_frames(task: AnyFuture | None) -> Iterator[tuple[str, dict[str, Any]]]:
    """The names and variables of asyncio's functions at the end of a task's stack, innermost first."""
    for coroutine in reversed(list(_coroutines(task))):
        frame = coroutine.cr_frame
        if not frame.f_globals.get("__name__", "").startswith("asyncio."):
            return
        yield frame.f_code.co_name, dict(frame.f_locals)


def callbacks(task: AnyFuture) -> list[Callable[..., object]]:
    """Return the callbacks that will run when a task ends."""
    return [callback for callback, _context in getattr(task, "_callbacks", None) or ()]
