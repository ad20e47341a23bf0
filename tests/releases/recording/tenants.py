"""Stores what came with 0.12.0, with the application `hosting.py`. Both logs get the same.

`leave_jobs_waiting` and then `crash` need a running engine and a projector.
"""

import asyncio
import json
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import asyncpg
from tests.releases import hosting
from tests.releases.hosting import APP, Address, Patch, send_hook, update_meter, work
from tests.releases.recording.processes import SECONDS, run, running, until, until_attempted, until_jobs_wait
from tests.releases.travel import DECADES, FAR_FUTURE

from tidelog import Debounce, ReplyTimeout, Workflow
from tidelog_events.commands import Claim, Report, Success
from tidelog_events.instants import from_seconds
from tidelog_events.jsontext import dumps

_LEASE_SECONDS = 8
_ENQUEUE_IN_SQL = f"""
SELECT tidelog.enqueue(
    'update-meter', '{{"customer": "gus", "usage": 1}}', queue => 'meters', key => 'gus-1',
    debounce => '{{"key": "gus", "quiet_seconds": {DECADES}, "at_most_seconds": {DECADES}}}'
), tidelog.enqueue(
    'send-hook', '{{"tenant": "sql"}}', queue => 'hooks', key => 'sql',
    order_key => 'sql', continue_on_failure => true
)
"""


async def _until_noted(*lines):
    async def are_noted():
        return set(lines) <= set(Path("steps.txt").read_text(encoding="utf-8").split())  # noqa: ASYNC240

    await until(are_noted)


async def _until_gone(client, job_id):
    async def is_gone():
        return await client.get(job_id) is None

    await until(is_gone)


async def _control_keys(client):
    """Each tenant is named after its control. A job with the tenant's name waits for each pause."""
    await client.set_concurrency_limit("hooks", 10, actor="ops")
    await client.set_rate_limit("hooks", 100, per=1, burst=200, per_key=True, actor="ops")
    await client.set_concurrency_limit("trials", 1)
    await client.reset_limits("trials", actor="ops")
    await client.set_key("hooks", "gold", limit=6, rate="100/min burst 10", weight=3, actor="sales")
    await client.set_key("hooks", "metered", rate="2/30d", actor="sales")
    await client.pause_key("hooks", "paused", actor="support")
    await client.pause_key("hooks", "timed", duration=DECADES, actor="support")
    await client.pause_key("*", "suspended", actor="billing")
    await client.pause_key("exports", "suspended", actor="support")
    await client.pause_key("hooks", "resumed")
    await client.resume_key("hooks", "resumed")
    for tenant in ("paused", "timed", "suspended"):
        await client.enqueue(send_hook.job(tenant), key=tenant)
    await client.enqueue(work.job(), key="suspended", concurrency_key="suspended")
    snoozed = await client.enqueue(send_hook.job("throttled", answer=429), key="snoozed")
    await until_jobs_wait(client, snoozed)
    await client.enqueue(send_hook.job("throttled"), key="throttled")
    await client.wait(await client.enqueue(send_hook.job("gold"), key="gold-done"), SECONDS)


async def _empty_buckets(client):
    """Under the rate of a queue, of each key and of one key, two jobs have run and three wait."""
    for queue, key in (("quota", None), ("trials", "metered"), ("hooks", "metered")):
        for number in range(5):
            job_id = await client.enqueue(work.job(), queue=queue, key=f"rated-{number}", concurrency_key=key)
            if number < 2:
                await client.wait(job_id, SECONDS)


async def _fail_in_line(client):
    """The line has passed one failure. The next job waits for a retry, which will fail too."""
    for number, answer in enumerate((410, 503, 200)):
        await client.enqueue(send_hook.job("acme", "shop", answer), key=f"line-{number}")
    await until_attempted(client, "hooks/line-1", "Scheduled")


