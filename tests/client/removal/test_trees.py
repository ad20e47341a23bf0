"""Removes one tenant from random trees of jobs, beside other tenants, and with interruptions."""

import asyncio
import logging
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from json import loads
from random import Random

import pytest

from tidelog import App, GiveUp, JobContext, Retry, Schedule, StrictContext
from tidelog.testing import Harness, WorkerSettings
from tidelog.testing.engine import VirtualEngine

TENANTS = ("acme", "acme-eu", "globex")
QUEUES = ("mail", "billing", "reports")
LATER = 3 * 3_600
ACTOR = "the-remover"
STARTS = ("follow-up", "call", "enqueue", "dependent")
ACTIONS = (
    *STARTS,
    *STARTS,
    "undo",
    "sleep",
    "busy",
    "stubborn",
    "stubborn",
    "fail",
    "fail",
    "retry",
    "schedule",
)


class Killed(BaseException):
    """The process that removes the tenant is gone, so none of its further commands arrives."""


def tree(random, name, depth=0):
    """What a job does. The name begins with its tenant, and ends with "!" if the job has a shared key."""
    actions = []
    for number in range(random.randint(0, 5)):
        kind = "undo" if number == 0 and random.random() < 0.5 else random.choice(ACTIONS)
        action = {"kind": kind, "name": f"{name}.{number}", "seconds": random.choice([0, 4, 20, LATER])}
        action["queue"] = random.choice(QUEUES)
        action["key"] = random.choice(["own", "own", "none", "shared"])
        if action["key"] == "shared" and kind in {"follow-up", "call", "enqueue"}:
            action["job"] = {"name": f"{action['name']}!", "actions": []}
        elif depth < 2:
            action["job"] = tree(random, action["name"], depth + 1)
        else:
            action["job"] = {"name": action["name"], "actions": []}
        actions.append(action)
    return {"name": name, "actions": actions}


def tenant_of(name):
    return name.partition(".")[0]


class Shop:
    """An application whose handlers keep their own ledger."""

    def __init__(self):
        self.app = App()
        self.started = []
        self.finished = Counter()
        self.undos = {}
        self.undone = set()
        self.work = self.app.job("work", retry=Retry(max_attempts=2, delays=[LATER]))(self._work)
        self.undo = self.app.job("undo", queue="billing", retry=Retry(max_attempts=3, delays=[2]))(self._undo)

    async def _work(self, ctx: StrictContext, name: str, actions: list[dict]) -> None:
        self.started.append((name, ctx.concurrency_key))
        for action in actions:
            await self._act(ctx, action)
        self.finished[name] += 1

    async def _act(self, ctx, action):
        kind, name, seconds = action["kind"], action["name"], action["seconds"]
        job = self.work.job(**action["job"])
        key = "shared" if action["job"]["name"].endswith("!") else None
        if key is None:
            key = ctx.concurrency_key if action["key"] == "own" and ctx.concurrency_key else False
        options = {"queue": action["queue"], "concurrency_key": key}
        if kind == "follow-up":
            ctx.follow_up(job, delay=seconds, **options)
        elif kind == "call":
            await ctx.call(name, job, **options)
        elif kind == "enqueue":
            await ctx.client.enqueue(job, key=name, delay=seconds, **options)
        elif kind == "dependent":
            await ctx.client.enqueue(job, key=name, parents=[ctx.job_id], mode="OnAnyTerminal", **options)
        elif kind == "schedule":
            leaf = self.work.job(name, [])
            await ctx.client.put_schedule(
                Schedule(f"default/{name}", "0 */2 * * *", leaf, concurrency_key=key)
            )
        else:
            await self._act_alone(ctx, kind, name, seconds)

    async def _act_alone(self, ctx, kind, name, seconds):
        if kind == "undo":
            await ctx.on_cancel(name, self.undo.job(name, seconds))
            self.undos[name] = ctx.job_id
        elif kind == "sleep":
            await ctx.sleep(name, seconds)
        elif kind == "busy":
            await asyncio.sleep(min(seconds, 20))
        elif kind == "stubborn":
            try:
                await asyncio.sleep(20)
            except asyncio.CancelledError:
                asyncio.current_task().uncancel()
                await asyncio.sleep(3)
        elif kind == "fail":
            raise GiveUp(name)
        elif ctx.attempt == 1:
            raise ConnectionError(name)

    async def _undo(self, ctx: JobContext, name: str, seconds: float) -> None:
        await asyncio.sleep(min(seconds, 20))
        if seconds == 4 and ctx.attempt == 1:
            raise ConnectionError(name)
        if seconds == LATER:
            ctx.follow_up(self.undo.job(name, 0), delay=5)
        else:
            self.undone.add(name)

    async def fill(self, h, random):
        for tenant in TENANTS:
            await h.set_key("mail", tenant, limit=50, weight=2)
            tick = self.work.job(f"{tenant}.tick", [])
            await h.put_schedule(Schedule(f"default/{tenant}", "0 * * * *", tick, concurrency_key=tenant))
            earlier = []
            for number in range(12 if tenant == "acme" else 3):
                earlier.append(await self._enqueue_root(h, random, f"{tenant}.{number}", earlier))

    async def _enqueue_root(self, h, random, name, earlier):
        job = self.work.job(**tree(random, name))
        options = {"key": name, "queue": random.choice(QUEUES), "concurrency_key": tenant_of(name)}
        kind = random.choice(["plain", "plain", "plain", "dependent", "line", "batch"])
        if kind == "batch":
            async with h.batch(job, mode="OnAnyTerminal", **options) as batch:
                for number in range(2):
                    member = self.work.job(**tree(random, f"{name}.member{number}", 1))
                    await batch.enqueue(member, queue=options["queue"])
            return batch.job_id
        if kind == "dependent" and earlier:
            parent = random.choice(earlier)
            options |= {"parents": [parent], "mode": random.choice(["OnSuccess", "OnAnyTerminal"])}
        elif kind == "line":
            options |= {"queue": "mail", "order_key": tenant_of(name)}
        return await h.enqueue(job, **options)

    def harness(self, random):
        worker = WorkerSettings(queues=(*QUEUES, "default"), concurrency=200)
        return Harness(self.app, worker=worker, message_delay=random.choice([0, 0, 1]))

    def finished_by_others(self):
        return {name: count for name, count in self.finished.items() if tenant_of(name) != "acme"}


