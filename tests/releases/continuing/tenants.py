"""Continues what `recording/tenants.py` has stored, on either log."""

import asyncio
from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from tests.providers.waiting import until, wait_until
from tests.releases import hosting
from tests.releases.hosting import update_meter, work
from tests.releases.restored import SECONDS, Site

from tidelog import Duplicate
from tidelog.log.address import open_log
from tidelog.observer.bookmarks import Bookmarks

_MONTH = 30 * 86_400
_PATCH = {"kind": "patch", "name": None, "address": {"street": "Storgata"}}
_HELD = {
    "hooks/paused": "paused",
    "hooks/timed": "timed",
    "hooks/suspended": "suspended",
    "hooks/throttled": "throttled",
    "exports/suspended": "suspended",
    "exports/own-held": "held",
    "exports/member-1": "held",
    "exports/backup:1:part-16": "held",
}
"""The outputs of the jobs that wait for the pause of their key. Each is the job's key."""
_RATED = {
    queue: [f"{queue}/rated-{number}" for number in (2, 3, 4)] for queue in ("quota", "trials", "hooks")
}
_NEED_ONLY_A_WORKER = {
    "hooks/gold-1": "gold",
    "hooks/gold-2": "gold",
    "hooks/sql": "sql",
    "meters/cy-2": 2,
    "forms/charge": "paid",
    "annex/host": "acme",
    "annex/laps": [f"lap-{number}" for number in range(1, 7)],
    "rush/extra-0": "reported",
    **{f"rush/extra-{number}": None for number in range(1, 5)},
}
_NEED_A_COMMAND = {
    "hooks/snoozed": "throttled",
    "hooks/line-2": "acme",
    "hooks/line-3": "acme",
    **{
        f"meters/{key}": int(key[-1])
        for key in ("ann-4", "bob-2", "dan-1", "dan-2", "eve-1", "eve-2", "gus-1")
    },
    "forms/edit": [_PATCH, "Decimal('1.10')", "2027-01-31T09:00:00+01:00", [7], 1],
    "forms/review": [
        _PATCH,
        {"kind": "patch", "name": "draft", "plan": "free"},
        _PATCH | {"plan": "free", "address": {"city": "Oslo", "street": "Storgata"}},
        {"kind": "patch", "name": None, "plan": "gold", "labels": [], "address": None},
    ],
    "suites/acme": ["yes for acme", "acme", None],
    "suites/held": ["yes for held", "held", None],
    "suites/survey": [f"{number} for acme" for number in range(4)],
    "exports/after-acme": "acme",
    "exports/after-held": "held",
    "exports/member-2": "held",
    "exports/batch": "held",
    "exports/backup:1:index": None,
    "exports/backup:1:report": None,
    **{job_id: "metered" if queue != "quota" else None for queue in _RATED for job_id in _RATED[queue]},
}
_REMAINING_STEPS = {
    "forms/charge": ["pay"],
    "annex/laps": ["lap-5", "lap-6"],
    "annex/guest": ["run"],
    "meters/dan-1": ["write"],
    "meters/eve-1": ["write"],
    "suites/question-3": ["ask"],
    **{f"meters/{key}": ["read", "write"] for key in ("ann-4", "bob-2", "cy-2", "dan-2", "eve-2", "gus-1")},
    **dict.fromkeys(("rush/extra-0", "annex/host", "forms/review", "suites/acme", "suites/held"), ()),
    "suites/survey": (),
    **dict.fromkeys(("hooks/line-1", "exports/own-acme", "exports/keyless-acme"), ("run",)),
}
"""Each other job that ends has the one line `run`."""


def _limits(site, queue, *names):
    [found] = [each for each in site.installation.json("queues")["queues"] if each["queue"] == queue]
    return [found[name] for name in names]