async def _debounce(client):
    """Changes that have replaced others, and changes behind a sleeping and behind a retrying run."""
    for usage in (1, 2, 3):
        await client.enqueue(update_meter.job("ann", usage), key=f"ann-{usage}")
    await client.enqueue("update-meter", {"customer": "bob", "usage": 1}, key="bob-1")
    for customer, trouble in (("dan", "sleeps"), ("eve", "fails")):
        at_once = Debounce(customer, quiet=0, at_most=1)
        older = await client.enqueue(
            update_meter.job(customer, 1, trouble), key=f"{customer}-1", debounce=at_once
        )
        await until_attempted(client, older, "Scheduled")
        await client.enqueue(update_meter.job(customer, 2), key=f"{customer}-2", debounce=at_once)


async def _call(client):
    """Callers at each of their calls, whose children wait for a signal or for the pause of their key."""
    await client.pause_key("exports", "held")
    for tenant in ("acme", "leaving", "held"):
        await client.enqueue(hosting.provision.job(tenant), key=tenant)
        await until_jobs_wait(client, f"suites/{tenant}", f"suites/ask-{tenant}")
    await client.signal_job("suites/ask-held", "answer", "yes")
    await client.enqueue(hosting.survey.job(), key="survey")
    await until_jobs_wait(client, "suites/question-0", "suites/question-1")
    await client.signal_job("suites/question-0", "answer", "0")
    await until_jobs_wait(client, "suites/question-2", "suites/survey", "suites/held")
    await until_attempted(client, "exports/keyless-held", "Succeeded")

    batch = await client.enqueue(work.job(), key="batch", batch=True, concurrency_key="held")
    await client.enqueue(work.job(), key="member-1", member_of=batch)
    workflow = Workflow("backup", key="1")
    for name in hosting.PARTS:
        last = workflow.add(name, work.job(), concurrency_key="held" if name == hosting.PARTS[-1] else None)
    for name in ("index", "report"):
        workflow.add(name, work.job(), after=hosting.PARTS)
    await client.start_workflow(workflow)
    for name in hosting.PARTS[:-1]:
        await client.wait(last.replace(hosting.PARTS[-1], name), SECONDS)


async def _leave_fields_unset(client):
    patch = Patch(name=None, address=Address(street="Storgata"))
    at = datetime.fromisoformat("2027-01-31T09:00:00+01:00")
    await client.enqueue(
        hosting.edit.job(patch, Decimal("1.10"), at, {UUID(int=7)}), key="edit", due=FAR_FUTURE
    )
    review = await client.enqueue(hosting.review.job(patch), key="review")
    await until_attempted(client, "forms/suggestion", "Succeeded")

    async def sleeps():
        wait = (await client.get(review)).wait
        return wait is not None and wait.name == "night"

    await until(sleeps)
    await client.signal_job(review, "remark", Patch(plan="gold"))


async def _retain(client):
    """A job that its queue keeps, one that its queue has let expire, and one that a filter has purged."""
    await client.wait(await client.enqueue(work.job(), key="kept"), SECONDS)
    await client.wait(await client.enqueue(work.job(), key="purged", tags=["unwanted"]), SECONDS)
    await client.enqueue(work.job(), queue="pings", key="expired", due=FAR_FUTURE)
    await client.cancel("pings/expired")
    await _until_gone(client, "pings/expired")
    run("purge", "--queue", "exports", "--tag", "unwanted")
    await _until_gone(client, "exports/purged")


async def _observe(client):
    """`ledger` and `archive` have run, and `newcomer` is only declared. Then `ledger` misses one job."""

    async def have_caught_up():
        listed = {each["observer"]: each for each in json.loads(run("observers", "--json"))["observers"]}
        parts = [part for name in ("ledger", "archive") for part in listed[name]["positions"]]
        are_running = listed["ledger"]["processes"] and listed["archive"]["processes"]
        return are_running and all(
            part["next_offset"] is not None and not part["lag_events"] for part in parts
        )

    with running("observe", APP, "--observer=ledger", "--observer=archive"):
        await _until_noted("forms/suggestion:observed")
        await until(have_caught_up)
    run("observers", "hand-over", "archive", "warehouse")
    await client.wait(await client.enqueue(hosting.suggest.job(Patch()), key="unobserved"), SECONDS)


