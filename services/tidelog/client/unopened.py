"""Tells a user who takes `app.client()` for the client how to open it."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

OpenT = TypeVar("OpenT", bound=Callable[..., object])


def explains_misuse(open_client: OpenT) -> OpenT:
    """Wrap the context manager that a function returns, so that a missing attribute names the remedy."""
    return cast("OpenT", wraps(open_client)(lambda self: _UnopenedClient(open_client(self))))


class _UnopenedClient:
    def __init__(self, manager: Any) -> None:
        self._manager = manager

    async def __aenter__(self) -> Any:
        return await self._manager.__aenter__()

    async def __aexit__(self, *raised: object) -> Any:
        return await self._manager.__aexit__(*raised)

    def __call__(self, function: object) -> Any:  # contextlib's context managers are decorators too
        return self._manager(function)

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"app.client() has no attribute {name!r}, because the client is not open yet. Write "
            "`async with app.client() as client`, or use app.sync_client() in code without an event loop."
        )
