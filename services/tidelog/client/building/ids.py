"""New ids, and the time from which delays count. `tidelog.testing` replaces both."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, Protocol

from tidelog.util.clock import Clock, wall_clock
from tidelog_events.identity import random_key
from tidelog_events.instants import Instant

_RANDOM_BYTES: Final = 7


class IdSource(Protocol):
    """Provides the time and new ids."""

    def now(self) -> Instant: ...

    def new_id(self) -> str: ...


class _SystemSource:
    def now(self) -> Instant:
        return wall_clock()

    def new_id(self) -> str:
        return random_key(wall_clock(), os.urandom(_RANDOM_BYTES))


_sources: list[IdSource] = [_SystemSource()]
handler_clock: Final[ContextVar[Clock | None]] = ContextVar("tidelog_handler_clock", default=None)


def now() -> Instant:
    """The current time. Within a handler, it is that of the job's engine."""
    clock = handler_clock.get()
    return _sources[-1].now() if clock is None else clock()


def new_id() -> str:
    """A UUIDv7 in hex."""
    return _sources[-1].new_id()


def push_source(source: IdSource) -> None:
    """Use this source in the whole process until `remove_source`."""
    _sources.append(source)


def remove_source(source: IdSource) -> None:
    """Stop using a source. The newest of the others is used again."""
    if source in _sources:
        _sources.remove(source)


@contextmanager
def ids_from(source: IdSource) -> Iterator[None]:
    """Use this source in the whole process within the block."""
    push_source(source)
    try:
        yield
    finally:
        remove_source(source)