async def leave_jobs_waiting():
    async with hosting.app.client() as client:
        await client.set_key_limit("hooks", 2, timeout=SECONDS)  # an override, as it precedes the declaration
        with running("worker", APP, "--queues", ",".join(hosting.QUEUES)):
            await client.wait(await client.enqueue(hosting.charge.job(), key="charge"), SECONDS)
            await client.wait(await client.enqueue(send_hook.job("acme"), key="first"), SECONDS)
            await client.wait(await client.enqueue(work.job(), queue="trials", key="first"), SECONDS)
            await _control_keys(client)
            await _empty_buckets(client)
            await _fail_in_line(client)
            await _debounce(client)
            await _call(client)
            await _leave_fields_unset(client)
            await _retain(client)
            await _observe(client)
            await client.pause_schedule("hooks/renewal")
            await client.trigger_schedule("hooks/renewal")

        # These jobs are due, and wait only for a worker.
        await client.requeue("forms/charge", retry_failed=True)
        for number in (1, 2):
            await client.enqueue(send_hook.job("gold"), key=f"gold-{number}")
        overdue = Debounce("cy", quiet=0.1, at_most=0.1)
        await client.enqueue(update_meter.job("cy", 1), key="cy-1", debounce=overdue)
        await asyncio.sleep(0.2)
        await client.enqueue(update_meter.job("cy", 2), key="cy-2", debounce=overdue)


async def crash(engine, *other_workers):
    """Kills the only engine during a rolling deploy, while jobs run. Nobody decides the last commands.

    A claim has one slot and three extra jobs, and the log has the outcome of its first job.
    """
    options = ("--queues", "annex", "--lease-seconds", str(_LEASE_SECONDS))
    with (
        running("worker", APP, *options) as worker,
        running("worker", APP, "--queues", "exports,quota", CANARY="yes") as canary,
    ):
        async with hosting.app.client() as client:

            async def has_canary_declared():
                limits = {each["queue"]: each for each in json.loads(run("queues", "--json"))["queues"]}
                in_effect = (limits["exports"]["concurrency_limit"], limits["quota"]["rate_limit"])
                return in_effect == (2, 1) and await client.schedule("exports/experiment")

            await until(has_canary_declared)
            for number in range(5):
                await client.enqueue(work.job(), queue="rush", key=f"extra-{number}")
            await client.enqueue(hosting.host.job(), key="host")
            await client.enqueue(hosting.laps.job(), key="laps")
            await _until_noted("annex/guest:run", "annex/laps:lap-1")
            await asyncio.sleep(1)
            claim = Claim(
                worker_id="host-rush",
                queue="rush",
                lease_seconds=from_seconds(_LEASE_SECONDS),
                prefetch=3,
                start_within=from_seconds(1),
            )
            first, *_ = (await client.execute(claim)).jobs
            Path("started").touch()  # noqa: ASYNC240
            await _until_noted("annex/laps:lap-2")
            engine.kill()
            Path("engine-is-gone").touch()  # noqa: ASYNC240
            await _until_noted("annex/laps:lap-5")
            for process in (*other_workers, canary, worker):  # a survivor would report the deaths
                process.kill()
            outcome = Success(
                job_id=first.job_id, attempt=first.attempt, lease=first.lease, output=dumps("reported")
            )
            with suppress(ReplyTimeout):
                await client.execute(Report(worker_id=claim.worker_id, outcomes=[outcome]), timeout=2)
            await client.send(update_meter.job("bob", 2), key="bob-2")
            await client.send(send_hook.job("acme", "shop"), key="line-3")
            states = [(await client.get(f"rush/extra-{number}")).state for number in range(5)]
            assert states == [*["Leased"] * 4, "Scheduled"], states


async def enqueue_in_sql(dsn):
    postgres = await asyncpg.connect(dsn)
    await postgres.execute(_ENQUEUE_IN_SQL)
    await postgres.close()
