"""An exception as logs, error reporters and spans get it: without secrets.

Error reporters send the variables of each frame in a traceback. So a log record has empty frames in place of
Tidelog's own. If anything was removed from the exception, all its frames are empty, since the secret is
probably in a variable too.
"""

import logging
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from types import FrameType, FunctionType, TracebackType
from typing import Final

from tidelog.handler.failure import MAX_SCANNED_CHARS, message_of, notes_of, shortened
from tidelog.util.formatting import escape_lines
from tidelog.util.redaction import Redact, WithoutMessages, apply, apply_to_message, is_ours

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


def redact_error(error: BaseException, redact: Redact, *, hides_all: bool = False) -> RedactedError | None:
    """Remove the secrets from an exception. None if that fails. Never raises.

    With `hides_all`, the result is a stand-in without variables even if the messages have no secrets.
    """
    try:
        copies = _StandIns(redact)
        stand_in = copies.of(error)
        parts = [
            apply(redact, part) if part.lstrip(" |").startswith('File "') else part  # it quotes the source
            for part in traceback.format_exception(stand_in)
        ]
        text = escape_lines("".join(parts).rstrip("\n"))
        hides_all = hides_all or copies.differ or isinstance(redact, WithoutMessages)
        for each in copies.made if hides_all else copies.originals:
            BaseException.with_traceback(each, _without_variables(each.__traceback__, hides_all=hides_all))
        return RedactedError(stand_in if hides_all else error, text)
    except BaseException:  # noqa: BLE001  every attribute may be the handler's code
        return None


def attach_error(
    record: logging.LogRecord, error: BaseException, redact: Redact, *, hides_all: bool = False
) -> None:
    """Give a log record an exception without its secrets, or none if they cannot be removed."""
    record.exc_info = record.exc_text = None
    if shown := redact_error(error, redact, hides_all=hides_all):
        record.exc_info = (type(shown.exception), shown.exception, shown.exception.__traceback__)
        record.exc_text = shown.traceback  # formatters use it, instead of reading the source again


def _without_variables(stack: TracebackType | None, *, hides_all: bool) -> TracebackType | None:
    """A copy of a traceback with empty frames in place of Tidelog's own, or in place of all."""
    entries: list[TracebackType] = []
    while stack is not None:
        entries.append(stack)
        stack = stack.tb_next
    copy: TracebackType | None = None
    for entry in reversed(entries):
        frame, line = entry.tb_frame, entry.tb_lineno or 0
        if hides_all or is_ours(frame.f_globals.get("__name__")):
            copy = TracebackType(copy, _empty_frame(frame, line), -1, line)
        else:
            copy = TracebackType(copy, frame, entry.tb_lasti, line)
    return copy


def _empty_frame(frame: FrameType, line: int) -> FrameType:
    """A frame at the same place in the source. It is that of a new generator, which has no caller."""
    real = frame.f_code
    code = _nothing.__code__.replace(
        co_filename=real.co_filename,
        co_name=real.co_name,
        co_qualname=real.co_qualname,
        co_firstlineno=max(line, 1),
    )
    empty: FrameType = FunctionType(code, {"__name__": frame.f_globals.get("__name__")})().gi_frame
    return empty


def _nothing() -> Iterator[None]:
    yield


class _StandIns:
    """Copies an exception with its causes and members. `differ`: whether anything was removed."""

    def __init__(self, redact: Redact) -> None:
        self._redact = redact
        self._seen: set[int] = set()
        self.differ = False
        self.originals: list[BaseException] = []
        self.made: list[BaseException] = []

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
        self.originals.append(error)
        self.made.append(copy)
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
