"""Reads a stored installation, and runs the waiting jobs of `shop.py`, which every release has stored."""

from collections import Counter
from datetime import UTC, datetime
from functools import partial

import pytest
from tests.cli.running import Installation
from tests.providers.waiting import wait_until
from tests.releases import hosting
from tests.releases.restored import SECONDS, Site

from tidelog import Duplicate

_TICKS = "orders/every-minute@"
_QUEUES = ("orders", "billing", "mail", "reports")
_ENDED_ROWS = "SELECT jobs::text FROM tidelog.jobs WHERE terminal_at IS NOT NULL"
_DEPEND_ON_THE_TIME = ("lag_seconds", "due", "oldest_due")


def _assert_contains(found, stored, path):
    """Later releases may add fields."""
    if isinstance(stored, dict):
        for name, value in stored.items():
            assert name in found, f"{path} has lost {name}"
            _assert_contains(found[name], value, f"{path}.{name}")
    elif isinstance(stored, list):
        assert len(found) == len(stored), path
        for index, value in enumerate(stored):
            _assert_contains(found[index], value, f"{path}[{index}]")
    else:
        assert found == stored, path


def _timeless(items):
    """An observer that has never run is listed only for a week."""
    return [
        {field: value for field, value in item.items() if field not in _DEPEND_ON_THE_TIME}
        for item in items
        if item.get("observer") != "newcomer"
    ]


def assert_reads_as_stored(installation: Installation, stored: dict) -> None:
    for job_id, job in stored["jobs"].items():
        _assert_contains(installation.job(job_id), job, job_id)
    for name in ("queues", "schedules", "observers"):
        _assert_contains(_timeless(installation.json(name)[name]), _timeless(stored[name]), name)
    if "keys" in stored:
        _assert_contains(
            _timeless(installation.json("keys", "--all-queues")["keys"]),
            _timeless(stored["keys"]["keys"]),
            "keys",
        )


def check_documents(site: Site) -> None:
    assert_reads_as_stored(site.installation, site.release.json("installation.json"))


def _counted(job_ids):
    """Without the jobs of the schedule that keeps ticking, and those that the first engine ends by itself."""
    return Counter(
        each
        for each in job_ids
        if not each.startswith(_TICKS) and each.partition("/")[0] not in hosting.QUEUES
    )


async def _run_waiting_jobs(jobs, waiting, client):
    """Opens every gate that the stored jobs wait at. Returns their outputs."""
    await client.resume_queue("reports", timeout=SECONDS)
    for job_id in ("orders/later", "billing/postponed"):
        await client.reschedule(job_id)
    for job_id in ("billing/paid", "orders/purged") if "orders/paused" in jobs else ("billing/paid",):
        queue, key = job_id.split("/")
        with pytest.raises(Duplicate):
            await client.enqueue("echo", {"text": "again"}, queue=queue, key=key, on_duplicate="raise")
    if "orders/paused" in jobs:
        await client.resume_job("orders/paused")
        await client.close_batch("billing/open-batch")
        assert await client.signal("approval", queue="orders") == 1
    triggered = await client.trigger_schedule("orders/leap-day")
    ended = {job_id: await client.wait(job_id, SECONDS) for job_id in (*waiting, triggered)}
    paid, schedule = await client.get("billing/paid"), await client.schedule("orders/leap-day")
    assert (type(paid.payload), type(paid.output), paid.tags) == (bytes, bytes, ("vip", ("customer", "42")))
    assert {type(each.tags) for each in (paid, schedule, *ended.values())} == {tuple}
    assert {job_id: job.state for job_id, job in ended.items()} == dict.fromkeys(ended, "Succeeded")
    return {job_id: job.output_value for job_id, job in ended.items()}


def finish_jobs(site: Site) -> None:
    """Each waiting job runs once, each unobserved event is observed once, and no ended job changes."""

    def next_tick():
        return datetime.fromisoformat(site.installation.json("schedule", "orders/every-minute")["next_due"])

    stored = site.release.json("installation.json")
    jobs = stored["jobs"]
    assert len({job["state"] for job in jobs.values()}) == 7
    waiting = [job_id for job_id, job in jobs.items() if not job["terminal_at"] and job["queue"] in _QUEUES]
    waiting += stored["undecided"]
    ended_rows = site.column(_ENDED_ROWS)
    started = datetime.now(UTC)
    with site.running("up", "shop:app", "--no-monitor", "--queues", ",".join(_QUEUES)) as process:
        process.expect("Tidelog is up")
        outputs = site.with_client(partial(_run_waiting_jobs, jobs, waiting))
        site.run("observers", "redrive", "audit")
        ended = {job_id for job_id, job in jobs.items() if job["state"] in ("Succeeded", "DeadLettered")}
        to_observe = _counted({*outputs, *ended}.difference(stored["observed"]))
        wait_until(lambda: to_observe.keys() <= set(site.lines("events.txt")))
        wait_until(lambda: next_tick() > started)

    assert _counted(site.lines("runs.txt")) == _counted(outputs)
    assert _counted(site.lines("events.txt")) == to_observe
    assert outputs["mail/receipt"] == "> first"
    assert site.installation.job("billing/leased")["attempt"] == 2
    assert ended_rows <= site.column(_ENDED_ROWS)
