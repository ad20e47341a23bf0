"""Finds out whether a block of code may have written through a connection of Django, without any SQL.

Only what is known to be a read counts as one. So `COPY`, `callproc` and the driver's own objects are writes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any, Final, Self

_NOT_CODE: Final = re.compile(
    r"""(?P<string>(?<!q)'(?:[^'\\]|\\[^'])*')
    | (?P<name>"(?:[^"\\]|\\[^"])*" | `[^`]*+`)
    | (?P<comment>--++(?!\S)[^\r\n]*+(?=\r?\n|\Z) | /\*(?!M?!)(?:(?!/\*|\*/).)*\*/)
    | (?:['"`$\#\[] | -- | /\*).*""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
"""Matches quoted text and comments that end at the same place in every dialect.

The last branch takes the rest of a statement in which the dialects differ, as after a backslash before a
quote, a dollar quote or a nested comment. That rest counts as code, so it cannot hide a write.
No group is possessive, because Python 3.11.2 matches such groups wrongly.
"""
_STAND_INS: Final[dict[str | None, str]] = {"string": "''", "name": '"name"', "comment": " "}
_READ: Final = re.compile(
    r"""(?!.*(?:;\s*+\S | \bINTO\s | \w"?\."?\w++"?\s*+\())[\s(]*+(?:
        (?:SAVEPOINT|RELEASE|ROLLBACK|SET|SHOW)\b
        | SELECT\b(?:[^(]*+\Z | .*?\bFROM\s++(?:\(|[\w."`]++\s*+(?!\()))
    )""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
"""Matches a single statement that changes no rows.

A `SELECT` does not match if it only calls a function, or calls a schema-qualified function. Such a function
may write.
"""
_READING: Final = frozenset(
    {
        "execute",
        "executemany",
        "fetchone",
        "fetchmany",
        "fetchall",
        "close",
        "closed",
        "arraysize",
        "mogrify",
        "description",
        "rowcount",
    }
)
"""The attributes of a cursor that write nothing, or whose statement `_Watch.classify` sees."""


@contextmanager
def watch_writes(connections: list[Any]) -> Iterator[list[Any]]:
    """Watch the connections during the block, and yield a list.

    After the block, the list contains the connections through which the block may have written.
    """
    watches, written = [_Watch(each) for each in connections], list[Any]()
    with ExitStack() as stack:
        for connection, watch in zip(connections, watches, strict=True):
            stack.enter_context(connection.execute_wrapper(watch.classify))
            cls: type = type(connection)
            stack.callback(setattr, connection, "__class__", cls)
            connection.tidelog_watch, connection.__class__ = watch, _watched(cls)
        yield written
    written += [each.connection for each in watches if each.has_written]


def _is_read(sql: str) -> bool:
    code = _NOT_CODE.sub(lambda found: _STAND_INS.get(found.lastgroup, found[0]), sql)
    return _READ.match(code) is not None


class _Watch:
    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self._callbacks = len(connection.run_on_commit)
        self._is_used = self._is_in_django = False

    @property
    def has_written(self) -> bool:
        return self._is_used or len(self.connection.run_on_commit) > self._callbacks

    def classify(self, execute: Callable[..., object], sql: object, *arguments: object) -> object:
        self._is_used |= not (isinstance(sql, str) and _is_read(sql))
        return execute(sql, *arguments)

    def note_use(self) -> None:
        self._is_used |= not self._is_in_django

    def call_django(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a method that needs the driver's connection, but writes nothing that `classify` misses."""
        was_in_django, self._is_in_django = self._is_in_django, True
        try:
            return method(*args, **kwargs)
        finally:
            self._is_in_django = was_in_django


class _WatchedCursor:
    def __init__(self, cursor: Any, watch: _Watch) -> None:
        vars(self).update(_cursor=cursor, _watch=watch)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._cursor, name)
        if name not in _READING:
            self._watch.note_use()
        return partial(self._watch.call_django, found) if name.startswith("execute") else found

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # for `isinstance`
        return type(self._cursor)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._cursor, name, value)

    def __iter__(self) -> Iterator[Any]:
        yield from self._cursor

    def __enter__(self) -> Self:
        self._cursor.__enter__()
        return self

    def __exit__(self, *error: object) -> Any:
        return self._cursor.__exit__(*error)


class _WatchedConnection:
    """A mixin that is added to the class of a connection while the connection is watched.

    A copy of the connection gets a throwaway watch, which nobody reads.
    """

    @property
    def _watch(self) -> _Watch:
        watch: _Watch = vars(self).get("tidelog_watch") or _Watch(self)
        return watch

    @property
    def connection(self) -> object:
        self._watch.note_use()
        return vars(self)["connection"]

    @connection.setter
    def connection(self, value: object) -> None:
        vars(self)["connection"] = value

    def ensure_connection(self) -> None:
        self._call("ensure_connection")

    def is_usable(self) -> object:
        return self._call("is_usable")

    @property
    def pg_version(self) -> object:
        return self._watch.call_django(getattr, super(), "pg_version")

    def __getattribute__(self, name: str) -> Any:
        """Watch the cursors that `cursor` and `chunked_cursor` return.

        Overriding these methods would not work, because Django's test cases set them on the instance.
        """
        found = super().__getattribute__(name)
        if name not in ("cursor", "chunked_cursor"):
            return found
        watch = self._watch
        return lambda *args, **kwargs: _WatchedCursor(watch.call_django(found, *args, **kwargs), watch)

    def _call(self, method: str) -> Any:
        return self._watch.call_django(getattr(super(), method))


@cache
def _watched(cls: type) -> type:
    return type(cls.__name__, (_WatchedConnection, cls), {})
