"""Declaring jobs (contract section 8). `declare` returns the decorator of `App.job`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import update_wrapper
from math import isfinite
from typing import Any, Concatenate, Final, Generic, ParamSpec, Protocol, TypeAlias, TypeVar, overload
from zlib import crc32

from msgspec import UNSET

from tidelog.handler.context import JobContext
from tidelog.handler.failure import BY_POLICY, NextDue
from tidelog.handler.signature import DefinitionError, HandlerSignature
from tidelog_events.bounds import MAX_WIRE_NAME_CHARS
from tidelog_events.identity import DEFAULT_QUEUE, InvalidName, QueueName, queue_name
from tidelog_events.instants import MAX_SECONDS, Instant, Micros, from_seconds, later
from tidelog_events.replies import Grant
from tidelog_events.retry import DEFAULT_MAX_ATTEMPTS, RetryPolicy
from tidelog_events.spellings import in_seconds
from tidelog_events.workflow_record import JOIN_WIRE_NAME

CallP = ParamSpec("CallP")
P = ParamSpec("P")
R = TypeVar("R")
StateT = TypeVar("StateT")
R_co = TypeVar("R_co", covariant=True)


@dataclass(frozen=True, slots=True)
class Retry:
    """A retry policy.

    Attributes:
        max_attempts: including the first one, 1 to 1,000.
        delays: seconds to wait after the 1st, 2nd, … failure. The last one repeats. By default 2, 4, 8, … up
            to 300.
        max_expiries: how often the job may lose its worker, 0 to 1,000. These attempts do not count, and the
            job is due again at once. By default each one counts as a failed attempt.
        jitter: makes each delay longer by a random share of it, up to this one. Only in the declaration of a
            handler.
        give_up_on: exceptions after which another attempt is of no use. Only in the declaration of a handler.

    Raises:
        ValueError: a number is out of range.
    """

    max_attempts: int = DEFAULT_MAX_ATTEMPTS
    delays: Sequence[float | timedelta] | None = None
    max_expiries: int | None = None
    jitter: float = 0.0
    give_up_on: tuple[type[Exception], ...] = ()

    def __post_init__(self) -> None:
        _ = self.policy  # raises `ValueError` here instead of at the enqueue
        if not 0 <= self.jitter <= 1:
            raise ValueError(f"jitter is {self.jitter}; it must be 0 to 1")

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

    def due_after(self, error: BaseException, grant: Grant, now: Instant) -> NextDue:
        """When a job is retried after an exception of its handler. The engine does not apply this."""
        if issubclass(type(error), self.give_up_on):
            return None
        if not self.jitter or grant.retry.is_exhausted(grant.charged):
            return BY_POLICY
        # The same for the same attempt, so that tests can be repeated.
        share = crc32(f"{grant.job_id}:{grant.lease}".encode()) / 2**32
        delay = grant.retry.delay_after(grant.charged)
        return later(now, Micros(round(delay * (1 + self.jitter * share))))


def policy_of(retry: object, otherwise: RetryPolicy) -> RetryPolicy:
    """The policy of a `retry=` argument, or `otherwise` if it is None.

    Raises:
        TypeError: it is not a `Retry`.
        ValueError: it has a field that only the declaration of a handler may have.
    """
    if retry is None:
        return otherwise
    checked = _checked(retry)
    if checked.jitter or checked.give_up_on:
        raise ValueError("jitter and give_up_on belong in the declaration of the handler: @app.job(retry=…)")
    return checked.policy


def _checked(retry: object) -> Retry:
    if not isinstance(retry, Retry):
        raise TypeError(f"retry is {retry!r}; write Retry(max_attempts=…, delays=[…])")
    return retry


@dataclass(frozen=True, slots=True)
class JobRequest:
    """A job with its arguments, as `handler.job(...)` returns it. Pass it to `Client.enqueue`.

    Attributes:
        payload: the arguments as a JSON object.
    """

    wire_name: str
    payload: bytes
    queue: QueueName
    retry: RetryPolicy


class JobDefinition(Generic[CallP, P, R_co]):
    """A declared job. Calling it calls the handler function.

    Attributes:
        wire_name: the job type in the log.
        queue: the default queue.
        retry: the default retry policy.
        rules: the declared `Retry`, with what the worker applies.
        timeout: seconds for one attempt. None for no limit.
        function: the handler function.
        signature: converts arguments and result to JSON.
    """

    def __init__(
        self,
        function: Callable[CallP, Any],
        *,
        wire_name: str,
        queue: QueueName = DEFAULT_QUEUE,
        retry: Retry | None = None,
        timeout: float | None = None,
    ) -> None:
        self.wire_name = wire_name
        self.queue = queue
        self.rules = retry or Retry()
        self.retry = self.rules.policy
        self.timeout = timeout
        self.function = function
        self.signature = HandlerSignature(function, f"job {wire_name!r}")
        update_wrapper(self, function, updated=())  # the function's attributes must not overwrite ours

    def __call__(self, *args: CallP.args, **kwargs: CallP.kwargs) -> R_co:
        """Call the handler function directly."""
        result: R_co = self.function(*args, **kwargs)
        return result

    def job(self, *args: P.args, **kwargs: P.kwargs) -> JobRequest:
        """A job to enqueue. Takes the arguments of the handler, without its `JobContext`.

        Raises:
            TypeError: an argument is missing or unknown.
            InvalidArguments: an argument does not match its type hint, is a secret, or would not reach the
                handler equal.
        """
        payload = self.signature.encode_arguments(args, kwargs)
        return JobRequest(self.wire_name, bytes(payload), self.queue, self.retry)

    def __repr__(self) -> str:
        return f"<job {self.wire_name!r} on {self.queue}>"


AnyJobDefinition: TypeAlias = JobDefinition[Any, Any, object]
"""A definition with any signature."""


class JobDecorator(Protocol):
    """Turns a handler into a `JobDefinition`, and keeps the types of its parameters and result."""

    @overload
    def __call__(
        self, function: Callable[Concatenate[JobContext[StateT], P], R], /
    ) -> JobDefinition[Concatenate[JobContext[StateT], P], P, R]: ...

    @overload
    def __call__(self, function: Callable[P, R], /) -> JobDefinition[P, P, R]: ...


def declare(
    wire_name: str,
    *,
    queue: str = DEFAULT_QUEUE,
    retry: Retry | None = None,
    timeout: float | None = None,
    register: Callable[[AnyJobDefinition], None],
) -> JobDecorator:
    """The decorator of `App.job`, which documents the arguments.

    `register` is called with the definition, and raises `DefinitionError` if the wire name is taken.
    """
    what = f"job {wire_name!r}"
    if not isinstance(wire_name, str):
        raise DefinitionError(
            f'{wire_name!r} is not a wire name. Pass one to the decorator: @app.job("send-invoice").'
        )
    if not wire_name or len(wire_name) > MAX_WIRE_NAME_CHARS:
        raise DefinitionError(
            f"A wire name has 1 to {MAX_WIRE_NAME_CHARS} characters; that of {what} has {len(wire_name)}."
        )
    try:
        checked_queue = queue_name(queue)
    except InvalidName as error:
        raise DefinitionError(f"The queue of {what}: {error}") from None
    if timeout is not None and not 0 < timeout <= MAX_SECONDS:
        raise DefinitionError(f"The timeout of {what} is {timeout} s; it must be more than 0 s, or None.")
    try:
        rules = None if retry is None else _checked(retry)
    except TypeError as error:
        raise DefinitionError(f"The retry policy of {what}: {error}.") from None

    def decorate(function: Callable[..., Any], /) -> JobDefinition[Any, Any, Any]:
        if isinstance(function, JobDefinition):
            raise DefinitionError(f"{what} must decorate a function, and {function!r} is a job already.")
        definition: JobDefinition[Any, Any, Any] = JobDefinition(
            function, wire_name=wire_name, queue=checked_queue, retry=rules, timeout=timeout
        )
        register(definition)
        return definition

    return decorate


async def _join() -> None:
    """Wait for parents, and do nothing."""


JOIN: Final[JobDefinition[[], [], None]] = JobDefinition(_join, wire_name=JOIN_WIRE_NAME)
"""A job that a workflow adds if a step has more parents than a job may have. Every worker can run it."""