def check_tables(site: Site) -> None:
    """No engine of this tree has run yet."""
    in_hooks = _limits(site, "hooks", "concurrency_limit", "key_rate_limit", "overrides", "declared")
    assert in_hooks[:3] == [10, 100, ["limit", "key_limit", "key_rate"]]
    assert in_hooks[3]["key_rate"] == {"limit": 500, "window_seconds": 60, "burst": 50}
    strictest = {"limit": 2, "fair": True, "retention_seconds": 10_000 * 86_400}
    assert _limits(site, "exports", "declared", "overrides") == [strictest, []]
    assert _limits(site, "quota", "rate_limit", "rate_window", "rate_burst") == [1, _MONTH, 2]

    keys = {each["key"]: each for each in site.installation.json("keys", "hooks")["keys"]}
    assert [keys["gold"][name] for name in ("limit", "weight", "set_by")] == [6, 3, "sales"]
    assert keys["gold"]["rate"] == {"limit": 100, "window_seconds": 60, "burst": 10}
    pauses = {
        key: (pause["queue"], pause["paused_until"] is not None)
        for key in keys
        for pause in keys[key]["pauses"]
    }
    assert pauses == {
        "paused": ("hooks", False),
        "timed": ("hooks", True),
        "throttled": ("hooks", True),
        "suspended": ("*", False),
    }
    assert site.column("SELECT name FROM tidelog.job_steps WHERE job_id = 'annex/laps'") == {"lap-1"}
    leased = site.column(
        "SELECT job_id FROM tidelog.jobs WHERE state = 'Leased' AND queue IN ('annex', 'rush')"
    )
    assert leased == {"annex/host", "annex/guest", "annex/laps", *(f"rush/extra-{n}" for n in range(4))}


async def _outputs(client, job_ids):
    for job_id in job_ids:  # some are started by others
        await until(partial(client.get, job_id), pause=0.05)
    return {job_id: (await client.wait(job_id, SECONDS)).output_value for job_id in job_ids}


def _check_declarations(site):
    """No worker has declared anything again, so the engine knows only what was stored."""

    async def reset_and_cancel(client):
        async def is_purged():
            return await client.get("pings/new") is None

        await client.reset_limits("hooks", timeout=SECONDS)
        await client.enqueue(work.job(), queue="pings", key="new", due=hosting.FAR_FUTURE)
        await client.cancel("pings/new")
        await until(is_purged, pause=0.05)

    site.with_client(reset_and_cancel)
    names = ("concurrency_limit", "key_limit", "key_rate_limit", "overrides")
    wait_until(lambda: _limits(site, "hooks", *names) == [20, 2, 500, []])


async def _cancelled(client, job_id):
    job = await client.get(job_id)
    return job if job.state == "Cancelled" else None


async def _check_keys_and_debounces(client):
    for queue, key in (("pings", "expired"), ("exports", "purged")):
        with pytest.raises(Duplicate):
            await client.enqueue(work.job(), queue=queue, key=key, on_duplicate="raise")

    await client.enqueue(update_meter.job("ann", 4), key="ann-4")
    for older, newer in (("ann-3", "ann-4"), ("bob-1", "bob-2")):
        replaced = await until(partial(_cancelled, client, f"meters/{older}"), pause=0.05)
        assert replaced.terminal_cause == f"replaced-by:meters/{newer}"
        assert (await client.get(f"meters/{newer}")).debounce_until == replaced.debounce_until is not None
    for job_id in ("meters/gus-1", "hooks/sql"):
        await until(partial(client.get, job_id), pause=0.05)
    assert (await client.get("meters/gus-1")).unique_key == "update-meter:gus"
    for job_id in ("hooks/sql", "hooks/line-3"):
        assert (await client.get(job_id)).continue_on_failure

    tick = await client.get(await client.trigger_schedule("hooks/renewal"))
    assert (tick.concurrency_key, tick.order_key, tick.continue_on_failure) == ("paused", "renewals", True)
    assert (await client.schedule("exports/experiment")).concurrency_key == "acme"


