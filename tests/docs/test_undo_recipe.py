"""The lines that undo a call, as their page prints them."""

from textwrap import indent

import pytest
from tests.docs.blocks import ROOT, blocks_of

from tidelog.testing import Harness
from tidelog_events.commands import Claim, Report, Success

SHOP = """\
from tidelog import App, StrictContext

app = App(edition=2)

@app.job("charge", queue="billing")
async def charge(order: int) -> None: ...

@app.job("refund")
async def refund(order: int) -> None: ...

@app.job("fulfil")
async def fulfil(ctx: StrictContext, order: int) -> None:
"""


@pytest.mark.parametrize("is_charging", [False, True])
async def test_the_refund_of_a_cancelled_order_waits_for_its_charge(is_charging):
    [lines] = (each.source for each in blocks_of(ROOT / "docs/how-to/calls.md") if "on_cancel" in each.source)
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
