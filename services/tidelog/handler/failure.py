"""Failed attempts: the exceptions that control retries, and the stored description of an exception.

Handlers can raise anything: an exception whose `__str__` raises, a chain of thousands of causes, text that
UTF-8 cannot encode. Describing it must not fail, so every part has a limit. Secrets are removed before
any text is truncated, which could separate them from the name that marks them.
"""

import math
import re
import traceback
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from operator import attrgetter
from types import FrameType, TracebackType
from typing import Final, NamedTuple

from tidelog.retry import BY_POLICY, NextDue, Retry, is_retried
from tidelog.util.redaction import DEFAULT_REDACTOR, Redact, RedactionFailed, apply, apply_to_message
from tidelog_events.bounds import MAX_TEXT_BYTES, cut_text
from tidelog_events.instants import (
    MAX_SECONDS,
    Instant,
    Micros,
    NotAnInstant,
    from_datetime,
    from_seconds,
    later,
)
from tidelog_events.replies import Grant
from tidelog_events.spellings import in_seconds


@dataclass(frozen=True, slots=True)
class DueTime:
    """When a handler wants to run again: at a time, or after a delay."""

    at: Instant | None = None
    delay: Micros = Micros(0)

    @classmethod
    def of(cls, what: str, delay: float | timedelta | None, at: datetime | None) -> DueTime:
        """Check the arguments of `what`. Raises `ValueError`."""
        if (delay is None) is (at is None):
            raise ValueError(f"{what} needs either delay or at")
        if at is not None:
            try:
                return cls(at=from_datetime(at))
            except NotAnInstant as error:
                raise ValueError(f"at={at!r} is not valid: {error}") from None
        seconds = float(in_seconds(delay or 0))
        if not (math.isfinite(seconds) and 0 <= seconds <= MAX_SECONDS):
            raise ValueError(f"delay={delay!r} must be 0 to {MAX_SECONDS:,} seconds")
        return cls(delay=from_seconds(seconds))

    def from_now(self, now: Instant) -> Instant:
        """The time, if the attempt ends now."""
        return later(now, self.delay) if self.at is None else self.at


class GiveUp(Exception):
    """Raise this in a handler to dead-letter the job without further attempts.

    A subclass has the same effect, and so does a `GiveUp` inside an exception group.

    Example:
        ```python
        @app.job("charge")
        async def charge() -> None:
            raise GiveUp("the card was stolen")

        with SyncHarness(app) as h:
            job = h.wait(h.enqueue(charge.job()))
            assert (job.state, job.attempt) == ("DeadLettered", 1)
        ```
    """

    __module__ = "tidelog"  # shown in stored errors


class CancelJob(GiveUp):
    """Raise this in a handler to cancel its job. The undos of `StrictContext.on_cancel` run first.

    The class and the message become the job's terminal cause.
    """

    __module__ = "tidelog"


class TryAgain(Exception):
    """Raise this in a handler to run the job again at a certain time.

    The `max_attempts` of the retry policy does not apply. Check `ctx.is_last_attempt` to stop at some point.

    Example:
        ```python
        @app.job("fetch")
        async def fetch(ctx: JobContext) -> str:
            if ctx.attempt == 1:
                raise TryAgain("rate limit exceeded", delay=60)
            return "fetched"

        with SyncHarness(app) as h:
            start = h.now
            h.call(fetch.job(), timeout=120)
            assert (h.now - start).seconds == 60
        ```

    Args:
        message: stored as the job's error.
        delay: seconds, or a timedelta. Not together with `at`.
        at: a time with a time zone. A time in the past means now.

    Raises:
        ValueError: neither or both of `delay` and `at`, a delay below 0 or above 1,000,000,000 s, or a time
            without a zone.
    """

    __module__ = "tidelog"

    def __init__(
        self, message: str = "", *, delay: float | timedelta | None = None, at: datetime | None = None
    ) -> None:
        super().__init__(message)
        due_time = DueTime.of("TryAgain", delay, at)
        # Plain numbers, so that they are recorded with the failure of a step.
        self._at, self._delay = None if due_time.at is None else int(due_time.at), int(due_time.delay)

    def due(self, now: Instant) -> Instant:
        """When the next attempt is due."""
        return later(now, Micros(self._delay)) if self._at is None else Instant(self._at)


class Verdict(NamedTuple):
    """When a job runs again after an exception. `reason` is the exception or group member that decided it."""

    due: NextDue
    reason: BaseException


