"""What a failure, a batch and a join keep, and that everything is purged in the end."""

import pickle
from datetime import timedelta

import pytest

from tidelog import (
    App,
    Duplicate,
    GiveUp,
    JobContext,
    JobPurged,
    NotRevivable,
    Repair,
    Retry,
    Settings,
    Signal,
    StrictContext,
    WaitTimeout,
    Workflow,
)
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.testing import Harness

DAY = timedelta(days=1)
SECOND = timedelta(seconds=1)
WORKER = WorkerSettings(queues=("a", "b", "f"))
"""Each queue is in another one of three partitions."""

app = App()
broken: set[str] = set()
paid: list[str] = []


@app.job("work", queue="a", retry=Retry(1))
async def work(ctx: JobContext, parents: tuple[str, ...] = ()) -> int:
    if ctx.job_id in broken:
        raise GiveUp("the service is down")
    return 1 + sum([await ctx.dependency_output(parent) for parent in parents])


@app.job("saga", queue="a", retry=Retry(1))
async def saga(ctx: StrictContext) -> None:
    await ctx.on_cancel("room", work.job())
    raise GiveUp("the agency refuses")


@app.job("chain", queue="a", retry=Retry(1))
async def chain(ctx: StrictContext, queues: list[str], timeout: float | None = None) -> None:
    await ctx.step("begin", int)
    if queues:
        await ctx.call("next", chain.job(queues[1:]), queue=queues[0], timeout=timeout)
    await ctx.sleep("forever", 999 * DAY)


@app.job("racer", queue="a", retry=Retry(1))
async def racer(ctx: StrictContext, queue: str, fails: bool) -> None:
    async def timer():
        await ctx.sleep("timer", 60)
        if fails:
            raise GiveUp("too slow")

    await ctx.race("first", child=ctx.call("slow", chain.job(["f"]), queue=queue), timer=timer())
    await ctx.sleep("rest", 7 * DAY)


@app.job("patient", queue="a", retry=Retry(1))
async def patient(ctx: StrictContext, queue: str) -> None:
    await ctx.gather(ctx.call("slow", chain.job(["f"]), queue=queue, timeout=60), ctx.sleep("rest", 3 * DAY))


@app.job("payout", queue="a", retry=Retry(1))
async def payout(ctx: JobContext) -> None:
    async for member in ctx.members():
        paid.append(member.job_id)  # noqa: PERF401  each wage is paid at once


@app.job("payout-in-a-thread", queue="a", retry=Retry(1))
def payout_in_a_thread(ctx: JobContext) -> None:
    paid.extend(member.job_id for member in ctx.members_blocking())


@app.job("read", queue="a", retry=Retry(1))
async def read(ctx: JobContext, job_id: str) -> object:
    if ctx.job_id in broken:
        raise GiveUp("the service is down")
    try:
        return await ctx.dependency_output(job_id)
    except WaitTimeout as error:
        copied = pickle.loads(pickle.dumps(error)) if isinstance(error, JobPurged) else error  # noqa: S301
        return [isinstance(error, JobPurged), error.job_id, error.record, str(copied)]


@pytest.fixture(autouse=True)
def _all_works():
    broken.clear()
    paid.clear()


def harness(**options):
    return Harness(app, partitions=3, worker=WORKER, **options)


@pytest.fixture
async def h():
    async with harness() as opened:
        yield opened


@pytest.fixture(params=["a", "b"], ids=["one partition", "two partitions"])
def other(request):
    return request.param


def kept(h):
    return {job.job_id.partition("/")[2] for job in h.jobs()}


async def start_diamond(h, other, failing=None, **options):
    """`failure` reads `source`. `merge` waits for `failure` and `sibling`, and `report` for `merge`."""
    broken.add("a/failure")
    source = await h.enqueue(work.job(), key="source", queue=other)
    if "order_key" not in options:
        options["parents"] = [source]
    failure = await h.enqueue(failing or work.job(), key="failure", queue="a", **options)
    sibling = await h.enqueue(work.job(), key="sibling")
    merge = await h.enqueue(work.job(), key="merge", queue=other, parents=[failure, sibling])
    await h.enqueue(work.job(), key="report", parents=[merge])
    await h.enqueue(work.job(), key="bystander", queue=other)


DIAMOND = {"source", "failure", "sibling", "merge", "report"}


# Failures


async def test_a_failure_keeps_its_parents_its_dependents_and_their_parents_exactly_as_long_as_itself(
    h, other
):
    await start_diamond(h, other)
    await h.advance(DAY)
    assert kept(h) == DIAMOND
    await h.advance(13 * DAY - SECOND)
    assert kept(h) == DIAMOND
    await h.advance(SECOND)
    assert kept(h) == set()


