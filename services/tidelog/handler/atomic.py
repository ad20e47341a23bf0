"""Holds back the progress that a handler makes in Django's `atomic`, until the commit.

A step whose rows were rolled back is not done, and a cursor must not point past rows that do not exist.
"""

from collections.abc import Callable
from typing import Any

from tidelog.util.transactions import TransactionState, follow


class AtCommit:
    """Calls a function once the open transactions of some connections have all been committed."""

    def __init__(self, connections: list[Any], action: Callable[[], None]) -> None:
        self.action: Callable[[], None] | None = action
        self._transactions = [follow(connection) for connection in connections]
        for connection in connections:
            connection.on_commit(self.settle)

    @property
    def is_open(self) -> bool:
        """Whether a transaction has not ended yet."""
        return self.action is not None and any(
            each.state is TransactionState.OPEN for each in self._transactions
        )

    @property
    def is_rolled_back(self) -> bool:
        """Whether the function will never be called."""
        return any(each.state is TransactionState.ROLLED_BACK for each in self._transactions)

    def shares_fate(self, connections: list[Any]) -> bool:
        """Whether a write on these connections would now commit or roll back together with this action."""
        last = [
            (each.run_on_commit[-1][:2], set(each.savepoint_ids))
            for each in connections
            if each.run_on_commit
        ]
        is_last = all(callback == (savepoints, self.settle) for callback, savepoints in last)
        return is_last and len(last) == len(connections) == len(self._transactions)

    def settle(self) -> None:
        """Call the function if all transactions have committed.

        Django runs no commit callbacks within a `TestCase`, so the attempt also calls this method itself.
        """
        if self.action is not None and all(
            each.state is TransactionState.COMMITTED for each in self._transactions
        ):
            action, self.action = self.action, None
            action()
