"""The exceptions by which a handler waits without a worker (docs/how-to/steps.md).

They do not derive from `Exception`, so that `except Exception` does not mistake a wait for a failure.
"""

from datetime import datetime, timedelta
from typing import cast

from msgspec import UNSET

from tidelog.handler.failure import DueTime
from tidelog_events.commands import NextCall
from tidelog_events.instants import Instant
from tidelog_events.spellings import in_seconds
from tidelog_events.steps import NamedWait, WaitKind, WaitSpec


class Waiting(BaseException):
    """Ends an attempt because the job waits. `ctx.sleep`, `ctx.wait_for` and `ctx.call` raise it."""

    next_calls: tuple[NextCall, ...] = ()

    def __init__(
        self, wait: WaitSpec, end: DueTime, *, pause_queue: bool = False, pause_key: bool = False
    ) -> None:
        super().__init__()
        self.wait = wait
        self.end = end
        self.pause_queue = pause_queue
        self.pause_key = pause_key

    @classmethod
    def for_all(cls, waits: list[NamedWait], *, all_calls: bool = False) -> Waiting:
        """The job waits until any of these waits ends. `all_calls` is as in `WaitSpec`."""
        first, *others = waits
        spec = WaitSpec(
            kind=first.kind, name=first.name, others=tuple(others) or UNSET, all_calls=all_calls or UNSET
        )
        return cls(spec, DueTime(at=first.until))


class Snooze(Waiting):
    """Raise this in a handler to run it again later, for example to poll.

    A snooze does not use up an attempt, and does not lengthen the delays of retries. This class is not an
    `Exception`, so `except Exception` does not catch it.

    Example:
        ```python
        answers = ["pending", "pending", "ready"]

        @app.job("poll", retry=Retry(max_attempts=1))
        async def poll() -> str:
            if answers.pop(0) == "pending":
                raise Snooze(delay=5)
            return "done"

        with SyncHarness(app) as h:
            assert h.call(poll.job()) == "done"
        ```

    Args:
        delay: seconds, or a timedelta. Not together with `at`.
        at: a time with a time zone. A time in the past means now.
        pause_queue: no worker starts a job of the queue until then, for example after an HTTP 429.
        pause_key: the same for the jobs of the queue that have this job's concurrency key, if it has one.

    Raises:
        ValueError: as for `TryAgain`.
    """

    __module__ = "tidelog"

    def __init__(
        self,
        delay: float | timedelta | None = None,
        *,
        at: datetime | None = None,
        pause_queue: bool = False,
        pause_key: bool = False,
    ) -> None:
        super().__init__(
            WaitSpec(kind=WaitKind.SNOOZE),
            DueTime.of("Snooze", delay, at),
            pause_queue=bool(pause_queue),
            pause_key=bool(pause_key),
        )


def new_wait(method: str, name: str, duration: float | timedelta | datetime, now: Instant) -> NamedWait:
    """A sleep, a wait for a signal, or the timeout of a call. Raises `TypeError` or `ValueError`."""
    if isinstance(duration, datetime) and method == "ctx.sleep":
        end = DueTime.of(method, None, duration)
    else:
        try:  # the time until some date is negative when the handler runs again after it
            seconds = max(in_seconds(cast("float", duration)), 0)
        except TypeError:
            what = "duration" if method == "ctx.sleep" else "timeout"
            raise TypeError(
                f"The {what} of {method} must be seconds or a timedelta, not {duration!r}."
            ) from None
        end = DueTime.of(method, seconds, None)
    kind = WaitKind.SIGNAL if method == "ctx.wait_for" else WaitKind.SLEEP
    return NamedWait(kind=kind, name=name, until=end.from_now(now))


def wait_in(error: BaseException) -> Waiting | None:
    """Return the wait that an exception stands for, or None if the exception is a failure.

    A `TaskGroup` raises a group. If all its members are waits, the first member counts.
    """
    while issubclass(type(error), BaseExceptionGroup):  # `isinstance` would run the handler's code
        waits, others = BaseExceptionGroup.split(error, Waiting)  # type: ignore[call-overload]
        if others is not None:
            return None
        error = waits.exceptions[0]
    is_complete = issubclass(type(error), Waiting) and "end" in vars(error)  # a subclass may skip `__init__`
    return cast("Waiting", error) if is_complete else None
