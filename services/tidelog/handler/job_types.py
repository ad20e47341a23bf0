"""`JobType`: what the producers and the workers of a job share (docs/how-to/job-types.md)."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from functools import update_wrapper
from inspect import Parameter
from types import ModuleType
from typing import Any, Generic, ParamSpec, Protocol, TypeVar, Unpack, overload

from tidelog.client.building.catalog import Catalog, standalone_types
from tidelog.client.building.job_request import (
    AnyJobRequest,
    JobRequest,
    SecretJobRequest,
    settings_of_process,
)
from tidelog.handler.declared_options import DeclaredOptions, TypeOptions
from tidelog.handler.secrets import WithSecrets
from tidelog.handler.signature import DefinitionError, HandlerSignature
from tidelog.values.typed.hints import UnfitValue, value_type
from tidelog_events.bounds import MAX_WIRE_NAME_CHARS
from tidelog_events.identity import DEFAULT_QUEUE, InvalidName, QueueName, queue_name
from tidelog_events.retry import DEFAULT_RETRY, RetryPolicy

JobP = ParamSpec("JobP", default=...)
P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True, default=Any)


class JobType(Generic[JobP, R_co]):
    """A job type without its handler, as `@job_type` returns it.

    Pass it to `App.handle`, to `App(job_types=...)`, and to `Client.result` in place of a handler.

    Attributes:
        wire_name: the job type in the log.
        queue: the default queue.
    """

    def __init__(
        self, wire_name: str, signature: HandlerSignature, options: TypeOptions, emits: object = None
    ) -> None:
        self.wire_name = wire_name
        self.queue = QueueName(options.get("queue", DEFAULT_QUEUE))
        self.signature = signature
        self.given_options = options
        self.options = DeclaredOptions(wire_name, signature, options)
        try:
            self.emits = None if emits is None else value_type(emits)  # converts the values of `ctx.emit`
        except UnfitValue as error:
            raise DefinitionError(f"Each value that job {wire_name!r} emits {error}.") from None

    def __call__(self, *_args: JobP.args, **_kwargs: JobP.kwargs) -> R_co:
        """Raise `TypeError`. It is callable only so that it fits where a handler is expected."""
        raise TypeError(f"{self!r} has no handler to call. Enqueue the result of its .job(...)")

    def job(self, *args: JobP.args, **kwargs: JobP.kwargs) -> JobRequest[R_co] | AnyJobRequest:
        """A job to enqueue. Takes the declared arguments.

        Raises:
            TypeError: an argument is missing or unknown.
            InvalidArguments: an argument does not match its type hint, or would not reach the handler equal.
        """
        return self.request(args, kwargs, None, DEFAULT_RETRY)

    def request(
        self, args: tuple[object, ...], kwargs: Mapping[str, object], of: Catalog | None, retry: RetryPolicy
    ) -> JobRequest[Any]:
        """As `job`. The job belongs to the application with the catalog `of`, if there is one."""
        payload, complete = self.signature.encode_arguments(args, kwargs)
        request: type[JobRequest] = SecretJobRequest if type(payload) is WithSecrets else JobRequest
        return request(
            self.wire_name,
            bytes(payload),
            self.queue,
            retry,
            None if of is None else of.encryption,
            self.signature.result_hint,
            settings_of_process if of is None else of.store_settings,
            enqueue_hooks=None if of is None else of.enqueue_hooks,
            complete_payload=None if complete is payload else complete,
            options=self.options.of(payload),
        )

    def request_for(self, payload: bytes) -> JobRequest:
        """The job for a payload that was given with the wire name. Raises `InvalidArguments`."""
        request: type[JobRequest] = SecretJobRequest if self.signature.takes_secrets else JobRequest
        return request(self.wire_name, payload, self.queue, DEFAULT_RETRY, options=self.options.of(payload))

    def check_fit(self, handler: HandlerSignature) -> None:
        """Raise `DefinitionError` unless a handler takes the declared arguments, and has the result."""
        if (misfit := next(_misfits(self.signature, handler), None)) is not None:
            raise DefinitionError(f"The handler of job {self.wire_name!r} does not fit its type: {misfit}.")

    def __repr__(self) -> str:
        return f"<job type {self.wire_name!r} on {self.queue}>"


def _misfits(declared: HandlerSignature, handler: HandlerSignature) -> Iterator[str]:
    """The worker reads payloads by the handler's signature, so any difference could change a value."""
    taken = {parameter.name: parameter for parameter in handler.parameters}
    for parameter in declared.parameters:
        name, own = parameter.name, taken.pop(parameter.name, None)
        if own is None:
            yield f"it lacks the argument {name!r}"
        elif not _is_same_hint(wanted := declared.hints[name], found := handler.hints[name]):
            yield f"its argument {name!r} must have the type {_shown(wanted)}, not {_shown(found)}"
        elif parameter.default is not Parameter.empty and own.default != parameter.default:
            yield f"its argument {name!r} must have the default {parameter.default!r}"
    for name, extra in taken.items():
        if extra.default is Parameter.empty:
            yield f"no job has its argument {name!r}. Declare that in the type too, or give it a default"
    if declared.result_hint is not Any and not _is_same_hint(declared.result_hint, handler.result_hint):
        yield f"it must return {_shown(declared.result_hint)}, not {_shown(handler.result_hint)}"