async def test_a_job_that_fails_again_keeps_the_dependents_that_were_never_revived(h, other):
    await start_diamond(h, other)
    await h.advance(13 * DAY)
    await h.requeue("a/failure")
    await h.advance(14 * DAY - SECOND)
    assert kept(h) == DIAMOND
    await h.advance(SECOND)
    assert kept(h) == set()


async def test_the_dependents_can_be_revived_for_a_day_after_a_repair_that_has_taken_weeks(h, other):
    await start_diamond(h, other)
    await h.advance(13 * DAY)
    broken.clear()
    await h.requeue("a/failure")
    await h.reschedule("a/failure", due=h.now + 20 * DAY)
    await h.advance(21 * DAY - SECOND)
    for job_id in (f"{other}/merge", "a/report"):
        await h.revive(job_id)
    await h.run_due()
    assert h.job("a/report").state == "Succeeded"


@pytest.mark.parametrize("reason", ["undos", "order key"])
async def test_a_dead_letter_that_waits_for_an_operator_keeps_the_others_beyond_14_days(h, other, reason):
    if reason == "undos":
        await start_diamond(h, other, saga.job())
    else:
        await start_diamond(h, other, order_key="customer")
    await h.advance(60 * DAY)
    assert kept(h) >= (DIAMOND if reason == "undos" else DIAMOND - {"source"})
    await h.purge("a/failure", drop_undos=True)
    await h.advance(DAY)
    assert kept(h) == set()


async def test_a_dependent_that_is_enqueued_after_the_failure_is_kept_as_long_as_that_failure(h, other):
    await start_diamond(h, other)
    await h.advance(5 * DAY)
    await h.enqueue(work.job(), key="late", queue="f", parents=[f"{other}/merge"])
    await h.enqueue(work.job(), key="later", queue="f", parents=["f/late"])
    await h.advance(9 * DAY - SECOND)
    assert kept(h) == DIAMOND | {"late", "later"}
    await h.advance(SECOND)
    assert kept(h) == set()


async def test_a_failed_hook_keeps_the_dead_letter_that_has_started_it(h, other):
    broken.update({"a/failure", f"{other}/hook"})
    failure = await h.enqueue(work.job(), key="failure")
    await h.enqueue(work.job(), key="hook", queue=other, parents=[failure], mode="OnFailure", delay=5 * DAY)
    await h.advance(19 * DAY - SECOND)
    assert kept(h) == {"failure", "hook"}
    await h.advance(SECOND)
    assert kept(h) == set()


@pytest.mark.parametrize("queues", [["a", "a"], ["b", "f"]])
async def test_a_failed_caller_keeps_the_cancelled_jobs_below_it(h, queues):
    await h.enqueue(chain.job(queues, timeout=3_600), key="caller")
    await h.advance(3_600)
    await h.advance(14 * DAY - SECOND)
    assert [job.state for job in h.jobs()] == ["DeadLettered", "Cancelled", "Cancelled"]
    await h.advance(SECOND)
    assert kept(h) == set()


async def test_a_child_that_has_timed_out_stays_although_its_caller_fails_days_later(h, other):
    await h.enqueue(patient.job(other))
    await h.advance(17 * DAY - SECOND)
    assert [job.state for job in h.jobs()] == ["DeadLettered", "Cancelled", "Cancelled"]
    await h.advance(SECOND)
    assert kept(h) == set()


async def test_a_second_failure_keeps_a_late_dependent_but_no_job_that_was_revived(h, other):
    broken.add("a/failure")
    await h.enqueue(work.job(), key="failure")
    for key in ("merge", "revived"):
        await h.enqueue(work.job(), key=key, queue=other, parents=["a/failure"])
    await h.advance(13 * DAY)
    await h.requeue("a/failure")
    await h.advance(2 * DAY)
    await h.enqueue(work.job(), key="late", queue=other, parents=[f"{other}/merge"])
    broken.clear()
    await h.requeue("a/failure")
    await h.revive(f"{other}/revived")
    await h.advance(2 * DAY)
    assert kept(h) == {"merge", "late"}


async def test_a_quarantined_job_keeps_the_others_for_its_own_retention_time(other):
    async with harness(retention=Settings(retention_quarantined="3d")) as h:
        await start_diamond(h, other, "not-deployed")
        await h.advance(3 * DAY - SECOND)
        assert kept(h) == DIAMOND
        await h.advance(SECOND)
        assert kept(h) == set()


# The mirror image


