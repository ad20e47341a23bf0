"""A day with 1,000 tenants on Kafka: a noisy one, a paying one, a suspended one, and a takeover."""

import asyncio
import signal
import time
from collections import Counter, defaultdict
from contextlib import ExitStack
from itertools import accumulate
from uuid import uuid4

import pytest
from tests.cli.running import SECONDS, Installation
from tests.providers.waiting import wait_until

from tidelog import NewJob
from tidelog.client.client import Client
from tidelog.log.address import open_log
from tidelog.log.topics import Topics

APP = """\
import asyncio
import time

from tidelog import App, JobContext

app = App()
app.queue("hooks", fair=True, key_limit=2)


@app.job("hook", queue="hooks")
async def hook(ctx: JobContext, number: int) -> None:
    began = time.time()
    await asyncio.sleep(0.02)
    with open("ledger", "a") as ledger:
        print(ctx.concurrency_key, number, began, time.time(), file=ledger)
"""
JOBS = {"noisy": 3_000, "paying": 1_500, "suspended": 300, "slow": 40} | {f"calm-{n}": 3 for n in range(996)}


def runs(installation):
    """The number, the start and the end of each handler, by tenant."""
    path, found = installation.folder / "ledger", defaultdict(list)
    for line in path.read_text(encoding="utf-8").splitlines(keepends=True) if path.exists() else ():
        if line.endswith("\n"):
            tenant, number, began, ended = line.split()
            found[tenant].append((int(number), float(began), float(ended)))
    return found


def most_at_once(tenant_runs):
    changes = sorted(change for _, began, ended in tenant_runs for change in ((began, 1), (ended, -1)))
    return max(accumulate(step for _, step in changes))


async def begin_the_day(address, prefix):
    async with await open_log(address) as log, Client.open(log, Topics(prefix)) as client:
        await client.pause_key("*", "suspended", actor="billing", timeout=SECONDS)
        await client.set_key("hooks", "paying", limit=8, weight=20)
        await client.set_key("hooks", "suspended", limit=1)
        await client.set_key("hooks", "slow", rate="2/s burst 1")
        jobs = [
            NewJob("hook", {"number": number}, queue="hooks", concurrency_key=tenant)
            for tenant, count in JOBS.items()
            for number in range(count)
        ]
        await client.enqueue_many(jobs, timeout=SECONDS)


@pytest.mark.long
def test_the_controls_of_tenants_hold_through_a_takeover_and_a_rebuild(tmp_path, postgres_dsn, kafka):
    (tmp_path / "shop.py").write_text(APP, encoding="utf-8")
    address, prefix = f"kafka://{kafka.address}", f"tenants-{uuid4().hex}"
    site = Installation(tmp_path).having(log=address, postgres=postgres_dsn, partitions="3", prefix=prefix)
    assert site.run("init").exit_code == 0

    def has_run(*tenants):
        found = runs(site)
        return all(len(found[tenant]) >= JOBS[tenant] for tenant in tenants)

    with ExitStack() as stack:
        engine, _ = (stack.enter_context(site.start(role)) for role in ("engine", "projector"))
        asyncio.run(begin_the_day(address, prefix))
        for _ in range(2):
            stack.enter_context(site.start("worker", "shop:app", "--concurrency", "10"))
        wait_until(lambda: len(runs(site)["paying"]) > 300, 120)
        engine.signal(signal.SIGKILL)
        stack.enter_context(site.start("engine"))
        wait_until(lambda: has_run(*(JOBS.keys() - {"suspended"})), 300)
        assert site.run("rebuild").exit_code == 0
        keys = {each["key"]: each for each in site.json("keys", "hooks")["keys"]}
        assert (keys["suspended"]["due"], keys["suspended"]["pauses"][0]["paused_by"]) == (300, "billing")
        assert (keys["paying"]["limit"], keys["paying"]["weight"]) == (8, 20)
        assert "backed up" not in site.run("doctor").output
        resumed_at = time.time()
        assert site.run("keys", "--all-queues", "--key", "suspended", "--resume").exit_code == 0
        wait_until(lambda: has_run("suspended"), 120)

    found = runs(site)
    assert Counter({tenant: len(each) for tenant, each in found.items()}) == JOBS
    assert [number for number, began, _ in found["suspended"] if began > resumed_at] == list(range(300))
    assert most_at_once(found["noisy"]) == 2
    assert 2 < most_at_once(found["paying"]) <= 8
    assert found["slow"][-1][1] - found["slow"][0][1] > 18
    calm_end = max(began for tenant in JOBS if "calm" in tenant for _, began, _ in found[tenant])
    early = {tenant: sum(began < calm_end for _, began, _ in found[tenant]) for tenant in ("noisy", "paying")}
    assert early["noisy"] < 20 < early["paying"]
