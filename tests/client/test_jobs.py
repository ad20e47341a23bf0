"""Lists of jobs, and actions on all jobs of a list."""

from datetime import UTC, datetime

import pytest

from tidelog import App, CancelJob, Retry
from tidelog.client.errors import InvalidCommand
from tidelog.client.lists.job_query import BulkResult
from tidelog.testing import Harness
from tidelog_events.replies import Result
from tidelog_postgres.errors import InvalidQuery

pytestmark = pytest.mark.usefixtures("read_model")

app = App()
ONCE = Retry(max_attempts=1)


@app.job("fail", queue="mail", retry=ONCE)
async def fail(number: int = 0) -> None:
    raise ValueError(f"no server for {number}")


@app.job("sleep", queue="naps")
async def sleep() -> str:
    return "rested"


@app.job("explain", queue="mail", retry=ONCE)
async def explain(cancels: bool = False) -> None:
    raise CancelJob("no " * 100) if cancels else ValueError("no address\npostcode is missing")


async def test_lists_have_the_jobs_that_match_all_filters() -> None:
    async with Harness(app) as h, app.client() as client:
        failed = await client.enqueue(fail.job(number=7), tags=["red", ("tenant", "acme")])
        retried = await client.enqueue(fail.job(), retry=Retry(max_attempts=2), workflow_id="flow")
        await h.run_due()
        later = await client.enqueue(sleep.job(), delay=60)

        async def found(**filters: object) -> list[str]:
            return [job.job_id async for job in client.jobs(**filters)]  # type: ignore[arg-type]

        assert await found() == [later, retried, failed]
        assert await found(order="earliest") == [failed, retried, later]
        assert await found(queue="mail", states=["DeadLettered", "Quarantined"]) == [failed]
        assert await found(retrying=True) == await found(workflow_id="flow") == [retried]
        assert await found(any_tags=["blue", {"tenant": "acme"}]) == [failed]
        assert await found(wire_name="sleep", until=datetime(2026, 1, 1, 0, 1, tzinfo=UTC)) == []
        [job] = (await client.jobs(states=["DeadLettered"]).page()).jobs
        assert job.last_error == "ValueError: no server for 7"
        assert await found(failure_group=job.failure_group) == [retried, failed]

        first = await client.jobs(queue="mail").page(limit=1)
        last = await client.jobs(queue="mail").page(limit=1, after=first.after)
        assert [job.job_id for page in (first, last) for job in page.jobs] == [retried, failed]
        assert last.after is None
        assert [job.job_id for job in (await client.jobs().page(arguments="number=7")).jobs] == [failed]


async def test_a_list_has_the_short_form_of_a_cause() -> None:
    async with Harness(app) as h, app.client() as client:
        failed = await client.enqueue(explain.job())
        await h.advance(1)
        await client.enqueue(explain.job(cancels=True))
        await h.advance(1)
        await client.enqueue(fail.job(), retry=Retry(max_attempts=2))
        await h.run_due()
        first, cancelled, retried = [job.terminal_cause async for job in client.jobs(order="earliest")]
        assert (first, len(cancelled), retried) == ("ValueError: no address", 200, None)
        assert "postcode" in (await client.get(failed)).terminal_cause


async def test_a_requeue_in_steps_finds_each_job_once() -> None:
    """Jobs that fail again between two steps are not found again. Repeating the first step continues."""
    async with Harness(app) as h, app.client() as client:
        jobs = await client.enqueue_many([fail.job(number=number) for number in range(5)])
        other = await client.enqueue(fail.job(), queue="other")
        await h.run_due()
        failed = client.jobs(queue="mail", states=["DeadLettered"])
        assert (await failed.requeue(dry_run=True)).matched == 5
        seen: list[BulkResult] = []
        first = await failed.requeue(limit=2, bulk_id="again", on_progress=seen.append)
        assert (first.matched, first.done, [first]) == (2, 2, seen)
        await h.run_due()
        last = await failed.requeue(after=first.after, bulk_id="again")
        assert (last.matched, last.done, last.after) == (3, 3, None)
        steps = [[step for step in h.history(job_id) if step.TYPE == "requeued"] for job_id in (*jobs, other)]
        assert [len(each) for each in steps] == [1, 1, 1, 1, 1, 0]
        assert all((step.cause_command_id or "").startswith("again-") for each in steps for step in each)
        assert (await failed.requeue()).done == 2


