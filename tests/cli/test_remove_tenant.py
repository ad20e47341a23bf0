"""`tidelog remove-tenant` with real processes."""

import signal

from tests.providers.waiting import wait_until

SOURCE = """\
from pathlib import Path

from tidelog import App, GiveUp, JobContext, StrictContext

app = App()


@app.job("refund", queue="refunds")
async def refund(number: int) -> None:
    Path(f"refunded-{number}").touch()


@app.job("remind", queue="orders")
async def remind() -> None:
    Path("reminded").touch()


@app.job("sign-up", queue="orders")
async def sign_up(ctx: JobContext) -> None:
    ctx.follow_up(remind.job(), delay=86_400)
    await ctx.client.enqueue(remind.job(), key="without-key", delay=86_400)
    await ctx.client.enqueue(remind.job(), key="other-key", delay=86_400, concurrency_key="smtp")


@app.job("order", queue="orders")
async def order(ctx: StrictContext, number: int) -> None:
    await ctx.on_cancel("charge", refund.job(number))
    if number == 1:
        raise GiveUp("sold out")
    await ctx.wait_for("packed", timeout=86_400)
"""


def fill(site):
    """The tenant acme is suspended, and has a backlog, a waiting order and a dead letter."""
    for number, tenant in enumerate(["acme", "acme", "globex"]):
        site.enqueue("order", f"orders/{number}", {"number": number}, "--concurrency-key", tenant)
    site.enqueue("sign-up", "orders/sign-up", {}, "--concurrency-key", "acme")
    wait_until(lambda: site.job("orders/0")["wait"] and site.job("orders/2")["wait"])
    assert site.ended("orders/1")["state"] == "DeadLettered"
    site.ended("orders/sign-up")
    site.json("keys", "orders", "--key", "acme", "--limit", "5")
    site.json("keys", "--all-queues", "--key", "acme", "--pause")
    site.enqueue("remind", "orders/backlog", {}, "--concurrency-key", "acme")


def suspended(site):
    return [each["key"] for each in site.json("keys", "--all-queues")["keys"]]


def test_a_removal_asks_survives_interruptions_and_says_what_is_left(embedded):
    site = embedded.having(archive="on")
    (site.folder / "orders.py").write_text(SOURCE, encoding="utf-8")
    with site.start("up", "orders:app", "--no-monitor") as up:
        up.expect("Tidelog is up")
        fill(site)
        unconfirmed = site.run("remove-tenant", "acme")
        assert unconfirmed.exit_code == 2
        assert "end 4 unfinished jobs" in unconfirmed.stderr
        assert site.json("remove-tenant", "acme", "--dry-run")["jobs"] == {"orders": 6}

        site.json("pause", "refunds")
        with site.start("remove-tenant", "acme", "--yes") as removal:
            wait_until(lambda: site.json("jobs", "--queue", "refunds")["jobs"])
            removal.signal(signal.SIGINT)
            removal.expect("The key stays suspended")
        assert suspended(site) == ["acme"]
        stuck = site.run("remove-tenant", "acme", "--yes", "--timeout", "3")
        assert stuck.exit_code == 1
        assert "tidelog resume refunds" in stuck.stderr

        site.json("resume", "refunds")
        done = site.run("remove-tenant", "acme", "--yes", "--actor", "ann")
        assert done.exit_code == 0, done.output
        for part in ("--tag tidelog.started-for=acme", "jobs forever", "The archive keeps its jobs", "erase"):
            assert part in done.stdout
        assert sorted(path.name for path in site.folder.glob("re*ed*")) == ["refunded-0", "refunded-1"]
        assert {job["job_id"] for job in site.json("jobs")["jobs"]} == {"orders/2", "orders/other-key"}
        assert len(site.json("jobs", "--archived", "--concurrency-key", "acme")["jobs"]) == 7
        actors = site.run("sql", "--plain", "SELECT DISTINCT actor FROM tidelog.audit WHERE action = 'purge'")
        assert actors.stdout.split()[-1] == "ann"
        repeat = site.run("remove-tenant", "acme")
        assert (repeat.exit_code, "no job, schedule or control left" in repeat.stdout) == (0, True)
        misspelt = site.run("remove-tenant", "Acme", "--yes")
        assert (misspelt.exit_code, "Check its spelling" in misspelt.stderr) == (1, True)