def verdict_on(error: BaseException, grant: Grant, now: Instant, rules: Retry | None) -> Verdict:
    """What an exception asks for. Never raises, whatever a subclass does.

    In a group, giving up comes first, and then the latest `TryAgain`. But if another member has failed in an
    ordinary way, the job gets no attempt beyond its retry policy.
    """
    verdicts, seen, errors = list[Verdict](), set[int](), [(error, False)]
    for each, is_in_retried_group in errors:
        due = next_due(each, now, () if rules is None else rules.give_up_on)
        may_be_wait = each is not error and not issubclass(type(each), Exception)
        may_retry = is_in_retried_group or is_retried(each, rules)
        is_ordinary = due is BY_POLICY and not issubclass(type(each), BaseExceptionGroup)
        if due is None or (is_ordinary and not may_retry and not may_be_wait):
            return Verdict(None, each)
        if due is not BY_POLICY or not issubclass(type(each), BaseExceptionGroup):
            verdicts.append(Verdict(due, each))
        elif id(each) not in seen:
            seen.add(id(each))
            errors += [(member, may_retry) for member in vars(BaseExceptionGroup)["exceptions"].__get__(each)]
    asking = [each for each in verdicts if each.due is not BY_POLICY]
    if not asking or (len(asking) < len(verdicts) and grant.retry.is_exhausted(grant.charged)):
        return Verdict(BY_POLICY, error)
    return max(asking, key=attrgetter("due"))


def next_due(error: BaseException, now: Instant, give_up_on: tuple[type[Exception], ...] = ()) -> NextDue:
    """When a job runs again after this exception, by its own class. Never raises."""
    if issubclass(type(error), GiveUp):
        return None
    if issubclass(type(error), TryAgain):
        with suppress(BaseException):  # every attribute may be the handler's code
            return TryAgain.due(error, now)  # type: ignore[arg-type]  # the exception may lie about its class
    return None if issubclass(type(error), give_up_on) else BY_POLICY


MAX_ERROR_BYTES: Final = 1_024
_MAX_LINKS = 12
"""How many exceptions of a chain are shown: the first and the last ones."""
_MAX_WALK = 10_000
_MAX_FRAMES = 40
_MAX_MEMBERS = 10
_MAX_GROUP_DEPTH = 3
_MAX_MESSAGE_CHARS = 4_000
MAX_SCANNED_CHARS: Final = 100_000
"""If a message is longer, only its beginning and its end are read."""
_CAUSE = "The exception above was directly caused by:"
_CONTEXT = "The exception above was raised while this one was handled:"
_PYTHONS_LINKS: Final = {
    _CAUSE: "The above exception was the direct cause of the following exception:",
    _CONTEXT: "During handling of the above exception, another exception occurred:",
}


@dataclass(frozen=True, slots=True)
class FailureText:
    """The stored text of a failed attempt.

    Attributes:
        error: type and message, at most 1,024 bytes.
        detail: type, message and stack, with causes, at most 8,192 bytes.
    """

    error: str
    detail: str


def failure_text(error: BaseException, redact: Redact = DEFAULT_REDACTOR) -> FailureText:
    """Describe an exception without its secrets: only by its class if `redact` fails. Never raises."""
    headline = _type_name(error)
    try:
        headline = _headline(error, redact)
        detail = "\n".join(_chain_lines(error, redact))
    except RedactionFailed:
        headline = detail = _type_name(error)
    except BaseException as broken:  # noqa: BLE001  every attribute may be the handler's code
        detail = f"{headline}\n(its details cannot be read: {_type_name(broken)})"
    return FailureText(
        error=cut_text(_storable(headline), MAX_ERROR_BYTES), detail=keep_head_and_tail(_storable(detail))
    )


def in_pythons_order(detail: str) -> str:
    """A `FailureText.detail` as Python prints a traceback: causes first, and each message below its stack."""
    parts = re.split(f"\n\n({'|'.join(map(re.escape, _PYTHONS_LINKS))})\n\n", detail)
    for index, part in enumerate(parts):
        if index % 2:
            parts[index] = f"\n{_PYTHONS_LINKS[part]}\n\n"
            continue
        message, first, stack = part.partition('\n  File "')
        heading = f"Traceback (most recent call last):{first}{stack}\n" if first else ""
        parts[index] = f"{heading}{message}\n"
    return "".join(reversed(parts))


