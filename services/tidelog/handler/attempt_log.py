"""The last log lines of an attempt, which are stored if it fails.

They travel at the end of `failure_detail`. So engines of every release accept them, and whatever hides a
traceback hides them too.

Records are taken where `logging` creates them, not by a handler on the root logger: applications replace
those handlers, some loggers do not propagate, and `basicConfig` does nothing once there is a handler.
"""

import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from typing import Any, Final, TypeAlias

from tidelog.handler.failure import keep_head_and_tail, scanned
from tidelog.util.formatting import at, indent_lines
from tidelog.util.redaction import Redact, RedactionFailed, apply
from tidelog_events.bounds import MAX_TEXT_BYTES
from tidelog_events.instants import Instant

MAX_LOG_BYTES: Final = 4_096
_MAX_RECORD_BYTES: Final = 2_048
_MAX_RECORDS: Final = 128
"""No more fit into `MAX_LOG_BYTES`, since each has at least a time and a level."""
_HEADING: Final = "\n\nLog of the attempt:\n"

_threshold: Final = logging.getLogger("tidelog.attempt_log")
"""Records below the level of this logger are not kept."""
_current: Final[ContextVar[AttemptLog | None]] = ContextVar("tidelog_attempt_log", default=None)

_Line: TypeAlias = tuple[Instant, str, str, str]
"""Time, level, logger and text."""


class AttemptLog:
    """Remembers what one attempt logs. Nothing is redacted or joined unless the attempt fails."""

    __slots__ = ("_clock", "_is_closed", "_lines", "_newest", "_redact")

    def __init__(self, redact: Redact, clock: Callable[[], Instant]) -> None:
        self._redact = redact
        self._clock = clock
        self._is_closed = False
        self._lines: deque[_Line] | None = None
        self._newest: tuple[Instant, logging.LogRecord] | None = None

    def capture(self) -> None:
        """Keep the records of this `contextvars` context, and of tasks and threads that inherit it."""
        _watch_records()
        _current.set(self)

    def close(self) -> None:
        """Keep no further records."""
        self._is_closed = True

    def add(self, record: logging.LogRecord) -> None:
        """Keep a new record, and only the text of the one before it, whose arguments may be large.

        By now a formatter has usually built that text, so it is not built twice.
        """
        if self._is_closed:
            return
        previous, self._newest = self._newest, (self._clock(), record)
        if previous is not None:
            if self._lines is None:
                self._lines = deque(maxlen=_MAX_RECORDS)
            self._lines.append(_line(*previous))

    def appended_to(self, traceback: str, max_bytes: int = MAX_TEXT_BYTES) -> str:
        """A `failure_detail` with the traceback, truncated if necessary, and then the lines. Never raises."""
        lines = [] if self._newest is None else [*(self._lines or ()), _line(*self._newest)]
        kept: list[str] = []
        room = MAX_LOG_BYTES
        with suppress(RedactionFailed):
            for time, level, name, text in reversed(lines):
                line = indent_lines(f"{at(time)} {level} {name}: {apply(self._redact, text)}")
                line = keep_head_and_tail(line, _MAX_RECORD_BYTES)
                room -= len(line.encode()) + 1
                if room < 0:
                    break
                kept.append(line)
        log = _HEADING + "\n".join(reversed(kept)) if kept else ""
        return keep_head_and_tail(traceback, max_bytes - len(log.encode())) + log


def split_detail(failure_detail: str) -> tuple[str, str]:
    """The traceback in a `failure_detail`, and its log lines, which may be empty."""
    traceback, heading, log = failure_detail.rpartition(_HEADING)
    return (traceback, log) if heading else (failure_detail, "")


def _line(time: Instant, record: logging.LogRecord) -> _Line:
    try:
        text = record.message if hasattr(record, "message") else record.getMessage()
        text = scanned(f"{text}\n{record.exc_text}" if record.exc_text else text)
    except Exception:  # noqa: BLE001  the arguments are the application's objects
        text = "(its message cannot be formatted)"
    return time, record.levelname, record.name, text


@cache
def _watch_records() -> None:
    create = logging.getLogRecordFactory()

    def create_and_keep(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = create(*args, **kwargs)
        log = _current.get()
        # `makeLogRecord` creates copies without a name. The worker's own lines repeat the error.
        if log and record.name not in (None, "tidelog.worker") and record.levelno >= _threshold.level:
            log.add(record)
        return record

    logging.setLogRecordFactory(create_and_keep)
