"""Holds back the progress that a handler makes in Django's `atomic`, until the commit.

A step whose rows were rolled back is not done, and a cursor must not point past rows that do not exist.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from tidelog.handler.django_connections import connections_in_atomic
from tidelog.util.transactions import TransactionState, follow

_READ: Final = re.compile(
    r"""[\s(]*+(?:
        (?:SAVEPOINT|RELEASE|ROLLBACK|SET|SHOW)\b
        | SELECT\b(?:[^(]*+\Z | .*?\bFROM\s++(?:\(|[\w."`]++\s*+(?!\()))
    )""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
"""A statement that changes no rows. A `SELECT` of only a function, such as `tidelog.enqueue`, may."""


@contextmanager
def watch_writes() -> Iterator[list[Any]]:
    """Yields a list, which afterwards has the connections in `atomic` whose rollback would undo the block."""
    written: list[Any] = []

    def watch(
        execute: Callable[..., object], sql: object, params: object, many: bool, context: Any
    ) -> object:
        if context["connection"] not in written and not (isinstance(sql, str) and _READ.match(sql)):
            written.append(context["connection"])
        return execute(sql, params, many, context)

    callbacks = {connection: len(connection.run_on_commit) for connection in connections_in_atomic()}
    with ExitStack() as stack:
        for connection in callbacks:
            stack.enter_context(connection.execute_wrapper(watch))
        yield written
    written += [
        each for each, count in callbacks.items() if len(each.run_on_commit) > count and each not in written
    ]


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
        """Whether what happens now on these connections is committed if and only if this is."""
        last = [
            (each.run_on_commit[-1][:2], set(each.savepoint_ids))
            for each in connections
            if each.run_on_commit
        ]
        is_last = all(callback == (savepoints, self.settle) for callback, savepoints in last)
        return is_last and len(last) == len(connections) == len(self._transactions)

    def settle(self) -> None:
        """Call the function if it is due. Within a `TestCase`, Django never calls this."""
        if self.action is not None and all(
            each.state is TransactionState.COMMITTED for each in self._transactions
        ):
            action, self.action = self.action, None
            action()
