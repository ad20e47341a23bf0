"""Follows a transaction of Django or SQLAlchemy to its end, with its savepoints, and without any SQL.

Neither library is imported before one of its connections is given.
"""

from enum import Enum, auto
from typing import Any, Protocol


class TransactionState(Enum):
    """What became of the work that was done when `follow` was called."""

    OPEN = auto()
    COMMITTED = auto()
    ROLLED_BACK = auto()


class Transaction(Protocol):
    """What `follow` returns."""

    @property
    def state(self) -> TransactionState:
        """The state now. Any thread may read it."""
        ...


def follow(connection: Any) -> Transaction:
    """Follow the current transaction of a connection or session.

    Drivers such as psycopg do not report the end of a transaction, so their transactions count as committed.
    """
    if hasattr(connection, "atomic_blocks"):
        return _DjangoTransaction(connection)
    if not any(cls.__module__.startswith("sqlalchemy.") for cls in type(connection).__mro__):
        return _Committed()
    if hasattr(connection, "session_factory"):  # a scoped session
        connection = connection()
    connection = getattr(connection, "sync_session", getattr(connection, "sync_connection", connection))
    return _SqlAlchemyTransaction(connection)


def atomic_blocks(connection: Any) -> list[Any]:
    """The open `atomic` blocks of a Django connection, without those in which `TestCase` runs a test."""
    return [block for block in connection.atomic_blocks if not getattr(block, "_from_testcase", False)]


class _Committed:
    state = TransactionState.COMMITTED


class _DjangoTransaction:
    """Detects a rollback, even to a savepoint, because Django then drops the callbacks of `on_commit`.

    A `TestCase` never commits. There, the end of the application's outermost block counts as the commit.
    """

    def __init__(self, connection: Any) -> None:
        from django.db import connections

        # `django.db.connection` stands for another connection in each thread.
        self._connection = connections[connection.alias]
        self._blocks = atomic_blocks(self._connection)
        self._is_committed = not self._blocks
        if self._blocks:
            self._connection.on_commit(self._on_commit)
            # Keep the order within a `TestCase`, which identifies callbacks by their position.
            if self._blocks[0] is self._connection.atomic_blocks[0]:
                # Move our callback to the front, since Django skips all callbacks after one that raises.
                self._connection.run_on_commit.insert(0, self._connection.run_on_commit.pop())

    @property
    def state(self) -> TransactionState:
        callbacks = [] if self._is_committed else [each for _, each, _ in self._connection.run_on_commit]
        if self._is_committed:
            return TransactionState.COMMITTED
        if self._on_commit not in callbacks or self._connection.needs_rollback:
            return TransactionState.ROLLED_BACK
        is_open = self._blocks[0] in self._connection.atomic_blocks
        return TransactionState.OPEN if is_open else TransactionState.COMMITTED

    def _on_commit(self) -> None:
        self._is_committed = True


class _SqlAlchemyTransaction:
    """The transaction of a `Session` or a `Connection`. Savepoints that begin later do not affect it."""

    def __init__(self, source: Any) -> None:
        from sqlalchemy import event
        from sqlalchemy.orm import Session

        self.state = TransactionState.OPEN
        self._later_savepoints = 0
        self._committed: Any = None
        if not source.in_transaction():
            source.begin()  # as the statement would have
        listeners: dict[str, Any]
        if isinstance(source, Session):
            self._owner: Any = source.get_nested_transaction() or source.get_transaction()
            listeners = {
                "after_commit": self._session_committed,
                "after_transaction_end": self._session_ended,
            }
        else:
            listeners = {
                "commit": lambda *_: self._end(TransactionState.COMMITTED),
                "rollback": lambda *_: self._end(TransactionState.ROLLED_BACK),
                "savepoint": lambda *_: self._count_savepoints(1),
                "release_savepoint": lambda *_: self._count_savepoints(-1),
                "rollback_savepoint": self._savepoint_rolled_back,
            }
        for name, listener in listeners.items():
            event.listen(source, name, listener)

    def _end(self, state: TransactionState) -> None:
        if self.state is TransactionState.OPEN:
            self.state = state

    def _count_savepoints(self, change: int) -> None:
        self._later_savepoints = max(0, self._later_savepoints + change)

    def _savepoint_rolled_back(self, *_: object) -> None:
        if not self._later_savepoints:
            self._end(TransactionState.ROLLED_BACK)
        self._count_savepoints(-1)

    def _session_committed(self, session: Any) -> None:
        self._committed = session.get_nested_transaction() or session.get_transaction()

    def _session_ended(self, _session: object, transaction: Any) -> None:
        if transaction is not self._owner:
            return
        if transaction is not self._committed:
            self._end(TransactionState.ROLLED_BACK)
        elif transaction.parent is None:
            self._end(TransactionState.COMMITTED)
        else:
            self._owner = transaction.parent
