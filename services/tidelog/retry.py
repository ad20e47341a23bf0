"""`Retry`: the retry policy that handlers, enqueues, schedules and observers take."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum
from itertools import islice
from math import isfinite
from typing import Final, Literal, TypeAlias, cast, get_args
from zlib import crc32

from msgspec import UNSET

from tidelog_events.bounds import MAX_DELAYS
from tidelog_events.instants import MAX_SECONDS, Instant, Micros, from_seconds, later
from tidelog_events.replies import Grant
from tidelog_events.retry import DEFAULT_MAX_ATTEMPTS, RetryPolicy
from tidelog_events.spellings import in_seconds


class _ByPolicy(Enum):
    BY_POLICY = "by the job's retry policy"


BY_POLICY: Final = _ByPolicy.BY_POLICY

NextDue: TypeAlias = Instant | Literal[_ByPolicy.BY_POLICY] | None
"""When a failed job runs again. None for never."""


@dataclass(frozen=True, slots=True)
class Retry:
    """A retry policy, which says how often a job is tried, and how long it waits after each failure.

    Example:
        ```python
        @app.job("fetch", retry=Retry(max_attempts=3, delays=[1, 10]))
        async def fetch() -> None:
            raise ConnectionError("the server is down")

        with SyncHarness(app) as h:
            job = h.wait(h.enqueue(fetch.job()))
            assert (job.state, job.attempt) == ("DeadLettered", 3)
        ```

    Attributes:
        max_attempts: the number of attempts, including the first one, 1 to 1,000.
        delays: seconds to wait after the 1st, 2nd, … failure. The last one repeats. By default 2, 4, 8, … up
            to 300.
        max_expiries: how often the job may lose its worker, 0 to 1,000. These attempts do not count, and the
            job is due again at once. By default each one counts as a failed attempt.
        jitter: 0 to 1. Each delay grows by a random fraction of itself, up to this value. Only allowed in the
            declaration of a handler.
        give_up_on: exceptions after which another attempt is of no use. Only allowed in the declaration of a
            handler.
        retry_on: retry only these exceptions and their subclasses; any other one dead-letters the job. By
            default all are retried. `give_up_on` takes precedence. `TryAgain`, the job's timeout and a lost
            worker are not affected. Only allowed in the declaration of a handler.

    Raises:
        TypeError: `give_up_on` or `retry_on` has something that is not an exception class.
        ValueError: a number is out of range.
    """

    max_attempts: int = DEFAULT_MAX_ATTEMPTS
    delays: Sequence[float | timedelta] | None = None
    max_expiries: int | None = None
    jitter: float = 0.0
    give_up_on: tuple[type[Exception], ...] = ()
    retry_on: type[BaseException] | Collection[type[BaseException]] | None = None

    def __post_init__(self) -> None:
        delays: object = self.delays
        if isinstance(delays, str | int | float | timedelta):
            object.__setattr__(self, "delays", (delays,))
        elif isinstance(delays, Iterator):  # it can be read only once, and may be endless
            object.__setattr__(self, "delays", tuple(islice(delays, MAX_DELAYS + 1)))
        try:
            _ = self.policy  # raises `ValueError` here instead of at the enqueue
            if not 0 <= self.jitter <= 1:
                raise ValueError(f"jitter is {self.jitter}; it must be 0 to 1")
        except TypeError:
            raise TypeError(
                f"{self!r} needs numbers: Retry(max_attempts=3, delays=[1, 10], jitter=0.5)"
            ) from None
        try:
            issubclass(Exception, self.give_up_on)  # what this takes stays as it is, such as nested tuples
        except TypeError:
            object.__setattr__(self, "give_up_on", _exception_classes("give_up_on", self.give_up_on or ()))
        if self.retry_on is not None:
            object.__setattr__(self, "retry_on", _exception_classes("retry_on", self.retry_on))

    @property
    def policy(self) -> RetryPolicy:
        """The policy as commands carry it."""
        delays = None if self.delays is None else [in_seconds(delay) for delay in self.delays]
        for delay in delays or ():
            if not isfinite(delay):
                raise ValueError(f"a delay is {delay}; it must be 0 to {MAX_SECONDS} s")
        return RetryPolicy(
            self.max_attempts,
            None if delays is None else tuple(from_seconds(delay) for delay in delays),
            UNSET if self.max_expiries is None else self.max_expiries,
        )

    def due_after(self, error: BaseException, grant: Grant, now: Instant, step: str = "") -> NextDue:
        """When a job is retried after an exception of its handler. The engine does not apply this."""
        if issubclass(type(error), self.give_up_on):
            return None
        if not self.jitter or grant.retry.is_exhausted(grant.charged):
            return BY_POLICY
        # The jitter depends only on the attempt and its `step`, so that tests are repeatable.
        share = crc32(f"{grant.job_id}:{grant.lease}{step}".encode()) / 2**32
        delay = grant.retry.delay_after(grant.charged)
        return later(now, Micros(round(delay * (1 + self.jitter * share))))


def _exception_classes(name: str, given: object) -> tuple[type[BaseException], ...]:
    classes = tuple(given) if isinstance(given, Collection | Iterator) else get_args(given) or (given,)
    if not all(isinstance(each, type) and issubclass(each, BaseException) for each in classes):
        raise TypeError(f"{name} is {given!r}; pass exception classes: {name}=(ConnectionError, …)")
    return classes


def is_retried(error: BaseException, rules: Retry | None) -> bool:
    """Whether `retry_on` allows another attempt after an exception of this class."""
    classes = None if rules is None else cast("tuple[type, ...] | None", rules.retry_on)
    return classes is None or issubclass(type(error), classes)


def is_last(grant: Grant, now: Instant, due: NextDue = BY_POLICY) -> bool:
    """Whether no attempt follows this one if it fails now, and asks for `due`."""
    asked = UNSET if due is BY_POLICY else due
    return grant.retry.next_attempt(grant.charged, now, grant.deadline or None, asked) is None


def policy_of(retry: object, otherwise: RetryPolicy) -> RetryPolicy:
    """The policy of a `retry=` argument, or `otherwise` if it is None.

    Raises:
        TypeError: it is not a `Retry`.
        ValueError: it has a field that only the declaration of a handler may have.
    """
    if retry is None:
        return otherwise
    checked = check_retry(retry)
    if checked.jitter or checked.give_up_on:
        raise ValueError("jitter and give_up_on belong in the declaration of the handler: @app.job(retry=…)")
    if checked.retry_on is not None:
        raise ValueError("retry_on belongs in the declaration of the handler: @app.job(retry=…)")
    return checked.policy


def check_retry(retry: object) -> Retry:
    """Raise `TypeError` unless it is a `Retry`."""
    if not isinstance(retry, Retry):
        raise TypeError(f"retry is {retry!r}; write Retry(max_attempts=…, delays=[…])")
    return retry