def keep_head_and_tail(text: str, max_bytes: int = MAX_TEXT_BYTES) -> str:
    """Truncate a string in the middle, between characters."""
    encoded = text.encode()
    if len(encoded) <= max_bytes:
        return text
    mark = f"\n… {len(encoded) - max_bytes} bytes or more omitted …\n"
    room = max_bytes - len(mark.encode())
    head = encoded[: room // 2].decode(errors="ignore")
    tail = encoded[-(room - room // 2) :].decode(errors="ignore")
    return f"{head}{mark}{tail}"


def _storable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def _type_name(error: BaseException) -> str:
    cls = type(error)
    try:
        module, name = str(cls.__module__), str(cls.__qualname__)
    except BaseException:  # noqa: BLE001  a metaclass is the handler's code
        return "an exception of unknown type"
    return name if module == "builtins" else f"{module}.{name}"


def message_of(error: BaseException) -> str:
    """The message of an exception, not redacted yet. Never raises."""
    try:
        return scanned(str.__str__(str(error)))  # a plain string, whatever subclass `__str__` returns
    except BaseException:  # noqa: BLE001  __str__ is the handler's code
        return "(its message cannot be read: __str__ raised)"


def scanned(text: str) -> str:
    """The part of a string that is searched for secrets. The rest is dropped."""
    half = MAX_SCANNED_CHARS // 2
    return text if len(text) <= MAX_SCANNED_CHARS else f"{text[:half]}\n…\n{text[-half:]}"


def shortened(text: str) -> str:
    """A redacted message, truncated in the middle if it is long."""
    return text if len(text) <= _MAX_MESSAGE_CHARS else keep_head_and_tail(text)


def _headline(error: BaseException, redact: Redact) -> str:
    # Without the class: `InvalidToken: …` looks like the value of a token.
    message = shortened(apply_to_message(redact, message_of(error)))
    return f"{_type_name(error)}: {message}" if message else _type_name(error)


def _chain_lines(error: BaseException, redact: Redact) -> list[str]:
    """The exception first, then its causes. Long chains are shortened in the middle."""
    links = _links(error)
    lines: list[str] = []
    hidden = len(links) - _MAX_LINKS
    for number, (why, link) in enumerate(links):
        if hidden > 0 and _MAX_LINKS // 2 <= number < _MAX_LINKS // 2 + hidden:
            if number == _MAX_LINKS // 2:
                lines += ["", f"… {hidden} more exceptions …"]
            continue
        if why:
            lines += ["", why, ""]
        lines += _exception_lines(link, redact, depth=0)
    return lines


def _links(error: BaseException) -> list[tuple[str, BaseException]]:
    links: list[tuple[str, BaseException]] = []
    seen: set[int] = set()
    why, link = "", error
    while len(links) < _MAX_WALK and id(link) not in seen:
        seen.add(id(link))
        links.append((why, link))
        if link.__cause__ is not None:
            why, link = _CAUSE, link.__cause__
        elif link.__context__ is not None and not link.__suppress_context__:
            why, link = _CONTEXT, link.__context__
        else:
            break
    return links


def _exception_lines(error: BaseException, redact: Redact, depth: int) -> list[str]:
    lines = [_headline(error, redact)]
    lines += [f"  note: {shortened(apply_to_message(redact, note))}" for note in notes_of(error)]
    if stack := _stack_lines(error.__traceback__):
        lines += apply(redact, "\n".join(stack)).split("\n")  # it quotes the source
    if isinstance(error, BaseExceptionGroup):
        members = error.exceptions
        for number, member in enumerate(members[:_MAX_MEMBERS], 1):
            lines.append(f"  [{number} of {len(members)}]")
            if depth < _MAX_GROUP_DEPTH:
                lines += [f"    {line}" for line in _exception_lines(member, redact, depth + 1)]
            else:
                lines.append(f"    {_headline(member, redact)}")
        if len(members) > _MAX_MEMBERS:
            lines.append(f"  … {len(members) - _MAX_MEMBERS} more …")
    return lines


def notes_of(error: BaseException) -> list[str]:
    """The first notes of an exception, not redacted yet."""
    notes = getattr(error, "__notes__", None)
    first = notes[:_MAX_MEMBERS] if isinstance(notes, list) else []
    return [scanned(note) for note in first if isinstance(note, str)]


def _stack_lines(trace: TracebackType | None) -> list[str]:
    """The frames, outermost first. Deep stacks are shortened in the middle."""
    frames = list(traceback.walk_tb(trace))
    hidden = len(frames) - _MAX_FRAMES
    if hidden <= 0:
        return _frame_lines(frames)
    half = _MAX_FRAMES // 2
    return [*_frame_lines(frames[:half]), f"  … {hidden} more frames …", *_frame_lines(frames[-half:])]


def _frame_lines(frames: list[tuple[FrameType, int]]) -> list[str]:
    summary = traceback.StackSummary.extract(iter(frames))
    return [
        line.rstrip("\n") for frame in summary for line in summary.format_frame_summary(frame).splitlines()
    ]