async def test_work_that_an_operator_has_cancelled_is_purged_after_a_day(h, other):
    await start_diamond(h, other, delay=60)
    caller = await h.enqueue(chain.job([other, "f"]))
    async with h.batch(work.job()) as batch:
        member = await batch.enqueue(work.job(), delay=60)
    await h.run_due()
    for job_id in ("a/failure", caller, member):
        await h.cancel(job_id)
    await h.advance(DAY - SECOND)
    assert len(h.jobs()) == 11
    await h.advance(SECOND)
    assert kept(h) == set()


@pytest.mark.parametrize(("fails", "days"), [(False, 1), (True, 14)])
async def test_the_losers_of_a_race_stay_only_if_its_winner_has_failed(h, other, fails, days):
    await h.enqueue(racer.job(other, fails))
    await h.advance(60)
    await h.advance(days * DAY - SECOND)
    assert len(h.jobs(state="Cancelled")) == 2
    await h.advance(SECOND)
    assert not h.jobs(state="Cancelled")


async def test_a_batch_that_is_repaired_at_once_is_purged_a_day_after_its_success(h):
    await repair_batch(h, work.job(), 3, purged=[])
    await h.advance(DAY)
    assert kept(h) == set()


async def test_a_purge_by_hand_is_immediate_and_frees_the_key(h, other):
    await start_diamond(h, other)
    async with h.batch(work.job(), key="batch") as batch:
        await batch.enqueue(work.job(), key="member")
    broken.add("a/batch")
    await h.advance(2 * DAY)
    for job_id in (f"{other}/source", f"{other}/merge", "a/member"):
        await h.purge(job_id)
        assert h.job(job_id) is None
    await h.enqueue(work.job(), key="merge", queue=other, on_duplicate="raise")


async def is_taken(h, key):
    try:
        await h.enqueue(work.job(), key=key, on_duplicate="raise")
    except Duplicate:
        return True
    return False


async def test_a_purge_by_filter_keeps_only_the_keys_of_succeeded_jobs(h):
    broken.add("a/failed")
    for key in ("succeeded", "failed", "cancelled"):
        await h.enqueue(work.job(), key=key)
    await h.client.cancel("a/cancelled")
    await h.advance(DAY / 2)
    assert (await h.client.jobs(queue="a").purge()).done == 3
    assert h.jobs() == []
    assert [await is_taken(h, key) for key in ("succeeded", "failed", "cancelled")] == [True, False, False]
    await h.advance(91 * DAY)
    assert not await is_taken(h, "succeeded")


@pytest.mark.parametrize("purges", ["filter", "filter filter", "filter id", "id filter"])
async def test_a_parent_whose_purge_waits_keeps_its_key_unless_it_was_named(h, purges):
    parent = await h.enqueue(work.job(), key="parent")
    await h.enqueue(work.job(), key="child", parents=[parent], delay=3_600)
    await h.advance(SECOND)
    for purge in purges.split():
        await (h.purge(parent) if purge == "id" else h.client.jobs(queue="a").purge())
    assert h.job(parent) is not None
    await h.advance(7_200 * SECOND)
    assert h.job(parent) is None
    assert await is_taken(h, "parent") is ("id" not in purges)


@pytest.mark.parametrize("has_failed", [False, True])
async def test_an_endless_chain_does_not_pile_up(h, other, has_failed):
    broken.add("a/night-0" if has_failed else "")
    last = await h.enqueue(work.job(), key="night-0")
    for night in range(1, 40):
        await h.advance(0.75 * DAY)
        last = await h.enqueue(
            work.job(), key=f"night-{night}", queue=("a", other)[night % 2], parents=[last]
        )
    assert kept(h) == {"night-38", "night-39"}


@pytest.mark.parametrize("settings", [{}, {"remember": "1h"}, {"retention_dead_lettered": "180d"}], ids=str)
async def test_the_rule_holds_however_long_keys_are_remembered(other, settings):
    async with harness(retention=Settings(**settings)) as h:
        await start_diamond(h, other)
        async with h.batch(work.job(), key="batch") as batch:
            await batch.enqueue(work.job(), key="member")
        broken.add("a/batch")
        await h.advance(DAY)
        assert kept(h) == DIAMOND | {"batch", "member"}


