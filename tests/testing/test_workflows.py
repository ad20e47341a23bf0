"""Workflows: steps, joins, repair, cancellation, and the graph of the command line."""

from collections.abc import Iterator

import pytest

from tidelog import App, JobContext, JobState, NewJob, ObserverContext, Retry, TooManyParents, Workflow
from tidelog.cli.workflow import draw
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.testing import Harness

app = App()
WORKER = WorkerSettings(queues=("default", "crm", "warehouse"))
ran: list[str] = []
broken: set[str] = set()


@app.job("work", retry=Retry(max_attempts=1))
async def work(ctx: JobContext) -> str:
    name = ctx.job_id.rpartition(":")[2]
    if name in broken:
        raise ValueError(f"{name} is broken")
    ran.append(name)
    return name


@pytest.fixture(autouse=True)
def _all_works() -> Iterator[None]:
    ran.clear()
    broken.clear()
    yield
    broken.clear()


def imports(**options: str) -> Workflow:
    """Orders and customers are loaded together, from two queues."""
    workflow = Workflow("import", key="1")
    workflow.add("extract", work.job())
    workflow.add("orders", work.job(), after="extract")
    workflow.add("customers", work.job(), after="extract", queue="crm")
    workflow.add("load", work.job(), after=["orders", "customers"], queue="warehouse")
    workflow.add("report", work.job(), after="load", **options)  # type: ignore[arg-type]
    return workflow


async def test_steps_run_after_those_that_they_name() -> None:
    async with Harness(app, worker=WORKER) as h:
        assert await h.start_workflow(imports()) == "import:1"
        await h.run_due()
        assert (ran[0], set(ran[1:3]), ran[3:]) == ("extract", {"orders", "customers"}, ["load", "report"])
        await h.start_workflow(imports())
        assert await h.run_due() == 0, "it was started already"
        found = await h.workflow("import:1")
        assert found is not None
        assert (found.has_ended, found.counts[JobState.SUCCEEDED]) == (True, 5)
        assert found.steps["load"].parents == ("default/import:1:orders", "crm/import:1:customers")
        assert await h.workflow("import:2") is None


async def test_a_repaired_workflow_goes_on_where_it_broke() -> None:
    broken.add("customers")
    async with Harness(app, worker=WORKER) as h:
        await h.start_workflow(imports())
        await h.run_until_idle()
        assert ran == ["extract", "orders"]
        broken.clear()
        await h.requeue("crm/import:1:customers")  # as if a repair was interrupted here
        repair = await h.repair_workflow("import:1", actor="ann")
        assert repair == ([], ["warehouse/import:1:load", "default/import:1:report"])
        await h.run_due()
        assert ran[2:] == ["customers", "load", "report"]
        assert await h.repair_workflow("import:1") == ([], [])


async def test_a_repair_leaves_what_an_operator_has_cancelled() -> None:
    async with Harness(app, worker=WORKER) as h:
        await h.start_workflow(imports())
        await h.cancel("crm/import:1:customers", actor="ann")
        await h.run_due()
        assert await h.repair_workflow("import:1") == ([], [])
        assert ran == ["extract", "orders"]


async def test_a_step_waits_for_any_number_of_others() -> None:
    """Also after a repair, through the jobs that join them."""
    broken.add("part-299")
    workflow = Workflow("big")
    parts = [workflow.add(f"part-{number}", work.job()) for number in range(300)]
    workflow.add("sum", work.job(), after=parts)
    workflow.add("always", work.job(), after=parts, mode="OnAnyTerminal")
    with pytest.raises(TooManyParents):
        workflow.add("apologise", work.job(), after=parts, mode="OnFailure")
    async with Harness(app, worker=WORKER) as h:
        await h.start_workflow(workflow)
        await h.run_until_idle()
        assert (len(ran), ran[-1]) == (300, "always")
        broken.clear()
        repair = await h.repair_workflow(workflow.id)
        assert list(map(len, repair)) == [1, 1], "only steps are counted"
        await h.run_due()
        assert ran[300:] == ["part-299", "sum"]
        found = await h.workflow(workflow.id)
        assert found is not None
        assert (found.has_ended, sum(found.counts.values())) == (True, 302)
        assert found.steps["sum"].parents == tuple(parts)


async def test_nothing_starts_while_a_workflow_is_cancelled() -> None:
    async with Harness(app, worker=WORKER) as h:
        await h.start_workflow(imports(mode="OnAnyTerminal"))
        assert len(await h.cancel_workflow("import:1", actor="ann")) == 5
        assert await h.run_until_idle() == 0
        assert h.assert_state("default/import:1:report", "Cancelled").terminal_cause == "ann"
        assert await h.cancel_workflow("import:1") == []


@app.job("crawl", retry=Retry(max_attempts=1))
async def crawl(ctx: JobContext, depth: int) -> None:
    if str(depth) in broken:
        raise ValueError(f"page {depth} is broken")
    ran.append(str(depth))
    if depth < 3:
        ctx.follow_up(crawl.job(depth + 1), same_batch=True)


