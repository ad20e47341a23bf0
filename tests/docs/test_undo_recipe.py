"""The recipe that undoes a job, as its page prints it, where Postgres is behind the observer."""

from __future__ import annotations

import pytest
from tests.cli.running import Installation, wait_until
from tests.docs.blocks import ROOT, blocks_of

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
