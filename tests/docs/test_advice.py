"""Advice that the guides give in prose, without a code block, works as they say."""

import sys
from datetime import date, timedelta
from pathlib import Path
from textwrap import indent
from types import ModuleType
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from pydantic import BaseModel, FilePath
from tests.docs.blocks import ROOT, blocks_of

from tidelog import App, Emitted, InvalidArguments, JobContext, NewJob, Retry, StrictContext, TryAgain
from tidelog.testing import Harness, SyncHarness

IMAGE = b"\x89PNG\xff"


class Value(BaseModel):
    text: str | None = None
    day: date | None = None


def agent_source() -> str:
    [block] = (each for each in blocks_of(ROOT / "docs/how-to/agents.md") if each.title == "support.py")
    return block.source


def test_a_due_time_needs_a_zone_may_be_past_and_is_not_moved_by_a_second_enqueue() -> None:
    app, starts = App(), []

    @app.job("remind")
    async def remind() -> None:
        starts.append(h.now - began)

    with SyncHarness(app) as h:
        began = h.now
        with pytest.raises(ValueError, match="zone"):
            h.enqueue(remind.job(), due=began.replace(tzinfo=None))
        h.enqueue(remind.job(), due=began - timedelta(days=1))
        for delay in (600, 60):
            h.enqueue(remind.job(), key="ann", delay=delay)
        h.cancel(h.enqueue(remind.job(), key="bob", delay=300))
        h.run_until_idle()
    assert starts == [timedelta(0), timedelta(seconds=600)]


def test_try_again_ignores_the_limit_of_attempts_and_raise_failures_raises_it() -> None:
    app = App()

    @app.job("poll", retry=Retry(2))
    def poll() -> None:
        raise TryAgain("not yet", delay=1)

    with SyncHarness(app) as h:
        job_id = h.enqueue(poll.job())
        h.advance(5)
        h.assert_state(job_id, "Scheduled")
    with SyncHarness(app, eager=True, raise_failures=True) as h, pytest.raises(TryAgain):
        h.enqueue(poll.job())


def test_mixed_values_arrive_intact_in_a_model() -> None:
    app, day, received = App(), date(2027, 1, 31), []

    @app.job("untyped")
    def untyped(values: dict[int, Any]) -> None: ...

    @app.job("typed")
    def typed(values: dict[int, Value]) -> None:
        received.append(values)

    with pytest.raises(InvalidArguments):
        untyped.job({1: "text", 2: day})
    values = {1: Value(text=day.isoformat()), 2: Value(day=day)}
    with SyncHarness(app, eager=True) as h:
        h.enqueue(typed.job(values))
    assert received == [values]


def test_arguments_are_validated_again_when_a_caller_wakes(tmp_path: Path) -> None:
    app = App()

    @app.job("consume")
    def consume(file: Path) -> None:
        file.unlink()

    @app.job("with-validator")
    async def with_validator(ctx: StrictContext, file: FilePath) -> None:
        await ctx.call("consume", consume.job(file))

    @app.job("with-step")
    async def with_step(ctx: StrictContext, file: Path) -> None:
        assert await ctx.step("check", file.is_file)
        await ctx.call("consume", consume.job(file))

    for caller, state in ((with_validator, "Quarantined"), (with_step, "Succeeded")):
        (tmp_path / "scan.pdf").touch()
        with SyncHarness(app) as h:
            job_id = h.enqueue(caller.job(tmp_path / "scan.pdf"))
            h.run_until_idle()
            h.assert_state(job_id, state)


def test_a_wrapper_saves_a_row_before_its_job_runs() -> None:
    app, rows = App(), {}

    @app.job("read-row", queue="rows")
    def read_row(ctx: JobContext) -> str:
        return rows[ctx.job_id]

    with SyncHarness(app, eager=True, raise_failures=True) as h:
        new = NewJob(read_row.job())
        rows[new.job_id] = "pending"
        h.assert_output(app.sync_client().enqueue(new), "pending")


@pytest.mark.parametrize(
    ("hint", "result"),
    [
        ("Any", {"days": 14}),
        ("Any", None),
        ("BinaryContent | Any", {"days": 14}),
        ("BinaryContent | Any", IMAGE),
    ],
)
async def test_the_agent_gets_what_its_tool_has_returned(
    hint: str, result: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    from pydantic_ai import BinaryContent  # at the top, it would cost each process of a run two seconds

    is_image = result is IMAGE
    result = BinaryContent(IMAGE, media_type="image/png") if is_image else result
    support: Any = ModuleType("support")
    support.BinaryContent = BinaryContent
    monkeypatch.setitem(sys.modules, "support", support)
    exec(agent_source().replace("-> Any:\n    return", f"-> {hint}:\n    return"), vars(support))  # noqa: S102

    async def read_terms():
        return result

    support.TOOLS["read_terms"] = read_terms
    support.agent.run = AsyncMock(wraps=support.agent.run)
    async with Harness(support.app, state=AsyncMock(), replay=True) as h:
        job_id = await h.enqueue(support.answer.job("My cup arrived broken.", []))
        await h.signal_job(job_id, "approve-1-2", False)
        await h.run_until_idle()
        h.assert_state(job_id, "Succeeded")
    received, _ = support.agent.run.call_args.kwargs["deferred_tool_results"].calls.values()
    assert type(received) is type(result)
    assert received.data == IMAGE if is_image else received == result


async def test_the_agent_skips_a_token_that_is_none(monkeypatch: pytest.MonkeyPatch) -> None:
    support: Any = ModuleType("support")
    monkeypatch.setitem(sys.modules, "support", support)
    exec(agent_source(), vars(support))  # noqa: S102

    async def events():
        for token in ("On its", None, " way."):
            yield support.PartDeltaEvent(index=0, delta=support.TextPartDelta(token))

    async def run(*_, event_stream_handler, **__):
        await event_stream_handler(None, events())
        return Mock(output="On its way.", new_messages=list)

    support.agent.run = AsyncMock(wraps=run)
    async with Harness(support.app) as h:
        job_id = await h.enqueue(support.answer.job("Where is my cup?", []))
        updates = [each async for each in h.client.follow(job_id)]
    assert (updates[-1].state, support.agent.run.call_count) == ("Succeeded", 1)
    assert [token for each in updates if isinstance(each, Emitted) for token in each.values] == [
        "On its",
        " way.",
    ]


@pytest.mark.parametrize("is_packed", [False, True], ids=["waiting", "dead-lettered"])
def test_the_order_in_concepts_is_charged_once_and_refunded_only_by_a_cancellation(is_packed: bool) -> None:
    app, effects = App(), []

    @app.job("refund")
    def refund(order: int) -> None:
        effects.append(-order)

    def charge(order: int) -> None:
        effects.append(order)

    def ship(order: int) -> None:
        raise ConnectionError(order)

    [block] = blocks_of(ROOT / "docs/concepts.md")
    names = {"StrictContext": StrictContext, "refund": refund, "charge": charge, "ship": ship}
    exec("async def fulfil(ctx: StrictContext, order: int):\n" + indent(block.source, "    "), names)  # noqa: S102
    fulfil = app.job("fulfil")(names["fulfil"])
    with SyncHarness(app, replay=True) as h:
        job_id = h.enqueue(fulfil.job(42))
        if is_packed:
            h.signal_job(job_id, "packed")
        h.advance(3600)
        h.assert_state(job_id, "DeadLettered" if is_packed else "Scheduled")
        assert effects == [42]
        h.cancel(job_id)
        h.run_until_idle()
        h.assert_state(job_id, "Cancelled")
    assert effects == [42, -42]