async def test_a_step_waits_for_jobs_that_others_start() -> None:
    broken.add("2")
    workflow = Workflow("search", key="1")
    workflow.add("index", work.job(), batch=True)
    workflow.add("crawl", crawl.job(1), member_of="index")
    workflow.add("publish", work.job(), after="index")
    async with Harness(app) as h:
        await h.start_workflow(workflow)
        await h.run_due()
        assert ran == ["1"]
        found = await h.workflow(workflow.id)
        assert found is not None
        assert found.counts[JobState.CANCELLED] == 2
        assert len(found.steps["index"].parents) == 2
        broken.clear()
        assert list(map(len, await h.repair_workflow(workflow.id))) == [1, 2]
        await h.run_due()
        assert ran[1:] == ["2", "3", "index", "publish"]
        found = await h.workflow(workflow.id)
        assert found is not None
        assert (found.has_ended, found.counts[JobState.SUCCEEDED]) == (True, 5)


def test_steps_are_added_after_those_that_they_name() -> None:
    workflow = Workflow("import")
    with pytest.raises(ValueError, match="has no job 'extract' yet"):
        workflow.add("load", work.job(), after="extract")
    workflow.add("extract", work.job())
    with pytest.raises(ValueError, match="already has a job 'extract'"):
        workflow.add("extract", work.job())


async def test_the_graph_shows_what_waits_for_what() -> None:
    broken.add("customers")
    workflow = imports()
    workflow.add("prices", work.job(), after="extract")
    workflow.add("clean-up", work.job(), after=["extract", "report", "prices"], mode="OnAnyTerminal")
    async with Harness(app, worker=WORKER) as h:
        await h.start_workflow(workflow)
        await h.run_until_idle()
        found = await h.workflow(workflow.id)
    assert found is not None
    assert draw(found) == [
        "import:1: 4 Succeeded, 2 Cancelled, 1 DeadLettered",
        "",
        "✓      extract    Succeeded",
        "├─✓    orders     Succeeded",
        "├─│─✗  customers  DeadLettered: ValueError: customers is broken",
        "│ -─┘  load       Cancelled",
        "│ -    report     Cancelled",
        "├─│─✓  prices     Succeeded",
        "✓─┴─┘  clean-up   Succeeded",
    ]


async def test_similar_steps_of_a_large_workflow_share_a_row() -> None:
    broken.add("part-7")
    workflow = Workflow("big", key="1")
    first = workflow.add("split", work.job())
    parts = [workflow.add(f"part-{number}", work.job(), after=first) for number in range(40)]
    workflow.add("sum", work.job(), after=parts)
    async with Harness(app, worker=WORKER) as h:
        await h.start_workflow(workflow)
        await h.run_until_idle()
        found = await h.workflow(workflow.id)
    assert found is not None
    assert draw(found) == [
        "big:1: 40 Succeeded, 1 Cancelled, 1 DeadLettered",
        "",
        "✓  split      Succeeded",
        "✗  work (40)  1 DeadLettered, 39 Succeeded: ValueError: part-7 is broken",
        "-  sum        Cancelled",
    ]


@pytest.mark.parametrize("mode", ["OnSuccess", "OnAnyTerminal"])
async def test_the_remedy_for_too_many_parents_is_a_workflow(mode: str) -> None:
    async with Harness(app) as h:
        parents = [await h.enqueue(work.job(), key=f"part-{number}") for number in range(17)]
        with pytest.raises(TooManyParents, match=r"pass their ids to `Workflow\.add` as `after`"):
            await h.enqueue(work.job(), parents=parents, mode=mode)
        workflow = Workflow("sum")
        workflow.add("last", work.job(), after=parents, mode=mode)
        await h.start_workflow(workflow)
        await h.run_until_idle()
        assert (len(ran), ran[-1]) == (18, "last")


async def test_the_remedy_for_too_many_parents_of_a_failure_hook_is_an_observer() -> None:
    watching, failed = App(), []
    watching.job("work", retry=Retry(max_attempts=1))(work.function)
    workflow = Workflow("big")
    parts = [workflow.add(f"part-{number}", work.job()) for number in range(17)]
    remedy = r'in a `Workflow` too.* an observer with states=\["DeadLettered", "Quarantined"\]'
    with pytest.raises(TooManyParents, match=remedy):
        workflow.add("hook", work.job(), after=parts, mode="OnFailure")
    with pytest.raises(TooManyParents, match=remedy):
        NewJob(work.job(), parents=parts, mode="OnFailure")

    @watching.observer("hook", states=["DeadLettered", "Quarantined"])
    async def hook(ctx: ObserverContext) -> None:
        job = await ctx.job()
        failed.append(job and job.workflow_id)

    broken.add("part-3")
    async with Harness(watching) as h:
        await h.start_workflow(workflow)
        await h.run_until_idle()
    assert failed == [workflow.id]


async def test_jobs_that_wait_for_the_same_jobs_share_their_joins_and_are_repaired_together() -> None:
    workflow = Workflow("wide", key="1")
    parts = [workflow.add(f"part-{number}", work.job(), queue="crm") for number in range(40)]
    for number in range(10):
        workflow.add(f"report-{number}", work.job(), after=parts)
    workflow.add("clean-up", work.job(), after=parts, mode="OnAnyTerminal")
    assert len(workflow.jobs) == 40 + 10 + 1 + 2 * 3
    broken.add("part-7")
    async with Harness(app, worker=WORKER, partitions=3) as h:
        await h.client.start_workflow(workflow)
        await h.advance(60)
        assert [name for name in ran if not name.startswith("part")] == ["clean-up"]
        await h.advance(5 * 86_400)
        broken.clear()
        await h.client.repair_workflow(workflow.id)
        await h.advance(60)
        assert sum(name.startswith("report") for name in ran) == 10