async def _check_held_jobs(client):
    """The worker has finished other jobs of the same queues."""
    for job_id in (*_HELD, "meters/dan-2", "meters/eve-2", "hooks/line-2"):
        assert (await client.get(job_id)).attempt == 0, job_id
    emptied = datetime.fromtimestamp((await client.get("quota/rated-0")).enqueued_at / 1e6, UTC)
    tokens = min((datetime.now(UTC) - emptied) // timedelta(seconds=_MONTH / 2), 2)
    for queue, job_ids in _RATED.items():
        assert sum([(await client.get(job_id)).attempt for job_id in job_ids]) <= tokens, queue


async def _open_gates(client):
    await client.set_rate_limit("quota", 1000)
    await client.set_rate_limit("trials", 1000, per_key=True)
    await client.set_key("hooks", "metered", rate=None)
    assert await client.resume_key("*", "suspended") == ["exports"]
    for key in ("paused", "timed", "throttled"):
        await client.resume_key("hooks", key)
    for key in ("suspended", "held"):
        await client.resume_key("exports", key)
    await client.enqueue(work.job(), key="member-2", member_of="exports/batch")
    await client.close_batch("exports/batch")
    for key in ("ann-4", "bob-2", "dan-1", "eve-1", "gus-1"):
        await client.reschedule(f"meters/{key}")
    for job_id in ("hooks/snoozed", "hooks/line-1", "forms/edit", "forms/review"):
        await client.reschedule(job_id)
    await client.signal_job("suites/ask-acme", "answer", "yes")
    for number in (1, 2, 3):
        await until(partial(client.get, f"suites/question-{number}"), pause=0.05)
        await client.signal_job(f"suites/question-{number}", "answer", str(number))
    await client.cancel("suites/leaving")


async def _finish(client):
    assert await _outputs(client, _NEED_ONLY_A_WORKER) == _NEED_ONLY_A_WORKER
    await _check_held_jobs(client)
    await _open_gates(client)
    assert await _outputs(client, _HELD | _NEED_A_COMMAND) == _HELD | _NEED_A_COMMAND
    assert (await client.wait("suites/leaving", SECONDS)).state == "Cancelled"
    assert (await client.get("hooks/line-1")).state == "DeadLettered"
    extra_jobs = [await client.get(f"rush/extra-{number}") for number in (1, 2, 3)]
    assert [job.attempt - job.returned for job in extra_jobs] == [2, 1, 1], "only the first may have started"
    exports = [await client.get(job.job_id) async for job in client.jobs(queue="exports")]
    [undo] = [job for job in exports if job.concurrency_key == "leaving"]
    ticks = [job.job_id async for job in client.jobs(schedule_id="hooks/renewal")]
    assert len(ticks) == 2
    await _outputs(client, ticks)
    return [undo.job_id, *ticks]


async def _bookmarks(site):
    async with await open_log(site.settings.log) as log:
        await log.delete_group(site.settings.topics.observer_group("ledger"))  # as Kafka does after a week
        bookmarks = Bookmarks(log, site.settings.topics)
        return {name: await bookmarks.of(name) for name in ("ledger", "archive", "newcomer")}


def _resume_observers(site):
    """Returns the jobs that `ledger` must get."""
    bookmarks = asyncio.run(_bookmarks(site))
    assert [each.owner for each in bookmarks.values()] == ["hosting", "warehouse", None]
    assert len(bookmarks["newcomer"].first_offsets) == site.settings.partitions
    with site.installation.start("observe", hosting.APP, "--observer=archive") as refused:
        refused.expect("belongs to the application 'warehouse'")
    unobserved = {f"forms/{key}:observed" for key in ("unobserved", "charge", "edit", "review")}
    with site.running("observe", hosting.APP, "--observer=ledger"):
        wait_until(lambda: unobserved <= site.steps("forms").keys())
    return unobserved


def finish_jobs(site: Site) -> None:
    """An engine and a projector run."""
    _check_declarations(site)
    site.with_client(_check_keys_and_debounces)
    with site.running("worker", hosting.APP, "--queues", ",".join(hosting.QUEUES), has_failures=True):
        others = site.with_client(_finish)
    ended = (*_NEED_ONLY_A_WORKER, *_HELD, *_NEED_A_COMMAND, *others)
    remaining = dict.fromkeys(ended, ("run",)) | _REMAINING_STEPS
    expected = Counter(f"{job_id}:{step}" for job_id, steps in remaining.items() for step in steps)
    expected.update(_resume_observers(site))
    ran = site.steps(*hosting.QUEUES)
    assert {line: ran[line] for line in ran if "experiment@" not in line} == expected  # it ticks on leap days


def check_retention(site: Site) -> None:
    """The engine keeps ended jobs only for a second, but `exports` has declared decades."""
    wait_until(lambda: site.installation.run("job", "trials/first").exit_code)
    site.with_client(lambda client: client.pause_queue("exports", timeout=SECONDS))  # its engine has started
    wait_until(lambda: _limits(site, "exports", "paused") == [True])
    assert site.installation.job("exports/kept")["state"] == "Succeeded"