async def test_the_result_counts_the_jobs_that_were_changed_and_refused() -> None:
    async with Harness(app) as h, app.client() as client:
        parent = await client.enqueue(sleep.job(), delay=60)
        child = await client.enqueue(sleep.job(), parents=[parent])
        other = await client.enqueue("elsewhere", queue="naps", delay=30)
        result = await client.jobs(queue="naps").cancel(actor="ann", limit=3)
        assert (result.matched, result.done, result.changed, result.refused) == (3, 3, 0, 0)
        assert {h.assert_state(each, "Cancelled").terminal_cause for each in (child, other)} == {"ann"}

        held = await client.enqueue(fail.job(), unique_key="daily")
        await h.run_due()
        await client.enqueue(fail.job(), unique_key="daily", delay=60)
        result = await client.jobs(queue="mail").requeue()
        assert (result.done, result.refused, result.skipped) == (0, 1, ((held, Result.NOT_REQUEUEABLE),))
        assert (await client.jobs().purge()).done == 4
        assert [job.state async for job in client.jobs()] == ["Scheduled"]


async def test_an_action_that_applies_to_none_of_the_states_is_an_error(read_model: str) -> None:
    async with Harness(app), app.client() as client:
        with pytest.raises(InvalidCommand, match="Succeeded cannot be affected by requeue"):
            await client.jobs(states=["Succeeded"]).requeue()
        with pytest.raises(InvalidCommand, match="it must be a list"):
            client.jobs(states="Succeeded")
        if read_model == "harness":
            with pytest.raises(InvalidQuery, match="harness cannot filter"):
                await client.jobs(failure_group="step-1").page()
        with pytest.raises(ValueError, match="Done"):
            client.jobs(states=["Done"])


async def test_an_action_after_a_dry_run_touches_only_the_jobs_that_it_counted():
    async with Harness(app) as h, app.client() as client:
        naps = client.jobs(queue="naps", states=["Scheduled"])
        confirmed = [await client.enqueue(sleep.job(), delay=delay) for delay in range(1, 11)]
        first = await naps.cancel(dry_run=True, limit=6)
        tried = await naps.cancel(dry_run=True, after=first.after, snapshot=first.snapshot)
        assert (first.matched, tried.matched) == (6, 4)
        await h.advance(3)
        await h.run_due()
        newer = [await client.enqueue(sleep.job(), delay=delay) for delay in (1, 3, 5, 60, 60)]
        results = [await naps.cancel(snapshot=tried.snapshot, limit=4)]
        while (after := results[-1].after) is not None:
            results.append(await naps.cancel(snapshot=tried.snapshot, limit=4, after=after))
        sums = [sum(getattr(result, name) for result in results) for name in ("done", "changed", "newer")]
        assert sums == [7, 3, 5]
        states = [(await client.get(job_id)).state for job_id in (*confirmed, *newer)]
        assert states == ["Succeeded"] * 3 + ["Cancelled"] * 7 + ["Scheduled"] * 5
        for wrong in (
            client.jobs(queue="mail", states=["Scheduled"]).cancel,
            client.jobs(queue="naps").purge,
        ):
            with pytest.raises(InvalidCommand, match="another action or filter"):
                await wrong(snapshot=tried.snapshot)
        with pytest.raises(InvalidCommand, match="must come from a dry run"):
            await naps.cancel(snapshot="")


async def test_a_snapshot_spares_jobs_that_were_rescheduled_or_paused():
    async with Harness(app), app.client() as client:
        ids = [await client.enqueue(sleep.job(), delay=60) for _ in range(3)]
        tried = await client.jobs(queue="naps").cancel(dry_run=True)
        await client.reschedule(ids[0], delay=3_600)
        await client.pause_job(ids[1])
        result = await client.jobs(queue="naps").cancel(snapshot=tried.snapshot)
        assert (result.done, result.changed) == (1, 2)


async def test_a_snapshot_keeps_the_limit_and_the_times_of_its_dry_run():
    async with Harness(app), app.client() as client:
        ids = [await client.enqueue(sleep.job(), delay=delay) for delay in (10, 20, 30, 40, 3_600, 3_700)]
        soon = client.jobs(queue="naps", until=datetime(2026, 1, 1, 0, 1, tzinfo=UTC))
        tried = await soon.cancel(dry_run=True, limit=2)
        await client.cancel(ids[3])
        await client.reschedule(ids[4], delay=50)  # into the list, with the same version
        result = await client.jobs(queue="naps").cancel(snapshot=tried.snapshot)
        assert (result.done, result.changed, result.newer, result.after) == (1, 1, 1, None)
        left = {job.job_id async for job in client.jobs(states=["Scheduled"])}
        assert left == {*ids[:2], *ids[4:]}
