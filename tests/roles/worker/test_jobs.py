"""Declared jobs: what a declaration accepts, and how arguments and results become JSON."""

import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import UTC, datetime
from typing import Annotated, Any, assert_type

import pytest
from pydantic import BaseModel, Field

from tidelog.handler.context import JobContext
from tidelog.handler.definitions import JobRequest, Retry, declare
from tidelog.handler.signature import DefinitionError, InvalidArguments, OutputNotJson, PayloadUndecodable
from tidelog.roles.worker.registry import JobRegistry
from tidelog_events.instants import Micros
from tidelog_events.retry import DEFAULT_RETRY, RetryPolicy


class Order(BaseModel):
    number: int
    at: datetime | None = None


REGISTRY = JobRegistry()


@declare("send", queue="billing", retry=Retry(max_attempts=5, delays=[1, 5.5]), register=REGISTRY.add)
async def send(ctx: JobContext, order_id: str, copies: int = 1) -> dict[str, str]:
    """Send an invoice."""
    return {"sent": order_id * copies, "by": ctx.job_id}


@declare("ship", register=REGISTRY.add)
def ship(order: Order, weights: Annotated[list[float], Field(min_length=1)], copy: int | None = None) -> int:
    return order.number + len(weights) + (copy or 0)


@declare("anything", register=REGISTRY.add)
def anything(value):  # type: ignore[no-untyped-def]
    return value


def declared(function: Callable[..., Any], **changes: Any) -> Any:
    return declare(**{"wire_name": "w", "register": JobRegistry().add, **changes})(function)


def test_a_job_request_has_what_the_declaration_says() -> None:
    request = send.job("42", copies=2)
    assert_type(request, JobRequest)
    assert request == JobRequest(
        wire_name="send",
        payload=b'{"order_id":"42","copies":2}',
        queue=send.queue,
        retry=RetryPolicy(5, (Micros(1_000_000), Micros(5_500_000))),
    )
    assert send.job(order_id="42").payload == b'{"order_id":"42"}', "the worker fills in defaults"


def test_the_function_can_still_be_called() -> None:
    result = ship(Order(number=4), [1.5])
    assert_type(result, int)
    assert result == 5
    assert send.__doc__ == "Send an invoice."
    assert inspect.signature(ship) == inspect.signature(ship.function)


def test_arguments_are_converted_by_their_type_hints() -> None:
    request = ship.job(Order(number=1, at=datetime(2026, 1, 1, tzinfo=UTC)), weights=[1, 2.5], copy=3)
    assert request.payload == (
        b'{"order":{"number":1,"at":"2026-01-01T00:00:00Z"},"weights":[1.0,2.5],"copy":3}'
    )
    assert request.retry == DEFAULT_RETRY
    ship_anything: Callable[..., object] = ship
    assert ship_anything(**ship.signature.decode_arguments(request.payload)) == 6


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda: send.job(), TypeError, "order_id"),  # type: ignore[call-arg]
        (lambda: send.job("1", 2, 3), TypeError, "too many"),  # type: ignore[call-arg]
        (
            lambda: send.job(oder_id="1"),  # type: ignore[call-arg]
            TypeError,
            "job 'send' has no argument 'oder_id'. Did you mean 'order_id'?",
        ),
        (lambda: send.job("1", colour="red"), TypeError, "'colour'. Its arguments: order_id"),  # type: ignore[call-arg]
        (lambda: send.job(7), InvalidArguments, "order_id"),  # type: ignore[arg-type]
        (lambda: ship.job(Order(number=1), []), InvalidArguments, "weights: .* at least 1 item"),
        (lambda: ship.job(Order(number=1), [float("nan")]), InvalidArguments, "JSON"),
        (lambda: anything.job(object()), InvalidArguments, "JSON"),
        (lambda: anything.job("\ud800"), InvalidArguments, "JSON"),
        (lambda: anything.job({"x": float("inf")}), InvalidArguments, "JSON"),
    ],
)
def test_wrong_arguments_are_rejected_before_the_job_is_sent(
    call: Callable[[], object], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        call()


@pytest.mark.parametrize("value", [None, [1, {"a": 2**80}], "text", 1.5, True])
def test_an_argument_without_a_type_hint_is_any_json(value: object) -> None:
    assert anything.signature.decode_arguments(anything.job(value).payload) == {"value": value}


@pytest.mark.parametrize("value", [float("nan"), "\ud800", object(), {"x": float("inf")}, b"\xff"])
def test_an_output_that_is_not_json_is_rejected(value: object) -> None:
    with pytest.raises(OutputNotJson, match="the output of job 'anything' is not valid JSON"):
        anything.signature.encode_output(value)


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        (b"{}", "order_id: Field required"),
        (b"null", "order_id: Field required"),
        (b"[1]", "should be an object"),
        (b'{"order_id":7}', "order_id: Input should be a valid string"),
        (b'{"order_id":"7","colour":"red"}', "colour: Extra inputs"),
    ],
)
def test_a_payload_that_does_not_fit_has_a_short_error_with_the_field(payload: bytes, message: str) -> None:
    with pytest.raises(PayloadUndecodable, match=message) as raised:
        send.signature.decode_arguments(payload)
    assert "\n" not in str(raised.value)