async def test_a_weekly_batch_that_has_failed_keeps_the_keys_of_its_members_until_they_are_purged():
    weekly = App(Settings(remember="1h"))
    weekly.job("nothing")(lambda: None)
    async with Harness(weekly) as h:
        async with h.batch("not-deployed") as batch:
            await batch.enqueue("nothing", {}, key="monday")
        await h.advance(7 * DAY)
        assert [job.state for job in h.jobs()] == ["Quarantined", "Succeeded"]
        with pytest.raises(Duplicate):
            await h.enqueue("nothing", {}, key="monday", on_duplicate="raise")
        await h.purge("default/monday")
        await h.enqueue("nothing", {}, key="monday", on_duplicate="raise")


# Batches


async def test_a_batch_keeps_nested_members_as_long_as_it_exists(h):
    async with h.batch(work.job(), key="country") as country:
        region = await h.enqueue(work.job(), key="region", batch=True, member_of=country.job_id)
        await h.enqueue(work.job(), key="shop", member_of=region)
        await h.close_batch(region)
        await country.enqueue(work.job(), key="slow", delay=3 * DAY)
    await h.advance(4 * DAY - SECOND)
    assert kept(h) == {"country", "region", "shop", "slow"}
    await h.advance(SECOND)
    assert kept(h) == set()


async def test_a_batch_has_14_days_from_its_own_end_however_early_its_member_has_failed(h):
    broken.add("a/early")
    async with h.batch(work.job(), key="batch") as batch:
        await batch.enqueue(work.job(), key="early")
        await batch.enqueue(work.job(), key="late", delay=20 * DAY)
    await h.advance(34 * DAY - SECOND)
    assert kept(h) == {"batch", "early", "late"}
    await h.advance(SECOND)
    assert kept(h) == set()


async def test_the_members_of_a_batch_that_is_purged_by_hand_follow_it(h):
    broken.add("a/batch")
    async with h.batch(work.job(), key="batch") as batch:
        await batch.enqueue(work.job())
    await h.advance(2 * DAY)
    await h.purge("a/batch")
    await h.run_due()
    assert kept(h) == set()


# Workflows


def wide(count, other, **options):
    """`sum` reads all parts, of which the last one takes 40 days."""
    workflow = Workflow("wide", key="1")
    parts = [workflow.add(f"{number}", work.job(), queue=other) for number in range(count - 1)]
    parts.append(workflow.add("slow", work.job(), queue=other, delay=40 * DAY))
    workflow.add("sum", work.job(tuple(parts)), after=parts, **options)
    return workflow


@pytest.mark.parametrize("count", [17, 257])
async def test_a_job_reads_all_its_parents_and_then_lets_them_go(h, other, count):
    await h.start_workflow(wide(count, other))
    await h.advance(40 * DAY)
    assert h.job("a/wide:1:sum").output_value == count + 1
    assert {job.job_id for job in h.jobs(wire_name="work")} == {"a/wide:1:sum", f"{other}/wide:1:slow"}
    await h.advance(DAY)
    assert kept(h) == set()


async def test_a_repaired_job_keeps_all_its_parents_however_long_it_waits_again(h, other):
    broken.add(f"{other}/wide:1:slow")
    await h.start_workflow(wide(17, other, signal=Signal("approved")))
    await h.advance(53 * DAY)
    broken.clear()
    await h.repair_workflow("wide:1")
    await h.advance(50 * DAY)
    await h.signal("approved", queue="a")
    await h.run_due()
    assert h.job("a/wide:1:sum").output_value == 18
    await h.advance(DAY)
    assert kept(h) == set()


@pytest.mark.parametrize("count", [17, 257])
async def test_a_cancelled_workflow_lets_its_parents_go(h, other, count):
    await h.start_workflow(wide(count, other))
    await h.advance(2 * DAY)
    await h.cancel_workflow("wide:1")
    await h.run_due()
    assert not h.jobs(wire_name="work", state="Succeeded")


# What is gone is loud


async def repair_batch(h, job, members, purged):
    """The batch is cancelled because of its first member, and revived after some others were purged."""
    broken.add("a/0")
    async with h.batch(job, key="batch") as batch:
        for number in range(members):
            await batch.enqueue(work.job(), key=f"{number}")
    await h.run_due()
    for job_id in purged:
        await h.purge(job_id)
    broken.clear()
    await h.requeue("a/0")
    await h.revive("a/batch")
    await h.run_due()
    return h.job("a/batch")


@pytest.mark.parametrize("handler", [payout, payout_in_a_thread])
async def test_nobody_gets_a_member_if_one_is_missing(h, handler):
    batch = await repair_batch(h, handler.job(), 3, purged=["a/2"])
    problem = "The batch a/batch has only 2 of its 3 members: the others were purged."
    assert (batch.state, problem in batch.terminal_cause, paid) == ("DeadLettered", True, [])
    with pytest.raises(JobPurged, match=problem):
        await anext(h.client.members("a/batch"))


