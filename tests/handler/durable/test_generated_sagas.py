"""Random sagas are cancelled at every point, and their books must balance.

Attempts crash, handlers are deployed, and children fail. An operator requeues these before, during and after
the undos.
"""

import asyncio
from contextlib import suppress
from itertools import count
from random import Random

import pytest

from tidelog import App, CallFailed, CancelJob, GiveUp, NotCancellable, NotRequeueable, Retry, StrictContext
from tidelog.testing import Harness
from tidelog_events.commands import RecordStep

RETRY = Retry(100, delays=[0])
ROOT = "default/root"
QUEUES = ["default", "partners"]
TICK = 0.25
"""Everything takes a multiple of twice this time, so cancellations come at and between all events."""


def draw(rng, numbers, depth):
    name, forks = f"n{next(numbers)}", ["in turn", "gather", "race", "child"]
    kind = rng.choice(forks * min(depth, 2) + ["step", "step", "call", "sleep"] * (depth < 2))
    return [kind, name, [draw(rng, numbers, depth - 1) for _ in range(2 * (kind in forks))]]


class Saga:
    def __init__(self, rng):
        self.rng, self.books, self.dead_leases, self.is_up = rng, [], set(), False
        self.app = App(redact=None)  # thousands of failures have no secrets
        self.act = self.app.job("act", queue="partners", retry=RETRY)(self.do)
        self.flaky = self.app.job("flaky", retry=RETRY)(self.try_to_book)
        self.job = self.app.job("saga", retry=RETRY)(self.handle)
        self.h = Harness(self.app, partitions=3)
        self.execute, self.h.client.execute = self.h.client.execute, self.crashing

    async def do(self, job_id: str, name: str, books: bool) -> None:
        try:
            await asyncio.sleep(2 * TICK)
        except asyncio.CancelledError:  # as a thread, it cannot be interrupted
            await asyncio.sleep(2 * TICK)
        if not books and self.rng.random() < 0.1:
            raise GiveUp("the partner is down")
        self.books.append((job_id, name, books))

    async def try_to_book(self, job_id: str, name: str) -> None:
        if not self.is_up and self.rng.random() < 0.7:
            await asyncio.sleep(2 * TICK)
            raise GiveUp("the partner is down")
        await self.do(job_id, name, True)

    async def handle(self, ctx: StrictContext, nodes: list) -> None:
        if "cancelled" in [step.name for step in await self.h.steps(ctx.job_id)]:
            self.books.append((ctx.job_id, "the handler ran again", True))
        await ctx.on_cancel("all", self.act.job(ctx.job_id, "all", False))
        for node in nodes:
            await self.run(ctx, *node)
        if ctx.job_id != ROOT and not self.is_up and self.rng.random() < 0.3:
            raise GiveUp("a bug")
        await ctx.sleep("rest", 2 * TICK if ctx.job_id == ROOT else 900)
        raise CancelJob

    async def run(self, ctx, kind, name, nodes):
        if kind in ("step", "call"):
            await ctx.on_cancel(name, self.act.job(ctx.job_id, name, False))
            work = ctx.job_id, name, True
            with suppress(CallFailed):
                await (
                    ctx.step(name, self.do, *work)
                    if kind == "step"
                    else ctx.call(name, self.flaky.job(*work[:2]), queue=self.rng.choice(QUEUES))
                )
        elif kind == "sleep":
            await ctx.sleep(name, 2 * TICK)
        elif kind == "child":
            child = ctx.call(name, self.job.job(nodes), queue=self.rng.choice(QUEUES))
            with suppress(CallFailed):
                await ctx.race(f"{name}-race", child=child, limit=ctx.sleep(f"{name}-limit", 4 * TICK))
        elif kind == "race":
            await ctx.race(name, **{node[1]: self.run(ctx, *node) for node in nodes})
        else:
            await ctx.gather(*(self.run(ctx, *node) for node in nodes), limit=1 + (kind == "gather"))

    async def crashing(self, command, **options):
        """An attempt may die before or after any record."""
        if not isinstance(command, RecordStep):
            return await self.execute(command, **options)
        if (command.job_id, command.lease) not in self.dead_leases and self.rng.random() > 0.05:
            reply = await self.execute(command, **options)
            if self.rng.random() > 0.05:
                return reply
        self.dead_leases.add((command.job_id, command.lease))
        raise ConnectionAbortedError

    def deploy(self):
        async def other_arguments(ctx: StrictContext, required: int) -> None: ...

        async def other_steps(ctx: StrictContext, nodes: list) -> None:
            await ctx.sleep("new", 900 * len(nodes))

        handler = self.rng.choice([other_arguments, other_steps])
        vars(self.job).update(vars(App().job("saga", version=2, retry=RETRY)(handler)))

    async def requeue_children(self, share):
        for job in self.h.jobs(state="DeadLettered"):
            if job.job_id != ROOT and job.wire_name != "act" and self.rng.random() < share:
                with suppress(NotRequeueable):  # its caller has just cancelled it
                    await self.h.requeue(job.job_id)

    async def operate(self, seconds):
        for _ in range(round(seconds / TICK)):
            await self.h.advance(TICK)
            await self.requeue_children(0.15)

    async def cancel_at(self, seconds, nodes):
        """Returns whether the job had not begun to undo by itself."""
        h, has_deadline = self.h, self.rng.random() < 0.3
        await h.enqueue(self.job.job(nodes), key="root", expires_in=seconds + 0.01 if has_deadline else None)
        await h.run_due()
        await self.operate(seconds)
        is_early = not (h.job(ROOT).cancel_requested or h.job(ROOT).state.is_terminal)
        if self.rng.random() < 0.4:
            self.deploy()
        if not has_deadline:
            with suppress(NotCancellable):
                await h.cancel(ROOT)
        await self.operate(4 * TICK)
        await h.advance(60)
        while failed := [
            job for job in h.jobs(wire_name="saga", state="DeadLettered") if await self.is_stuck(job)
        ]:
            try:
                await h.cancel(failed[-1].job_id)
            except NotCancellable:  # it crashed too late for a retry, and before its first undo
                await h.purge(failed[-1].job_id)
            await h.advance(60)
        self.is_up = True
        await self.requeue_children(1)
        await h.advance(60)
        return is_early

    async def is_stuck(self, job):
        """Whether a dead letter needs an operator. A child that has not begun its undos needs none."""
        return job.job_id == ROOT or "cancelled" in [step.name for step in await self.h.steps(job.job_id)]

    async def check_books(self):
        assert not any({entry[:2]: entry[2] for entry in self.books}.values()), self.books
        for job in self.h.jobs(wire_name="saga"):
            assert job.state == "Cancelled"
            names = [step.name for step in await self.h.steps(job.job_id)]
            recorded = [name.removeprefix("on-cancel:") for name in names if name.startswith("on-cancel:")]
            own = [entry[1:] for entry in self.books if entry[0] == job.job_id]
            assert own == [each for each in own if each[1]] + [(name, False) for name in reversed(recorded)]
            if recorded and job.caller:
                first = next(e for e in self.books if e[0] == job.caller.job_id and not e[2])
                assert self.books.index((job.job_id, "all", False)) < self.books.index(first)


@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(n, marks=pytest.mark.long) for n in range(5, 150))]
)
async def test_the_books_balance_wherever_a_saga_is_cancelled(seed):
    rng, numbers = Random(seed), count()  # noqa: S311
    nodes = [draw(rng, numbers, 2), draw(rng, numbers, 1)]
    for ticks in count():
        saga = Saga(rng)
        async with saga.h:
            is_early = await saga.cancel_at(ticks * TICK, nodes)
            await saga.check_books()
        if not is_early and ticks:
            break