def test_any_parameter_name_is_possible() -> None:
    def odd(json: int, copy: int, self: int, _private: int, a0: int, schema: int = 6) -> None: ...

    signature = declared(odd).signature
    payload, _ = signature.encode_arguments((1, 2, 3, 4), {"a0": 5})
    assert payload == b'{"json":1,"copy":2,"self":3,"_private":4,"a0":5}'
    assert signature.decode_arguments(payload) == {"json": 1, "copy": 2, "self": 3, "_private": 4, "a0": 5}


def test_the_registry_knows_its_queues_and_has_one_handler_for_each_wire_name() -> None:
    assert REGISTRY.queues == ("billing", "default")

    def another() -> None: ...

    with pytest.raises(DefinitionError, match=r"'send' has two handlers, .*\.send and .*another"):
        declared(another, wire_name="send", register=REGISTRY.add)
    assert REGISTRY.find("send") is send


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"wire_name": ""}, "wire name"),
        ({"wire_name": len}, r'is not a wire name\. .* @app\.job\("send-invoice"\)'),
        ({"wire_name": "n" * 129}, "wire name"),
        ({"retry": 3}, "retry is 3; write Retry"),
        ({"queue": "a b"}, "queue"),
        ({"timeout": 0}, "timeout"),
        ({"timeout": float("nan")}, "timeout"),
    ],
)
def test_a_wrong_declaration_is_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(DefinitionError, match=message):
        declared(lambda: None, **changes)


class Opaque:
    pass


def _star(*args: int) -> None: ...
def _double_star(**options: int) -> None: ...
def _positional(order: int, /) -> None: ...
def _late_context(order: int, ctx: JobContext) -> None: ...
def _opaque_argument(value: Opaque) -> None: ...
def _opaque_result() -> Opaque: ...  # type: ignore[empty-body]
def _generator() -> Iterator[int]:
    yield 1


async def _async_generator() -> AsyncIterator[int]:
    yield 1


def _unknown_hint(value: NoSuchName) -> None: ...  # type: ignore[name-defined]  # noqa: F821


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (_star, r"\*args"),
        (_double_star, r"\*\*options"),
        (_positional, "position only"),
        (_late_context, "must come first"),
        (_opaque_argument, "argument 'value'"),
        (_opaque_result, "result"),
        (_generator, "yields"),
        (_async_generator, "yields"),
        (_unknown_hint, "NoSuchName"),
        (send, "<job 'send' on billing> is a job already"),
    ],
)
def test_a_function_that_cannot_be_a_handler_is_rejected(function: Callable[..., Any], message: str) -> None:
    with pytest.raises(DefinitionError, match=message):
        declared(function)


@pytest.mark.parametrize(("attempts", "delays"), [(0, None), (1, [float("nan")])])
def test_a_wrong_retry_policy_is_rejected(attempts: int, delays: list[float] | None) -> None:
    with pytest.raises(ValueError, match="must be"):
        Retry(max_attempts=attempts, delays=delays)
