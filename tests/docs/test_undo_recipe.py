"""The recipes for undos, as their pages print them."""

from datetime import timedelta
from textwrap import indent

import pytest
from tests.docs.blocks import ROOT, blocks_of

from tidelog.testing import Harness
from tidelog_events.commands import Claim, Report, Success

SHOP = """\
from tidelog import App, StrictContext

app = App()

@app.job("charge", queue="billing")
async def charge(order: int) -> None: ...

@app.job("refund")
async def refund(order: int) -> None: ...

@app.job("fulfil")
async def fulfil(ctx: StrictContext, order: int) -> None:
"""


@pytest.mark.parametrize("is_charging", [False, True])
async def test_the_refund_of_a_cancelled_order_waits_for_its_charge(is_charging):
    [lines] = (each.source for each in blocks_of(ROOT / "docs/how-to/undo.md") if "ctx.call(" in each.source)
    exec(SHOP + indent(lines, "    "), shop := {"__name__": __name__})  # noqa: S102 - a page of this repository
    async with Harness(shop["app"]) as h:
        await h.pause_queue("billing")
        job_id = await h.enqueue(shop["fulfil"].job(43))
        await h.run_due()
        await h.resume_queue("billing")
        grants = (await h.execute(Claim(worker_id="slow", queue="billing"))).jobs if is_charging else ()
        await h.cancel(job_id)
        await h.run_due()
        assert len(h.jobs(wire_name="refund")) == (not is_charging)
        for grant in grants:
            await h.execute(Report(worker_id="slow", outcomes=[Success(job_id=grant.job_id, attempt=1)]))
        await h.run_due()
        assert [job.state for job in h.jobs(wire_name="refund")] == ["Succeeded"]
        h.assert_state(job_id, "Cancelled")


def recipe(word, *changes):
    """The application of a recipe with some strings replaced, without the lines that run it."""
    [source] = (
        each.source
        for each in blocks_of(ROOT / "docs/how-to/undo.md")
        if word in each.source and "App(" in each.source
    )
    for old, new in changes:
        assert old in source
        source = source.replace(old, new)
    source = source.partition("with SyncHarness")[0].replace("logging.disable()", "")
    exec(source, names := {"__name__": __name__})  # noqa: S102 - a page of this repository
    return names


async def test_the_undos_of_the_trip_outlast_an_outage_of_three_days(capsys):
    shop = recipe("unbook", ('    print("cancelling the", part)', '    print("cancelling the", ask(part))'))
    shop["ask"] = lambda part: {"flight": part}[part]
    async with Harness(shop["app"]) as h:
        job_id = await h.enqueue(shop["trip"].job())
        await h.advance(timedelta(days=3))
        shop["ask"] = str
        await h.run_until_idle()
        h.assert_state(job_id, "Cancelled")
    assert capsys.readouterr().out.endswith("cancelling the hotel\ncancelling the flight\n")


async def test_the_refund_finds_a_payment_whose_answer_was_lost(capsys):
    charge = 'payments.setdefault(key, "pay-17")'
    shop = recipe("payments", (f"return {charge}", f"{charge}\n    raise CancelJob"))
    async with Harness(shop["app"]) as h:
        job_id = await h.enqueue(shop["order"].job())
        await h.run_until_idle()
        assert "charge" not in [step.name for step in await h.steps(job_id)]
    assert capsys.readouterr().out == "refunding pay-17\n"
