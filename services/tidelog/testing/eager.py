"""Runs the jobs of the outbox for `SyncHarness(eager=True)`, as soon as their transaction has committed.

Django reports no commit in a `TestCase`, and a connection of SQLAlchemy reports it too early for a handler
to see its rows. So the methods that commit are wrapped while the harness is open.
"""

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any, Final

from tidelog.testing.virtual_time import current_attempt
from tidelog.util.transactions import Transaction, TransactionState

_COMMITS: Final = (
    ("django.db.transaction", "Atomic", "__exit__"),
    ("sqlalchemy.engine", "Transaction", "commit"),
    ("sqlalchemy.orm", "SessionTransaction", "commit"),
)
_postponed: Final[ContextVar[ExitStack | None]] = ContextVar("tidelog_postponed_runs", default=None)


class EagerOutbox:
    """Calls `run_due` after each commit of an enqueue, until it is closed."""

    def __init__(self, run_due: Callable[[], object]) -> None:
        self._run_due = run_due
        self._waiting: set[Transaction] = set()
        self._patches = ExitStack()
        for module, cls, method in _COMMITS:
            if module in sys.modules:
                self._run_after(getattr(sys.modules[module], cls), method)

    def add(self, transaction: Transaction) -> None:
        """A job was enqueued in this transaction, which may have committed already."""
        self._waiting.add(transaction)
        self._run_committed()

    def close(self) -> None:
        """Restore the methods."""
        self._waiting.clear()
        self._patches.close()

    def _run_after(self, cls: type, name: str) -> None:
        commit = getattr(cls, name)

        @wraps(commit)
        def commit_and_run(*args: Any, **kwargs: Any) -> Any:
            result = commit(*args, **kwargs)
            self._run_committed()
            return result

        setattr(cls, name, commit_and_run)
        self._patches.callback(setattr, cls, name, commit)

    def _run_committed(self) -> None:
        if (postponed := _postponed.get()) is not None:
            postponed.callback(self._run_committed)
        elif committed := {each for each in [*self._waiting] if each.state is TransactionState.COMMITTED}:
            self._waiting -= committed
            if current_attempt.get() is None and not _has_running_loop():
                self._run_due()


@contextmanager
def running_afterwards() -> Iterator[None]:
    """The jobs that this block commits to the outbox do not run before its end."""
    with ExitStack() as runs:
        token = _postponed.set(runs)
        try:
            yield
        finally:
            _postponed.reset(token)


def _has_running_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
