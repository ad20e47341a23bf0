"""The recipe that undoes a job, as its page prints it: in a harness and on Postgres."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from types import ModuleType

import pytest
from tests.cli.running import Installation, wait_until
from tests.docs.blocks import ROOT, blocks_of

from tidelog.testing import Harness
from tidelog_events.commands import Claim, Failure, Report, Success

SHOP = """\
import os

from tidelog import App, GiveUp, JobContext

app = App()


@app.job("charge", queue="billing")
async def charge(order: int) -> str:
    if order and not os.path.exists(f"solvent-{order}"):
        raise GiveUp("declined")
    return "paid" if order else "x" * 1_000_000


@app.job("fulfil", queue="orders")
async def fulfil(ctx: JobContext, order: int) -> None:
    await ctx.call("charge", charge.job(order))
    if order == 1:
        await ctx.wait_for("stock", timeout=3600)
    raise GiveUp("no box is large enough")
"""


@pytest.fixture
async def shop(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Harness]:
    """A harness for the page's shop, with its observer."""
    sources = {block.title: block.source for block in blocks_of(ROOT / "docs/how-to/calls.md")}
    for name in ("shop", "undo"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
        exec(sources[f"{name}.py"], vars(sys.modules[name]))  # noqa: S102 - a page of this repository
    async with Harness(sys.modules["undo"].app) as harness:
        yield harness


async def order_with_waiting_charge(shop: Harness, items: list[str]) -> str:
    await shop.pause_queue("billing")
    job_id = await shop.enqueue(sys.modules["shop"].fulfil.job(order=43, items=items))
    await shop.run_due()
    await shop.resume_queue("billing")
    return job_id


def states_of_refunds(shop: Harness) -> list[str]:
    return [job.state for job in shop.jobs(wire_name="refund")]


async def test_an_order_that_fails_twice_is_refunded_once(shop: Harness) -> None:
    job_id = await order_with_waiting_charge(shop, ["piano"])
    await shop.run_due()
    await shop.requeue(job_id)
    await shop.run_due()
    shop.assert_state(job_id, "DeadLettered")
    assert [job.output_value for job in shop.jobs(wire_name="refund")] == ["order 43 is refunded"]


@pytest.mark.parametrize(("is_charging", "refund"), [(False, "Cancelled"), (True, "Succeeded")])
async def test_the_refund_of_a_cancelled_order_waits_for_its_charge(
    shop: Harness, is_charging: bool, refund: str
) -> None:
    job_id = await order_with_waiting_charge(shop, [])
    grants = (await shop.execute(Claim(worker_id="slow", queue="billing"))).jobs if is_charging else ()
    await shop.cancel(job_id)
    await shop.run_due()
    for grant in grants:
        await shop.execute(Report(worker_id="slow", outcomes=[Success(job_id=grant.job_id, attempt=1)]))
    await shop.run_due()
    assert states_of_refunds(shop) == [refund]


async def test_a_charge_that_an_operator_has_requeued_is_refunded(shop: Harness) -> None:
    job_id = await order_with_waiting_charge(shop, ["piano"])
    [grant] = (await shop.execute(Claim(worker_id="slow", queue="billing"))).jobs
    failure = Failure(job_id=grant.job_id, attempt=1, error="the bank is away", next_due=None)
    await shop.execute(Report(worker_id="slow", outcomes=[failure]))
    for each in (grant.job_id, job_id):
        await shop.run_due()
        await shop.requeue(each)
    await shop.run_due()
    assert states_of_refunds(shop) == ["Succeeded"]


@pytest.mark.long
def test_each_order_that_was_charged_and_has_failed_is_refunded_once(own_postgres) -> None:
    """The charge of order 0 cannot store its output. All others are declined at first, and 1 then waits."""
    [recipe] = (each for each in blocks_of(ROOT / "docs/how-to/calls.md") if each.title == "undo.py")
    with own_postgres() as folder:
        tidelog = Installation.at(folder)
        (folder / "shop.py").write_text(SHOP, encoding="utf-8")
        (folder / "undo.py").write_text(recipe.source, encoding="utf-8")
        with tidelog.start("up", "undo:app") as process:
            process.expect("Dashboard: ")
            for order in range(6):
                tidelog.enqueue("fulfil", f"orders/{order}", {"order": order})
                assert tidelog.ended(f"orders/{order}")["state"] == "DeadLettered"
                if order:
                    (folder / f"solvent-{order}").touch()
                    assert tidelog.run("requeue", f"orders/{order}").exit_code == 0

            def refunds() -> list[str]:
                return sorted(job["job_id"] for job in tidelog.json("jobs", "--wire-name", "refund")["jobs"])

            expected = [f"billing/refund-{order}-2" for order in range(2, 6)]
            wait_until(lambda: len(refunds()) >= len(expected))
            assert refunds() == expected
            assert "A person must check" in tidelog.run("observers").output
