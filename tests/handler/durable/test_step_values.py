"""The value of a step comes back equal, or the step says so."""

import asyncio
from collections.abc import Awaitable, Coroutine, Iterable, Mapping
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field
from tests.handler.durable.test_steps import JOB, started, unknown

from tidelog import Snooze, StrictContext, returning


class Approved(BaseModel):
    reference: str


class Declined(BaseModel):
    reference: str


class Refunded(Approved):
    pass


class Tagged(BaseModel):
    kind: Literal["tagged"] = "tagged"
    reference: str


@pytest.mark.parametrize(
    ("hint", "value", "cause"),
    [
        (
            Approved | Declined,
            Declined(reference="1"),
            "would arrive as Approved. Give each class of the union",
        ),
        (Approved, Refunded(reference="1"), "has the type Refunded, but would arrive as Approved"),
        (dict[str, str], {"at": datetime(2026, 1, 1, tzinfo=UTC)}, "datetime, but would arrive as str"),
        (Approved | dict, Declined(reference="1"), "has the type Declined"),
        (dict, [1], "does not fit its type"),
    ],
)
async def test_a_typed_value_that_would_change_is_refused(hint, value, cause: str) -> None:
    async def handler(ctx: StrictContext) -> None:
        await ctx.step("charge", returning(hint, lambda: value))

    async with await started(handler) as h:
        assert h.job(JOB).terminal_cause.startswith("tidelog.InvalidStep: The value of 'charge'")
        assert cause in h.job(JOB).terminal_cause


async def test_types_convert_as_for_arguments_and_lambdas_can_have_one(caplog) -> None:
    seen = []

    async def handler(ctx: StrictContext) -> None:
        values = [
            await ctx.step("price", returning(Decimal, lambda: Decimal("19.99"))) * 2,
            await ctx.step("async", returning(Decimal, asyncio.sleep), 0, Decimal(1)),
            await ctx.step("partial", partial(returning(Decimal, Decimal.sqrt), Decimal(4))),
            await ctx.step("dict", returning(Approved, lambda: {"reference": "1"})),
            list(await ctx.step("iterator", returning(Iterable[int], lambda: iter([1, 2])))),
            await ctx.step("plain", lambda: {"a": [1, None]}),
            await ctx.step("token", returning(UUID, uuid4)),
        ]
        seen.append(values)
        await ctx.sleep("later", 1)

    async with await started(handler) as h:
        await h.run_until_idle()
        first, second = seen
        assert first == second
        assert first[:-1] == [Decimal("39.98"), 1, 2, Approved(reference="1"), [1, 2], {"a": [1, None]}]
        assert (type(first[-1]), caplog.messages) == (UUID, [])


@pytest.mark.parametrize("value", [Decimal("19.99"), {7: 1}, {1, 2}, date(2026, 3, 1)], ids=repr)
async def test_an_untyped_value_that_would_change_is_refused(value) -> None:
    async def handler(ctx: StrictContext) -> object:
        return await ctx.step("price", lambda: value)

    async with await started(handler) as h:
        job = h.job(JOB)
    assert (job.state, job.attempt) == ("DeadLettered", 1)
    assert "'price'" in job.terminal_cause
    assert "returning(Type, function)" in job.terminal_cause


@pytest.mark.parametrize("hint", [Any, object, dict, dict[str, Any], dict | None, Mapping[str, object]])
async def test_a_hint_that_declares_no_class_carries_only_json(hint) -> None:
    async def handler(ctx: StrictContext) -> object:
        await ctx.step("plain", returning(hint, lambda: {"a": [1]}))
        return await ctx.step("charge", returning(hint, lambda: {"price": Decimal("19.99")}))

    async with await started(handler) as h:
        assert [step.value for step in await h.client.steps(JOB) if step.name == "plain"] == [{"a": [1]}]
        assert h.job(JOB).state == "DeadLettered"
        assert "'charge'" in h.job(JOB).terminal_cause


@pytest.mark.parametrize(
    ("hint", "sent", "outcome"),
    [
        (Approved | Declined, Declined(reference="1"), "fits several classes"),
        (Approved | Tagged | None, Tagged(reference="1"), "Tagged"),
        (Approved | Tagged, Approved(reference="1"), "Approved"),
    ],
)
async def test_a_signal_is_not_taken_for_another_class_of_its_union(hint, sent, outcome: str) -> None:
    async def handler(ctx: StrictContext) -> str:
        return type(await ctx.wait_for("answer", hint, timeout=60)).__name__

    async with await started(handler) as h:
        await h.signal_job(JOB, "answer", sent)
        await h.run_due()
        assert outcome in (h.job(JOB).output_value or h.job(JOB).terminal_cause)


async def test_a_job_with_steps_is_left_to_another_release_if_a_type_cannot_be_read() -> None:
    async def handler(ctx: StrictContext) -> None:
        await ctx.step("price", int if ctx.attempt == 1 else unknown)
        raise Snooze(delay=1)

    async with await started(handler) as h:
        await h.advance(1)
        assert h.job(JOB).state == "Quarantined"
        assert "'Missing' is not defined" in h.job(JOB).terminal_cause


@pytest.mark.parametrize("hint", [Awaitable[Approved], Coroutine[Any, Any, Approved]])
async def test_a_function_that_returns_an_awaitable_has_the_type_of_its_result(hint) -> None:
    async def approve():
        return Approved(reference="1")

    def charge():
        return approve()

    charge.__annotations__["return"] = hint

    async def handler(ctx: StrictContext) -> str:
        approved = await ctx.step("charge", charge)
        await ctx.sleep("rest", 1)
        return approved.reference

    async with await started(handler) as h:
        await h.run_until_idle()
        assert h.assert_state(JOB, "Succeeded").output_value == "1"


async def test_the_constraints_of_a_return_type_apply() -> None:
    def count():
        return -1

    count.__annotations__["return"] = Annotated[int, Field(gt=0)]

    async def handler(ctx: StrictContext) -> None:
        await ctx.step("count", count)

    async with await started(handler) as h:
        assert h.job(JOB).terminal_cause.startswith("tidelog.InvalidStep: The value of 'count'")
