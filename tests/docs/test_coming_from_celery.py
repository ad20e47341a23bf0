"""The translations of docs/coming-from.md do what the Celery programs did."""

import asyncio
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from celery.schedules import crontab
from tests.docs.blocks import ROOT, blocks_of

from tidelog import App, CallFailed, GiveUp, JobContext, JobFailed, StrictContext, WaitTimeout, Workflow
from tidelog.testing import SyncHarness

COMING_FROM = ROOT / "docs/coming-from.md"
WORKFLOWS = ROOT / "docs/how-to/workflows.md"
CHAIN = ["orders", "customers", "report", "send"]


def task(fails: bool) -> None:
    if fails:
        raise GiveUp("the source is down")


def chain_of(app: App, names: list[str], failing: str | None) -> Workflow:
    step = app.job("task")(task)
    workflow = Workflow("report", key="monday")
    for number, name in enumerate(names):
        workflow.add(name, step.job(name == failing), after=names[:number][-1:])
    return workflow


def run(app: App, workflow: Workflow) -> None:
    with SyncHarness(app) as h:
        h.start_workflow(workflow)
        h.run_until_idle()


@pytest.mark.parametrize("failing", [*CHAIN, None])
def test_the_hook_of_a_chain_runs_once_whichever_job_fails(failing: str | None) -> None:
    app = App()
    alerts = []

    @app.job("alert")
    def alert() -> None:
        alerts.append("failed")

    [options] = re.findall(r"add a last job with `(.+?)`", WORKFLOWS.read_text(encoding="utf-8"))
    workflow = chain_of(app, CHAIN, failing)
    workflow.add("alert", alert.job(), **eval(f"dict({options})"))  # noqa: S307 - a page of this repository
    run(app, workflow)
    assert alerts == (["failed"] if failing else [])


@pytest.fixture
def observed_app() -> App:
    """An application with the guide's observer."""
    app = App()
    [block] = [block for block in blocks_of(WORKFLOWS) if block.title == "alerts.py"]
    exec(block.source.replace("from shop import app\n", ""), {"app": app, "__name__": "alerts"})  # noqa: S102
    return app


@pytest.mark.parametrize("failing", ["0", "17", "39", None])
def test_the_observer_alerts_for_a_long_chain(observed_app: App, failing: str | None, capsys) -> None:
    run(observed_app, chain_of(observed_app, [str(number) for number in range(40)], failing))
    alert = f"report:monday has failed at default/report:monday:{failing}\n"
    assert capsys.readouterr().out == (alert if failing else "")


def test_the_observer_alerts_again_after_a_repair_and_not_for_other_jobs(observed_app: App, capsys) -> None:
    workflow = chain_of(observed_app, CHAIN, "send")
    with SyncHarness(observed_app) as h:
        h.enqueue("task", {"fails": True})
        h.start_workflow(workflow)
        h.run_until_idle()
        h.repair_workflow(workflow.id)
        h.run_until_idle()
    assert capsys.readouterr().out == 2 * "report:monday has failed at default/report:monday:send\n"


@pytest.mark.parametrize("failing", CHAIN)
def test_a_chain_of_calls_catches_the_failure_of_each(failing: str) -> None:
    app = App()
    step = app.job("task")(task)

    @app.job("chain")
    async def chain(ctx: StrictContext) -> str:
        try:
            for name in CHAIN:
                await ctx.call(name, step.job(name == failing))
        except CallFailed as failure:
            return failure.name
        return "nothing"

    with SyncHarness(app) as h:
        assert h.call(chain.job()) == failing


def runs_in_celery(schedule: crontab, start: datetime, end: datetime) -> Iterator[datetime]:
    last = start
    while True:
        schedule.nowfun = lambda now=last: now
        last += schedule.remaining_estimate(last)
        if last > end:
            return
        yield last


def test_the_crontab_with_a_day_and_a_weekday_fires_as_in_celery() -> None:
    row = r'^\| `(crontab\(0.+?)` \| `"(.+?)"`'
    [(in_celery, cron)] = re.findall(row, COMING_FROM.read_text(encoding="utf-8"), re.MULTILINE)
    app = App()
    runs = []

    @app.job("bill")
    async def bill(ctx: JobContext) -> None:
        runs.append(ctx.due_time)

    app.schedule("default/bill", cron, bill.job())
    with SyncHarness(app) as h:
        start = h.now.astimezone(UTC)
        h.advance(timedelta(days=365))
        end = h.now
    assert len(runs) == 12
    assert runs == list(runs_in_celery(eval(in_celery), start, end))  # noqa: S307 - a page of this repository


def test_the_result_of_a_parent_keeps_its_type_unless_it_is_read_as_json() -> None:
    app = App()
    read = {}

    @app.job("price")
    async def price() -> Decimal:
        return Decimal("19.99")

    @app.job("total")
    async def total(ctx: StrictContext, parent: str) -> None:
        read["result"] = await ctx.client.result(parent, price)
        read["json"] = await ctx.dependency_output(parent)
        read["call"] = await ctx.call("again", price.job())

    with SyncHarness(app) as h:
        parent = h.enqueue(price.job())
        h.call(total.job(parent), parents=[parent])
    assert read == {"result": Decimal("19.99"), "call": Decimal("19.99"), "json": "19.99"}


def test_a_plain_handler_reads_a_parent_that_has_failed() -> None:
    app = App()
    step = app.job("task")(task)

    @app.job("clean-up")
    def clean_up(ctx: JobContext, parent: str) -> str:
        with pytest.raises(JobFailed):
            ctx.sync_client.result(parent, step)
        with pytest.raises(JobFailed) as failure:
            ctx.dependency_output_blocking(parent)
        return failure.value.state

    with SyncHarness(app) as h:
        parent = h.enqueue(step.job(fails=True))
        assert h.call(clean_up.job(parent), parents=[parent], mode="OnAnyTerminal") == "DeadLettered"


@pytest.mark.parametrize(("delay", "warnings"), [(0, 0), (10, 1)])
def test_reading_a_result_warns_only_if_it_holds_the_slot(delay: int, warnings: int, caplog) -> None:
    app = App()
    step = app.job("task")(task)

    @app.job("read")
    async def read(ctx: JobContext, other: str) -> None:
        await ctx.client.result(other, step)
        await asyncio.sleep(10)  # on virtual time

    with SyncHarness(app) as h:
        other = h.enqueue(step.job(fails=False), delay=delay)
        h.run_due()
        h.call(read.job(other))
    assert caplog.text.count("holds a slot") == warnings


def test_a_result_that_times_out_quickly_warns_too(caplog) -> None:
    app = App()
    step = app.job("task")(task)

    @app.job("read")
    async def read(ctx: JobContext, other: str) -> None:
        with pytest.raises(WaitTimeout):
            await ctx.client.result(other, step, timeout=1)

    with SyncHarness(app) as h:
        h.call(read.job(h.enqueue(step.job(fails=False), delay=10)))
    assert caplog.text.count("holds a slot") == 1


@pytest.mark.parametrize("method", ["call", "wait"])
def test_the_other_waits_of_a_handler_warn_at_once(method: str, caplog) -> None:
    app = App()
    step = app.job("task")(task)

    @app.job("hold")
    async def hold(ctx: JobContext) -> None:
        if method == "call":
            await ctx.client.call(step.job(fails=False))
        else:
            await ctx.client.wait(await ctx.client.enqueue(step.job(fails=False)))

    with SyncHarness(app) as h:
        h.call(hold.job())
    assert caplog.text.count("holds a slot") == 1
