"""The harness of a Django project."""

from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime
from inspect import iscoroutinefunction, isroutine
from typing import Any

from asgiref.sync import sync_to_async

from tidelog.client.blocking import Blocking
from tidelog.django.completion import complete
from tidelog.django.project import project_app
from tidelog.testing import SyncHarness


class _Awaited:
    """Makes the methods of a `Blocking` awaitable. They run in the thread that owns the test's connection."""

    def __init__(self, blocking: Blocking) -> None:
        self._blocking = blocking

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._blocking, name)
        if iscoroutinefunction(getattr(value, "__wrapped__", None)):
            return sync_to_async(lambda *args, **options: value(*args, **options))
        if isroutine(value):
            return lambda *args, **options: _awaited(value(*args, **options))
        return _awaited(value)

    async def __aenter__(self) -> Any:
        return _awaited(await sync_to_async(self._blocking.__enter__)())

    async def __aexit__(self, *raised: object) -> bool:
        return await sync_to_async(self._blocking.__exit__)(*raised)

    async def __aiter__(self) -> AsyncIterator[Any]:
        for item in await sync_to_async(lambda: list(self._blocking))():
            yield item


class _AwaitedIterator(_Awaited):
    """Fetches one item at a time, so that a test can act on the job that it follows."""

    def __aiter__(self) -> AsyncIterator[Any]:
        return self

    async def __anext__(self) -> Any:
        end = object()
        if (item := await sync_to_async(lambda: next(iter(self._blocking), end))()) is end:
            raise StopAsyncIteration
        return item

    async def aclose(self) -> None:
        await sync_to_async(self._blocking.close)()


def _awaited(value: object) -> Any:
    if not isinstance(value, Blocking):
        return value
    return _AwaitedIterator(value) if isinstance(value, Iterator) else _Awaited(value)


class DjangoHarness(SyncHarness):
    """A `SyncHarness` that an async test can open with `async with`."""

    async def __aenter__(self) -> Any:
        return _Awaited(await sync_to_async(self.open)())

    async def __aexit__(self, *_: object) -> None:
        await sync_to_async(self.close)()


def harness(**options: Any) -> DjangoHarness:
    """A `SyncHarness` with the project's jobs and tasks. Open it with `with`, or `self.enterContext`.

    In an async test, open it with `async with`, and await what you would await of a `Harness`.

    It takes the options of `Harness`. Virtual time starts at the real time, since `run_after` is usually
    computed from `timezone.now()`.
    """
    app = project_app()
    complete(app)
    return DjangoHarness(app, **{"start": datetime.now(UTC), **options})