def _is_same_hint(first: object, second: object) -> bool:
    return first == second or repr(first) == repr(second)  # two equal `Field(...)` do not compare as equal


def _shown(hint: object) -> str:
    return hint.__qualname__ if isinstance(hint, type) else repr(hint)


class JobTypeDecorator(Protocol):
    """Turns a function into a `JobType`, and keeps the types of its parameters and result."""

    @overload
    def __call__(self, function: Callable[P, Awaitable[R]], /) -> JobType[P, R]: ...

    @overload
    def __call__(self, function: Callable[P, R], /) -> JobType[P, R]: ...


def job_type(wire_name: str, *, emits: object = None, **options: Unpack[TypeOptions]) -> JobTypeDecorator:
    """Declare a job type without its handler, in a module that producers and workers import.

    The function gives the arguments and the type of the result. Its body never runs.

    Example:
        ```python
        @job_type("send-webhook", queue="webhooks", concurrency_key="{tenant}")
        def send_webhook(tenant: str, url: str) -> int:
            raise NotImplementedError

        @app.handle(send_webhook)
        async def post(tenant: str, url: str) -> int:
            return 200

        with SyncHarness(app) as h:
            assert h.call(send_webhook.job("acme", "https://example.org")) == 200
        ```

    Args:
        wire_name: the job type in the log, 1 to 128 characters. Keep it when you rename the function, or
            jobs already enqueued will not find their handler.
        emits: the type of the values that the handler shows to followers with `ctx.emit`, such as `str`.
        options: what each job gets unless its enqueue says otherwise. `NewJob` explains them: queue,
            priority, key, unique_key, concurrency_key, order_key, continue_on_failure, debounce, data_key,
            tags. Keys and the texts of tags are templates, in which `{name}` stands for an argument, and
            `{name.field}` for a field of one. If all values of a key are None, the job lacks it. A
            `unique_key` begins with the wire name, so it never meets the jobs of another type.

    Raises:
        DefinitionError: an option is wrong, or the type hints of the function cannot be converted to JSON.
    """
    check_name_and_options(wire_name, options, "@job_type")

    def decorate(function: Callable[..., Any], /) -> JobType[Any, Any]:
        what = f"job {wire_name!r}"
        # Arguments may be secrets. Only a client with encryption sends such a job.
        signature = HandlerSignature(function, what, is_encrypted=True)
        if signature.context_name is not None:
            raise DefinitionError(
                f"Remove {signature.context_name!r} from {what}. Only its handler takes it."
            )
        declared: JobType[Any, Any] = JobType(wire_name, signature, options, emits)
        update_wrapper(declared, function, updated=())
        standalone_types[wire_name] = declared
        return declared

    return decorate


def check_name_and_options(wire_name: object, options: TypeOptions, decorator: str) -> None:
    """Check what needs no function. Raises `DefinitionError`, and `TypeError` for an unknown option."""
    what = f"job {wire_name!r}"
    if not isinstance(wire_name, str):
        raise DefinitionError(
            f'{wire_name!r} is not a wire name. Pass one to the decorator: {decorator}("send-invoice").'
        )
    if not wire_name or len(wire_name) > MAX_WIRE_NAME_CHARS:
        raise DefinitionError(
            f"A wire name has 1 to {MAX_WIRE_NAME_CHARS} characters; that of {what} has {len(wire_name)}."
        )
    if unknown := options.keys() - TypeOptions.__optional_keys__:
        raise TypeError(f"{decorator}() got an unexpected keyword argument {min(unknown)!r}")
    try:
        queue_name(options.get("queue", DEFAULT_QUEUE))
    except InvalidName as error:
        raise DefinitionError(f"The queue of {what}: {error}") from None


def job_types_in(given: object) -> Iterator[JobType[Any, Any]]:
    """The job types of `App(job_types=...)`. Raises `DefinitionError`."""
    if isinstance(given, str) or not isinstance(given, Iterable):
        raise DefinitionError("job_types must be a list of job types or their modules: job_types=[module].")
    for each in given:
        members = vars(each).values() if isinstance(each, ModuleType) else [each]
        # `isinstance` would evaluate lazy proxies.
        found = [member for member in members if issubclass(type(member), JobType)]
        if not found:
            raise DefinitionError(f"job_types has {each!r}, which is no @job_type, and no module with one.")
        yield from found