async def test_members_raises_for_an_unknown_batch_but_not_for_a_whole_or_an_open_one(h):
    async with h.batch(work.job(), key="batch") as batch:
        await batch.enqueue(work.job())
        assert len([member async for member in h.client.members("a/batch")]) == 1
    await h.run_due()
    assert len([member async for member in h.client.members("a/batch")]) == 1
    with pytest.raises(JobPurged, match="The batch a/unknown does not exist"):
        await anext(h.client.members("a/unknown"))


@pytest.mark.parametrize("count", [1, 17])
async def test_the_read_of_a_purged_parent_fails_within_seconds(h, other, count):
    workflow = Workflow("import", key="1")
    parts = [workflow.add(f"{number}", work.job(), queue=other) for number in range(count)]
    reader = workflow.add("reader", read.job(parts[0]), after=parts)
    broken.add(reader)
    await h.start_workflow(workflow)
    await h.run_due()
    await h.purge(parts[0])
    broken.clear()
    await h.requeue(reader)
    await h.advance(2)
    message = f"The parent {parts[0]} was purged with its output. No retry helps: enqueue the work again."
    assert h.job(reader).output_value == [True, parts[0], None, message]


async def test_the_read_of_another_job_still_waits_until_that_is_enqueued(h):
    readers = [await h.enqueue(read.job(job_id)) for job_id in ("a/late", "a/never")]
    await h.advance(20)
    await h.enqueue(work.job(), key="late")
    await h.advance(10)
    late, never = (h.job(job_id).output_value for job_id in readers)
    assert (late, never[0], "did not end within 30 s" in never[3]) == (1, False, True)


@pytest.mark.parametrize("count", [2, 17])
async def test_a_repair_names_the_jobs_that_it_leaves_and_the_reasons(h, other, count, caplog):
    workflow = Workflow("import", key="1")
    parts = [workflow.add(f"{number}", work.job(), queue=other) for number in range(count)]
    workflow.add("sum", work.job(), after=parts)
    workflow.add("report", work.job(), after="sum")
    workflow.add("hook", work.job(), after="0", mode="OnFailure")
    extra = workflow.add("extra", work.job(), delay=60)
    broken.add(parts[1])
    await h.start_workflow(workflow)
    await h.cancel(extra, actor="ann")
    await h.run_due()
    await h.purge(parts[0])
    repair = await h.repair_workflow("import:1")
    assert repair == Repair([parts[1]], [])
    assert repair.left == {
        "a/import:1:extra": "was cancelled with the cause 'ann', which no repair takes back.",
        "a/import:1:sum": f"cannot be revived: its parent {parts[0]} was purged. Enqueue the work again.",
        "a/import:1:report": "cannot be revived: its parent a/import:1:sum is Cancelled. Requeue or revive"
        " parents first.",
    }
    assert f"a/import:1:sum cannot be revived: its parent {parts[0]} was purged" in caplog.text
    requeued, revived = repair
    assert (requeued, revived, pickle.loads(pickle.dumps(repair)).left) == ([parts[1]], [], repair.left)  # noqa: S301


async def test_a_refused_revive_says_why(h):
    broken.add("a/member")
    async with h.batch(work.job(), key="batch") as batch:
        await batch.enqueue(work.job(), key="member")
    await h.enqueue(work.job(), key="mail", parents=["a/member"], unique_key="mail")
    await h.run_due()
    await h.enqueue(work.job(), key="rival", unique_key="mail", delay=60)
    await h.requeue("a/member")
    with pytest.raises(NotRevivable, match="a/mail cannot be revived: a/rival has its unique key"):
        await h.revive("a/mail")
    await h.cancel("a/member")
    with pytest.raises(NotRevivable, match="a member that has not succeeded was purged, or cancelled"):
        await h.revive("a/batch")


# The harness


async def test_a_harness_takes_a_retention_only_if_the_test_gives_it_one():
    settings = Settings(retention_succeeded="1h", remember="2h")
    own = App(settings)
    own.job("nothing")(lambda: None)
    for options, hours in (({}, 24), ({"retention": own.settings}, 1)):
        async with Harness(own, **options) as h:
            await h.enqueue("nothing", {}, key="once")
            await h.advance(hours * 3_600 - 1)
            assert kept(h) == {"once"}
            await h.advance(1)
            assert kept(h) == set()
            with pytest.raises(Duplicate):
                await h.enqueue("nothing", {}, key="once", on_duplicate="raise")
    with pytest.raises(TypeError, match=r"write Settings\(retention_succeeded="):
        Harness(own, retention="1h")