async def remove_with_interruptions(h, random, monkeypatch, on_progress):
    decide = VirtualEngine.decide
    commands_left = 0

    def decide_until_killed(engine, raw, **options):
        nonlocal commands_left
        if ACTOR.encode() in raw:
            commands_left -= 1
            if commands_left < 0:
                raise Killed
        decide(engine, raw, **options)

    with monkeypatch.context() as patch:
        patch.setattr(VirtualEngine, "decide", decide_until_killed)
        for _ in range(random.randint(0, 3)):
            commands_left = random.randrange(90)
            with suppress(Killed):
                await h.remove_tenant("acme", actor=ACTOR, on_progress=on_progress)
            await h.advance(random.choice([0, 5]))
    return await h.remove_tenant("acme", actor=ACTOR, on_progress=on_progress)


async def outcome_without_removal(seed):
    random = Random(seed)  # noqa: S311
    shop = Shop()
    async with shop.harness(random) as h:
        await shop.fill(h, random)
        await h.advance(2 * LATER + 1_800)
    return shop.finished_by_others()


@pytest.mark.early
@pytest.mark.parametrize("seed", range(10))
async def test_one_tenant_is_removed_and_the_others_notice_nothing(seed, monkeypatch, caplog):
    caplog.set_level(logging.CRITICAL, "tidelog")
    random = Random(seed)  # noqa: S311
    shop = Shop()
    async with shop.harness(random) as h:
        end = h.now + timedelta(seconds=2 * LATER + 1_800)
        await shop.fill(h, random)
        await h.advance(random.choice([0, 2, 10, 10, 25, 45]))
        if random.random() < 0.3:
            await h.pause_key(random.choice(["*", "mail"]), "acme", actor="billing")
        suspended_at = []

        def note_suspension(so_far):
            if so_far.phase != "plan":
                suspended_at.append(len(shop.started))

        result = await remove_with_interruptions(h, random, monkeypatch, note_suspension)
        removed_at = len(shop.started)

        left = [job for job in h.jobs() if tenant_of(job.payload_value["name"]) == "acme"]
        enqueues = [event for event in h.transitions() if event.TYPE == "enqueued"]
        shared = [event for event in enqueues if event.concurrency_key == "shared"]
        started = {event.job_id for event in shared if tenant_of(loads(event.payload)["name"]) == "acme"}
        assert {job.job_id for job in left} == started == set(result.other_keys)
        assert [each for each in h.schedules() if tenant_of(each.payload_value["name"]) == "acme"] == []
        assert not (await h.remove_tenant("acme", dry_run=True)).found

        succeeded = {event.job_id for event in h.transitions() if event.TYPE == "succeeded"}
        owed = {name for name, job_id in shop.undos.items() if job_id not in succeeded}
        assert {name for name in owed if tenant_of(name) == "acme"} <= shop.undone

        await h.advance(end - h.now)
        errors = {event.error.partition(":")[0] for event in h.transitions() if getattr(event, "error", None)}
        assert errors <= {"ConnectionError", "tidelog.GiveUp", "tidelog.CallFailed"}
    assert [name for name, key in shop.started[suspended_at[0] :] if key == "acme"] == []
    assert [name for name, key in shop.started[removed_at:] if tenant_of(name) == "acme" and not key] == []
    assert shop.finished_by_others() == await outcome_without_removal(seed)
