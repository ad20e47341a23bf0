"""What an attempt has emitted and withdrawn, until its worker writes it (docs/how-to/progress.md)."""

import threading
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_projections.tables.job_values import MAX_EMITTED_BYTES, ROW_BYTES, PartKind

if TYPE_CHECKING:
    from tidelog.values.typed.hints import ValueType

MAX_VALUE_BYTES: Final = 65_536


class Emission(NamedTuple):
    """The content of a future row. `text` has values as JSON, with commas between them."""

    kind: PartKind
    step: str | None
    text: bytearray


@dataclass(slots=True, eq=False)
class _Try:
    emitter: Emitter
    step: str | None
    has_emitted: bool = False
    has_used_cursor: bool = False
    has_finished: bool = False


_current: Final[ContextVar[_Try | None]] = ContextVar("tidelog_emitting", default=None)


class Emitter:
    """Collects the values of an attempt from any thread. A handler without steps is the step None.

    Args:
        announce: tells the worker that there is something to `take`.
        flush: returns when all values so far are written, or when they cannot be written in time.
        warn: logs why values are dropped.
        has_cursor: whether the job has a saved cursor, which the next attempt may continue from.
    """

    def __init__(
        self,
        value_type: ValueType,
        announce: Callable[[], object],
        flush: Callable[[], Awaitable[None]],
        warn: Callable[[str], None],
        *,
        has_cursor: bool,
    ) -> None:
        self._type, self._announce, self.flush, self._warn = value_type, announce, flush, warn
        self._lock = threading.RLock()
        self._running: dict[str | None, _Try] = {}
        self._untaken: list[Emission] = []
        self._last_untaken: dict[str | None, Emission] = {}
        self._bytes = 0
        self._has_dropped = self._has_withdrawn = False
        self._has_cursor = has_cursor

    def begin(self, step: str | None) -> None:
        """Begin a try in the caller's context, which its tasks and most of its threads inherit."""
        with self._lock:
            self.withdraw(step)
            self._running[step] = begun = _Try(self, step)
        _current.set(begun)

    def emit(self, value: object) -> None:
        """Add a value to the caller's try, unless that has ended. Raises `TypeError`."""
        try:
            text = self._type.encode_equal(value)
        except ValueError as error:
            raise TypeError(f"The value of ctx.emit {error}") from None
        with self._lock:
            if (own := self._try_of_caller()) is None:
                return
            if len(text) > MAX_VALUE_BYTES:
                self.drop(f"one has {len(text):,} bytes of JSON; at most {MAX_VALUE_BYTES:,} are allowed")
                return
            if self._bytes > MAX_EMITTED_BYTES:  # the rows so far will tell followers
                return
            own.has_emitted, last = True, self._last_untaken.get(own.step)
            self._bytes += len(text) + 1
            if last and last.kind is PartKind.VALUES and len(last.text) < MAX_VALUE_BYTES // 4:
                last.text.extend(b"," + text)
            else:
                self._add(PartKind.VALUES, own.step, text)

    def _try_of_caller(self) -> _Try | None:
        """A thread without the context of a try belongs to the running one, if no other could own it."""
        if (own := _current.get()) is not None and own.emitter is self:
            if own.has_finished and self._running:
                self.drop(f"they come from a task or thread of the step {own.step!r}, which has finished")
            return own if self._running.get(own.step) is own else None
        if (own := self._only_try()) is None and self._running:
            self.drop(
                "they come from a thread that could belong to several tries. Start the thread with "
                "asyncio.to_thread, or within contextvars.copy_context().run"
            )
        return own

    def note_cursor(self, *, is_saved: bool) -> None:
        """The caller reads or replaces the cursor. A try resumes if its first use finds a saved one."""
        with self._lock:
            self._has_cursor = True
            own = _current.get() or self._only_try()
            if own and self._running.get(own.step) is own and not own.has_used_cursor:
                own.has_used_cursor = True
                if is_saved:
                    self._add(PartKind.RESUME, own.step)

    def _only_try(self) -> _Try | None:
        is_certain = len(self._running) == 1 and not self._has_withdrawn
        return next(iter(self._running.values())) if is_certain else None

    def finish(self, step: str | None) -> None:
        """The function of a step has returned."""
        with self._lock:
            if (ended := self._running.pop(step, None)) is not None:
                ended.has_finished = True
            self._add(PartKind.FINISH, step)

    def withdraw(self, step: str | None, *, even_finished: bool = False) -> None:
        """End the running try of a step, and take back its values."""
        with self._lock:
            ended = self._running.pop(step, None)
            self._has_withdrawn |= ended is not None
            if even_finished or (ended is not None and ended.has_emitted):
                self._add(PartKind.WITHDRAW, step)

    def close(self, *, keeps_values: bool) -> None:
        """End the tries that have not finished."""
        with self._lock:
            for step in () if keeps_values else list(self._running):
                self.withdraw(step)
            self._running.clear()

    def end(self) -> None:
        """Tell the next attempt that no row is missing, in case it continues at a cursor."""
        with self._lock:
            if self._has_cursor:
                self._add(PartKind.END, None)

    @property
    def is_empty(self) -> bool:
        """Whether `take` would return nothing."""
        return not self._untaken

    def take(self) -> list[Emission]:
        """Return what is new. Only the emissions of one step keep their order."""
        with self._lock:
            taken, self._untaken, self._last_untaken = self._untaken, [], {}
        return taken

    def drop(self, reason: str) -> None:
        """Tell followers that values are missing, and log why."""
        with self._lock:
            if not self._has_dropped:
                self._has_dropped = True
                self._add(PartKind.DROP, None)
                self._warn(reason)

    def _add(self, kind: PartKind, step: str | None, text: bytes = b"") -> None:
        self._bytes += ROW_BYTES
        self._last_untaken[step] = emission = Emission(kind, step, bytearray(text))
        self._untaken.append(emission)
        if len(self._untaken) == 1:
            self._announce()
