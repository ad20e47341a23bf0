"""The exception of a handler as logs, error trackers and spans get it: without secrets."""

from __future__ import annotations

import logging
import traceback
from dataclasses import dataclass
from typing import Final

from tidelog.handler.failure import MAX_SCANNED_CHARS, message_of, notes_of, shortened
from tidelog.util.formatting import escape_lines
from tidelog.util.redaction import Redact, apply, apply_to_message

_MAX_EXCEPTIONS: Final = 100
"""The most exceptions that are copied from a chain and its groups."""


@dataclass(frozen=True, slots=True)
class RedactedError:
    """An exception without secrets.

    Attributes:
        exception: the original one if its messages have no secrets. Otherwise a stand-in with the same class
            name, stack and causes, since the original may compute its message from any attribute.
        traceback: as Python prints it. Further lines of a message are indented, so none can fake a record.
    """

    exception: BaseException
    traceback: str


def redact_error(error: BaseException, redact: Redact) -> RedactedError | None:
    """Remove the secrets from an exception. None if that fails. Never raises."""
    try:
        copies = _StandIns(redact)
        stand_in = copies.of(error)
        parts = [
            apply(redact, part) if part.lstrip(" |").startswith('File "') else part  # it quotes the source
            for part in traceback.format_exception(stand_in)
        ]
        text = escape_lines("".join(parts).rstrip("\n"))
        return RedactedError(stand_in if copies.differ else error, text)
    except BaseException:  # noqa: BLE001  every attribute may be the handler's code
        return None


def attach_error(record: logging.LogRecord, error: BaseException, redact: Redact) -> None:
    """Give a log record an exception without its secrets, or none if they cannot be removed."""
    record.exc_info = record.exc_text = None
    if shown := redact_error(error, redact):
        record.exc_info = (type(shown.exception), shown.exception, shown.exception.__traceback__)
        record.exc_text = shown.traceback  # formatters use it, instead of reading the source again


class _StandIns:
    """Copies an exception with its causes and members. `differ`: whether anything was removed."""

    def __init__(self, redact: Redact) -> None:
        self._redact = redact
        self._seen: set[int] = set()
        self.differ = False

    def of(self, error: BaseException) -> BaseException:
        self._seen.add(id(error))
        message = self._text(message_of(error))
        attributes = {
            "__module__": type(error).__module__,
            "__qualname__": type(error).__qualname__,
            "__str__": lambda _: message,
        }
        group = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        members = [self.of(member) for member in group if self._takes(member)]
        base, arguments = (ExceptionGroup, (message, members)) if members else (Exception, (message,))
        copy: BaseException = type(type(error).__name__, (base,), attributes)(*arguments)
        for note in notes_of(error):
            copy.add_note(f"  {self._text(note)}")
        self.differ |= len(getattr(error, "__notes__", ())) != len(notes_of(error))
        if error.__cause__ is not None:
            copy.__cause__ = self.of(error.__cause__) if self._takes(error.__cause__) else None
        elif error.__context__ is not None and not error.__suppress_context__:
            copy.__context__ = self.of(error.__context__) if self._takes(error.__context__) else None
        return copy.with_traceback(error.__traceback__)

    def _takes(self, error: BaseException) -> bool:
        if len(self._seen) >= _MAX_EXCEPTIONS:
            self.differ = True
            return False
        return id(error) not in self._seen

    def _text(self, text: str) -> str:
        clean = apply_to_message(self._redact, text)
        self.differ |= clean != text or len(text) >= MAX_SCANNED_CHARS
        return shortened(clean).replace("\n", "\n  ")
