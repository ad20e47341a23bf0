"""Keeps the variables of Tidelog's frames out of Sentry, and with encryption those of handlers too.

`handler/tracebacks.py` cleans the exceptions that Tidelog logs, for every error reporter. That is not enough
for Sentry. It adds the live stack to a log record without an exception, and applications give it exceptions
themselves, for example in a middleware. Only `before_send` sees such an event when it is complete.
"""

import sys
import traceback
from collections.abc import Callable, Iterator
from contextvars import copy_context
from dataclasses import dataclass, field
from itertools import dropwhile
from typing import Any, Final, TypeAlias

from tidelog.client.read_scope import read_scope
from tidelog.util.redaction import DEFAULT_REDACTOR, Redact, is_ours, redacted

_Object: TypeAlias = dict[str, Any]

_CALLERS_OF_DRIVERS: Final = (
    "tidelog.django.task_table.",
    "tidelog.log.",
    "tidelog.outbox.",
    "tidelog.values.stores.",
    "tidelog_postgres.",
    "tidelog_projections.",
)
"""These packages and modules call no handler, so the frames below theirs belong to drivers."""


@dataclass(slots=True)
class _Needs:
    """What the applications and clients of this process need. Sentry has one client for all of them."""

    redactors: list[Redact] = field(default_factory=list)
    is_encrypted: bool = False
    is_guarded: bool = False


_needs: Final = _Needs()


def guard_sentry(*, redact: Redact | None = None, is_encrypted: bool = False) -> None:
    """Clean Sentry's events from now on. If the process has not imported Sentry yet, a later call does that.

    Args:
        redact: an application's function that removes secrets.
        is_encrypted: whether the caller encrypts values.
    """
    if redact is not None and redact not in _needs.redactors:
        _needs.redactors.append(redact)
    if is_encrypted:
        _needs.is_encrypted = True
    if _needs.is_guarded:
        return
    # Another thread may be in the middle of the import.
    if add_processor := getattr(sys.modules.get("sentry_sdk.scope"), "add_global_event_processor", None):
        add_processor(_wrap_before_send)
        _needs.is_guarded = True


def _wrap_before_send(event: _Object, _hint: object) -> _Object:
    """Sentry calls this early for each event, so it reaches the client of any `sentry_sdk.init`."""
    options = sys.modules["sentry_sdk"].get_client().options
    if not isinstance(options.get("before_send"), _BeforeSend):
        options["before_send"] = _BeforeSend(options.get("before_send"))
    return event


@dataclass(frozen=True, slots=True)
class _BeforeSend:
    """Cleans an event, and then passes it to the application's own `before_send`."""

    theirs: Callable[[_Object, object], _Object | None] | None

    def __call__(self, event: _Object, hint: object) -> _Object | None:
        _remove_variables(event)
        if is_ours(event.get("logger")):
            _redact_texts(event)
        return event if self.theirs is None else self.theirs(event, hint)


def _remove_variables(event: _Object) -> None:
    frames = [*_frames(event, "exception"), *_frames(event, "threads")]
    hidden = [frame for frame in frames if is_ours(frame.get("module"))]
    if _needs.is_encrypted and (hidden or _is_called_by_tidelog()):
        hidden = frames
    elif is_ours(event.get("logger")):
        hidden += _frames(event, "threads")  # the libraries between our frames hold our objects
    for frame in [*hidden, *_frames_of_drivers(event)]:
        frame.pop("vars", None)


def _frames_of_drivers(event: _Object) -> Iterator[_Object]:
    """The frames of the libraries that send our statements and records, whose variables are these."""
    for part in [*_parts(event, "exception"), *_parts(event, "threads")]:
        yield from dropwhile(lambda frame: not _calls_driver(frame.get("module")), _stack(part))


def _calls_driver(module: str | None) -> bool:
    return f"{module}.".startswith(_CALLERS_OF_DRIVERS)


def _is_called_by_tidelog() -> bool:
    """Whether a handler has caused the event, a task that it started, or other code that Tidelog calls."""
    modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None))
    return read_scope in copy_context() or any(is_ours(name) and name != __name__ for name in modules)


def _redact_texts(event: _Object) -> None:
    """Remove from an event of Tidelog's own loggers what their tracebacks would not show."""
    for frame in _frames(event, "exception"):
        if line := frame.get("context_line"):
            frame["context_line"] = _redact(line)
        for name in frame.keys() & {"pre_context", "post_context"}:
            frame[name] = [_redact(line) for line in frame[name]]
    for exception in _parts(event, "exception"):
        may_quote_values = _needs.is_encrypted and not is_ours(exception.get("module"))
        exception["value"] = "" if may_quote_values else _redact(exception.get("value") or "")
    if _needs.is_encrypted:
        event.get("request", {}).pop("data", None)  # the application's request may have a job's payload


def _redact(text: str) -> str:
    for redact in _needs.redactors or [DEFAULT_REDACTOR]:
        text = redacted(redact, text, "")
    return text


def _parts(event: _Object, kind: str) -> list[_Object]:
    """The exceptions or the threads of an event."""
    return list((event.get(kind) or {}).get("values") or ())


def _frames(event: _Object, kind: str) -> Iterator[_Object]:
    for part in _parts(event, kind):
        yield from _stack(part)


def _stack(part: _Object) -> list[_Object]:
    """The frames of an exception or a thread, from the outermost to the innermost."""
    return list((part.get("stacktrace") or {}).get("frames") or ())
