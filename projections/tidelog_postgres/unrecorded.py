"""Keeps Sentry from recording Tidelog's own statements and requests.

By default, Sentry makes a span and a breadcrumb of each statement of asyncpg, SQLAlchemy and Django, with its
parameters. Ours hold the values of jobs, and never stop. Before it records anything, an integration asks the
client of the current scope whether it is enabled, and within `unrecorded` the answer is no.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

_REPORT_ERRORS: Final = frozenset({"logging", "unraisablehook", "dedupe"})
"""The integrations that stay enabled."""


@contextmanager
def unrecorded() -> Iterator[None]:
    """Hide what the block does from Sentry, which still gets its log records and exceptions.

    Other tasks and threads are not affected. `UnrecordedConnection` needs no such block, but each of our
    statements on a connection of the application does.
    """
    if (sentry := _running_sentry()) is None:
        yield
        return
    client = _ErrorsOnly(sentry.get_client())
    with sentry.new_scope() as scope:
        scope.client = client
        try:
            yield
        finally:
            client.end()


def _running_sentry() -> Any:
    """The module `sentry_sdk`, if the application has initialized it."""
    sentry = sys.modules.get("sentry_sdk")
    # Another thread may be in the middle of the import.
    is_initialized = getattr(sentry, "is_initialized", None)
    return sentry if is_initialized is not None and is_initialized() else None


class _ErrorsOnly:
    """The application's client of Sentry, with only the integrations that report errors."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._is_active = True

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def get_integration(self, name_or_class: Any) -> Any:
        name = getattr(name_or_class, "identifier", name_or_class)
        return self._client.get_integration(name) if name in _REPORT_ERRORS else None

    def is_active(self) -> bool:
        return self._is_active

    def end(self) -> None:
        """Let Sentry skip this client, since tasks and callbacks from the block have inherited its scope."""
        self._is_active = False
