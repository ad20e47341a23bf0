"""Calls async methods without `await`, for `SyncClient` and `SyncHarness`."""

import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from datetime import timedelta
from functools import wraps
from typing import Any, TypeAlias

from tidelog.client.building.enqueue_hooks import MethodT, hooks_in_this_thread
from tidelog.client.errors import DEFAULT_TIMEOUT

Wait: TypeAlias = Callable[[Awaitable[Any], float], Any]
"""Waits for an awaitable that has this timeout, and returns its result."""


class Blocking:
    """Stands for an object with async methods, and has the same methods without `await`.

    It also replaces `async with` by `with`, and `async for` by `for`. `timeout` comes from the call that
    returned the object, and is the default for its methods.
    """

    def __init__(self, target: Any, wait: Wait, timeout: float = DEFAULT_TIMEOUT) -> None:
        self._target = target
        self._wait = wait
        self._timeout = timeout

    def __getattr__(self, name: str) -> Any:
        return _blocking(getattr(self._target, name), self._wait, self._timeout)

    def __enter__(self) -> Any:
        return _blocking(self._target.__aenter__(), self._wait, self._timeout)

    def __exit__(self, *raised: object) -> bool:
        return bool(self._wait(self._target.__aexit__(*raised), self._timeout))

    def __iter__(self) -> Iterator[Any]:
        items = _BlockingIterator(source := aiter(self._target), self._wait, self._timeout)
        for item in items:
            try:
                yield item
            except BaseException:  # the caller has left the loop
                if inspect.isasyncgen(source):
                    items.close()
                raise


class _BlockingIterator(Blocking):
    """An async iterator without `await`. Django's harness needs a `Blocking` to make it async again."""

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        end = object()
        if (item := self._wait(anext(self._target, end), self._timeout)) is end:
            raise StopIteration
        return item

    def close(self) -> None:
        self._wait(self._target.aclose(), self._timeout)


def _blocking(value: object, wait: Wait, timeout: float) -> Any:
    """The value in a form that needs no `await`: the result of a coroutine, or an object in a `Blocking`."""
    if inspect.isawaitable(value):
        return _blocking(wait(value, timeout), wait, timeout)
    if inspect.isroutine(value):
        return wraps(value)(
            lambda *args, **options: call_and_wait(value, args, options, wait, timeout_of(options, timeout))
        )
    if inspect.isasyncgen(value):
        return _BlockingIterator(value, wait, timeout)
    return Blocking(value, wait, timeout) if _is_async(type(value)) else value


def call_and_wait(
    method: Callable[..., object], args: Iterable[Any], options: Mapping[str, Any], wait: Wait, timeout: float
) -> Any:
    """Call a method, and wait for its result.

    Iterators are read here, in the caller's thread. Django's querysets do not work on an event loop.
    """
    args = [list(value) if isinstance(value, Iterator) else value for value in args]
    options = {name: list(value) if isinstance(value, Iterator) else value for name, value in options.items()}
    with hooks_in_this_thread(method):
        result: Any = method(*args, **options)
        is_output = getattr(method, "returns_output", None) is True
        return wait(result, timeout) if is_output else _blocking(result, wait, timeout)


def returns_output(method: MethodT) -> MethodT:
    """Mark an async method that returns a value of the application, which keeps its own async methods."""
    vars(method)["returns_output"] = True
    return method


def timeout_of(options: Mapping[str, Any], default: float) -> float:
    """The timeout of a call in seconds. An invalid one is left for the method to refuse."""
    timeout = options.get("timeout")
    if isinstance(timeout, timedelta):
        timeout = timeout.total_seconds()
    return timeout if isinstance(timeout, int | float) and timeout >= 0 else default


def _is_async(cls: type) -> bool:
    names = [name for name in dir(cls) if not name.startswith("_")]
    has_async_methods = any(inspect.iscoroutinefunction(getattr(cls, name, None)) for name in names)
    return has_async_methods or hasattr(cls, "__aenter__") or hasattr(cls, "__aiter__")
