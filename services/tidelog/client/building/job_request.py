"""`JobRequest`: what a handler's declaration passes to a client."""

import reprlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, ClassVar, Generic, TypeAlias, TypeVar

from tidelog.client.building.enqueue_hooks import EnqueueHook
from tidelog.client.invalid import InvalidCommand
from tidelog.encryption import Encryption
from tidelog.util.arrays import numpy_advice
from tidelog_events.identity import DEFAULT_QUEUE, QueueName
from tidelog_events.jsontext import Json, JsonBytes, NotStorable, from_python
from tidelog_events.retry import DEFAULT_RETRY, RetryPolicy

if TYPE_CHECKING:
    from tidelog.settings import Settings

R_co = TypeVar("R_co", covariant=True, default=Any)
OutputT = TypeVar("OutputT", default=Any)


StoreSettings: TypeAlias = Callable[[], "Settings | None"]
"""Returns the settings if they name a store of large values. It is only called for a large payload."""


def settings_of_process() -> Settings | None:
    """The `StoreSettings` of a job that belongs to no application."""
    from tidelog.settings import settings_with_store  # pydantic takes long to import

    return settings_with_store()


@dataclass(frozen=True, slots=True)
class JobRequest(Generic[R_co]):
    """A job with its arguments, as `handler.job(...)` returns it. Pass it to `Client.enqueue`.

    Attributes:
        payload: the arguments as a JSON object.
        encryption: the encryption of the handler's application. The outbox uses it.
        returns: the type of the handler's result, by which `ctx.call` reads the output. A copy has `...`,
            since not every type can be pickled.
        store_settings: says whether the payload may be large, and where the outbox stores it.
        enqueue_hooks: the hooks of the handler's application, which the outbox runs. None if the job
            belongs to no application, as a copy does.
        complete_payload: the payload with the unset fields of its models in their own places, if it has any.
            The stored digest of a call covers this form.
        options: the priority, keys and tags that its type declares, in the form of commands.
        is_bare: whether it was made from a wire name, without the declaration of its type. Its `options`
            are then those that apply unless the type declares them.
    """

    wire_name: str
    payload: bytes
    queue: QueueName
    retry: RetryPolicy
    encryption: Encryption | None = field(default=None, repr=False, compare=False)
    returns: Any = field(default=Any, repr=False, compare=False)
    store_settings: StoreSettings = field(default=settings_of_process, repr=False, compare=False)
    enqueue_hooks: Sequence[EnqueueHook] | None = field(default=None, repr=False, compare=False, kw_only=True)
    complete_payload: bytes | None = field(default=None, repr=False, compare=False, kw_only=True)
    options: Mapping[str, Json] = field(default=MappingProxyType({}), repr=False, compare=False, kw_only=True)
    is_bare: bool = field(default=False, repr=False, compare=False, kw_only=True)
    has_secrets: ClassVar[bool] = False

    def __reduce__(self) -> tuple[object, ...]:
        """Keys are never pickled, so the copy counts as secret: only a client with encryption sends it."""
        cls = type(self) if self.encryption is None else SecretJobRequest
        arguments = self.wire_name, self.payload, self.queue, self.retry, None, ...
        return partial(cls, options=dict(self.options)) if self.options else cls, arguments


class _NoResult:
    """A type that no handler returns."""


AnyJobRequest: TypeAlias = JobRequest[Any]
"""`handler.job` returns a union with this type, so an inferred variable or list also takes other job types.

It must be an alias: mypy finds overloads ambiguous if an argument has an `Any` that is written out.
"""

CalledJob: TypeAlias = JobRequest[OutputT] | JobRequest[_NoResult]
"""The job of a call. `AnyJobRequest` fits both members, so mypy infers the result without it."""

CalledAsyncJob: TypeAlias = JobRequest[Awaitable[OutputT]] | JobRequest[Awaitable[_NoResult]]
"""The same for an async handler.

Pyright sorts the members of two unions, and matches them in pairs. So both members must have the same shape.
With `CalledJob[Awaitable[OutputT]]`, it would infer the result from `AnyJobRequest`.
"""


class SecretJobRequest(JobRequest[Any]):
    """A job whose payload contains secrets. It must be encrypted, and its `repr` hides the payload."""

    __slots__ = ()
    has_secrets = True

    def __repr__(self) -> str:
        return f"JobRequest(wire_name={self.wire_name!r}, payload=<with secrets>, queue={self.queue!r})"


def request_of(job: object, payload: object) -> JobRequest:
    """The job itself if it is a `JobRequest`, or one for a wire name and a payload.

    Raises:
        InvalidCommand: the payload is not a JSON value.
        TypeError: `job` is neither, but for example the handler or its return value.
        ValueError: a payload together with a `JobRequest`, which has its own.
    """
    if isinstance(job, str):
        return JobRequest(job, _payload_of(payload), DEFAULT_QUEUE, DEFAULT_RETRY, is_bare=True)
    if callable(job) and hasattr(job, "wire_name"):
        raise TypeError(f"{job!r} is a handler. Pass the result of its .job(...), with the job's arguments")
    if not isinstance(job, JobRequest):
        raise TypeError(
            f"{reprlib.repr(job)} is not a job. Pass the result of handler.job(...), or a wire name and a "
            "payload. handler(...) without .job calls the function itself"
        )
    if payload is not None:
        raise ValueError(f"the job {job.wire_name!r} already has a payload; do not pass another one")
    return job


def _payload_of(value: object) -> JsonBytes:
    try:
        return from_python(value)
    except NotStorable as error:
        raise InvalidCommand("payload", f"payload is {error}{numpy_advice(value)}") from None
