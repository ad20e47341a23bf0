"""Knows which of the coroutines that a strict context has returned were never awaited."""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any
from weakref import ref


class Unawaited:
    """The coroutines of one attempt that have not started.

    Attributes:
        dropped: describes those that nothing refers to any more, and that can therefore never start.
    """

    def __init__(self) -> None:
        self._unstarted: dict[ref[Coroutine[Any, Any, Any]], str] = {}
        self.dropped: list[str] = []

    def track(self, what: str, begin: Callable[[], Awaitable[Any]]) -> Coroutine[Any, Any, Any]:
        """Return a coroutine that awaits `begin()`. `what` describes it."""

        async def operation() -> Any:
            self._unstarted.pop(key, None)
            return await begin()

        operation.__qualname__ = what  # for Python's own warning
        key = ref(coroutine := operation(), self._drop)
        self._unstarted[key] = what
        return coroutine

    def excuse(self) -> None:
        """Forget those that have not started, because they may belong to a branch that was given up."""
        self._unstarted.clear()

    def close(self) -> list[str]:
        """Close the coroutines that have not started, and describe all that never did."""
        unstarted, self._unstarted = self._unstarted, {}
        for key in unstarted:
            if (coroutine := key()) is not None:
                coroutine.close()
        return [*self.dropped, *unstarted.values()]

    def _drop(self, key: ref[Coroutine[Any, Any, Any]]) -> None:
        if (what := self._unstarted.pop(key, None)) is not None:
            self.dropped.append(what)
