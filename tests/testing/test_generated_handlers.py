"""Generated handlers do the same with crashes and waits as their code does when it runs straight through.

A program is a tree of steps, branches and waits. `Straight` runs it once, without records, and so decides
when each signal is sent. Then a job runs it. Every wait lasts another power of two of hours, and steps and
crashes take minutes at most, so no race is close.
"""

from __future__ import annotations

import asyncio
import enum
import json
import random
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import pytest
from pydantic import BaseModel

from tidelog import App, JobContext, Retry, SignalTimeout
from tidelog.roles.worker.driver_port import LeaseKey, StopReason
from tidelog.roles.worker.runner import Runner
from tidelog.testing import Harness

HOUR = 3_600
END = 2**14 * HOUR
JOB = "default/a"


class Approved(BaseModel):
    reference: str


class Declined(BaseModel):
    reference: str


@dataclass(frozen=True)
class Line:
    price: Decimal
    days: tuple[date, ...]


class Size(enum.Enum):
    SMALL = 1


class CardError(Exception):
    def __init__(self, *, code: int, amount: Decimal) -> None:
        super().__init__(f"declined with {code}")
        self.code, self.amount = code, amount


VALUES = [
    (int, 7),
    (str | None, None),
    (Decimal, Decimal("19.99")),
    (bytes, b"pdf"),
    (UUID, UUID(int=7)),
    (Size, Size.SMALL),
    (timedelta, timedelta(days=1, microseconds=1)),
    (dict[int, str], {7: "in stock"}),
    (set[int], {1, 2}),
    (tuple[int, str], (1, "a")),
    (list[Line], [Line(Decimal("0.10"), (date(2026, 3, 1),))]),
    (Approved | Declined, Approved(reference="p-1")),
]
LOSSY_VALUES = [
    (Approved | Declined, Declined(reference="p-1")),
    (dict, {"at": datetime(2026, 3, 1, tzinfo=UTC)}),
    (str | Decimal, Decimal("19.99")),
]
ERRORS = [
    lambda: CardError(code=402, amount=Decimal("19.99")),
    lambda: KeyError("sku"),
    lambda: FileNotFoundError(2, "No such file", "a.csv"),
    lambda: ExceptionGroup("parts", [ValueError(1, None), ConnectionError()]),
]


def generate(rng: random.Random) -> list:
    names = (f"n{number}" for number in range(10_000))
    hours = [2**power * HOUR for power in rng.sample(range(14), 14)]

    def step():
        values = LOSSY_VALUES if rng.random() < 0.01 else VALUES
        return "step", next(names), rng.choice([0, 3]), rng.choice(values)

    def wait(*, may_be_early):
        kind = rng.choice(["sleep", "signal", "signal", "no signal", *["early signal"] * may_be_early])
        return kind, next(names), hours.pop()

    def racer(depth, first):
        return [
            *[step() for _ in range(rng.randrange(2))],
            *[("query",)] * rng.randrange(2),
            first,
            *block(depth),
        ]

    def node(depth):
        kind = rng.choice(
            ["step", "wait", "query", *["if", "try", "try", "all", "race", "race"] * (depth > 0)]
        )
        if kind == "wait" and hours:
            return wait(may_be_early=True)
        if kind == "if":
            return "if", next(names), rng.random() < 0.5, block(depth - 1), block(depth - 1)
        if kind == "try":
            failure = rng.choice([*ERRORS, "timeout", "wait_for", None])
            first = wait(may_be_early=True) if hours and rng.random() < 0.5 else step()
            return "try", next(names), failure, block(depth - 1), [first, *block(depth - 1)]
        if kind == "all":
            return rng.choice(["gather", "group"]), [block(depth - 1) for _ in range(rng.randint(2, 3))]
        if kind == "race" and len(hours) >= 3:
            waits = [wait(may_be_early=False) for _ in range(rng.randint(2, 3))]
            return rng.choice(["wait", "as_completed"]), [racer(depth - 1, each) for each in waits]
        return ("query",) if kind == "query" else step()

    def block(depth, least=0):
        return [node(depth) for _ in range(rng.randint(least, least + 2))]

    return block(2, least=2)


class World:
    """What the functions of steps do. Each gives another result if it is called again after it has ended."""

    def __init__(self) -> None:
        self.effects = Counter()
        self.lossy = set()

    def function(self, name, hint, value, *, seconds=1, error=None):
        async def function():
            if self.effects[name]:
                self.effects[name] += 1
                return value
            await asyncio.sleep(seconds)
            self.effects[name] += 1
            if error is not None:
                raise error()
            if any(value is lossy for _, lossy in LOSSY_VALUES):
                self.lossy.add(name)
            return value

        function.__annotations__["return"] = hint
        return function

    async def run(self, ctx, block) -> list:
        return [await self.run_node(ctx, *node) for node in block]

    async def run_node(self, ctx, kind, *parts):
        match kind, *parts:
            case ("query",):
                return await asyncio.sleep(0.01)
            case "step", name, seconds, (hint, value):
                return repr(await ctx.step(name, self.function(name, hint, value, seconds=seconds)))
            case "if", name, value, then, otherwise:
                return await self.run(
                    ctx, then if await ctx.step(name, self.function(name, bool, value)) else otherwise
                )
            case "try", name, failure, then, fallback:
                return await self.run_try(ctx, name, failure, then, fallback)
            case "sleep", name, seconds:
                return await ctx.sleep(name, seconds)
            case "signal" | "early signal" | "no signal", name, seconds:
                if isinstance(ctx, Straight) and kind != "no signal":
                    ctx.signals[name] = 0 if kind == "early signal" else ctx.loop.time() + seconds
                try:
                    return repr(
                        await ctx.wait_for(name, Approved, timeout=seconds if kind == "no signal" else END)
                    )
                except SignalTimeout:
                    return "timed out"
            case "gather", blocks:
                return await asyncio.gather(*(self.run(ctx, block) for block in blocks))
            case "group", blocks:
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(self.run(ctx, block)) for block in blocks]
                return [task.result() for task in tasks]
            case _, blocks:
                return await self.run_race(ctx, kind, blocks)

    async def run_try(self, ctx, name, failure, then, fallback):
        is_slow = isinstance(failure, str)
        call = ctx.step(
            name, self.function(name, int, 1, seconds=9 if is_slow else 1, error=None if is_slow else failure)
        )
        try:
            if failure == "wait_for":
                await asyncio.wait_for(call, 4)
            else:
                async with asyncio.timeout(4):
                    await call
        except Exception as error:  # noqa: BLE001
            if is_slow:
                self.effects[name] = self.effects[name] or 1
            found = [repr(error), str(error), repr(vars(error).get("amount")), getattr(error, "errno", None)]
            return [found, await self.run(ctx, fallback)]
        return await self.run(ctx, then)

    async def run_race(self, ctx, kind, blocks):
        async def numbered(number):
            return number, await self.run(ctx, blocks[number])

        tasks = [asyncio.create_task(numbered(number)) for number in range(len(blocks))]
        try:
            if kind == "as_completed":
                return await next(iter(asyncio.as_completed(tasks)))
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return sorted(task.result() for task in done)
        finally:
            for task in tasks:
                task.cancel()


class Straight:
    """Steps are calls, and waits are `asyncio.sleep`."""

    def __init__(self, loop) -> None:
        self.loop = loop
        self.signals = {}

    async def step(self, _name, function):
        return await function()

    async def sleep(self, _name, seconds):
        await asyncio.sleep(seconds)

    async def wait_for(self, name, _type, *, timeout):
        if name not in self.signals:
            await asyncio.sleep(timeout)
            raise SignalTimeout(name)
        await asyncio.sleep(self.signals[name] - self.loop.time())
        return Approved(reference=name)


class JumpingLoop(asyncio.SelectorEventLoop):
    """Its clock jumps to the next timer."""

    def __init__(self) -> None:
        super().__init__()
        self.now, self._clock_resolution = 0.0, 1e-6
        select = self._selector.select

        def jump(timeout):
            self.now += timeout
            return select(0)

        self._selector.select = jump

    def time(self) -> float:
        return self.now


def run_straight(program):
    world = World()
    with asyncio.Runner(loop_factory=JumpingLoop) as runner:
        ctx = Straight(runner.get_loop())
        return runner.run(world.run(ctx, program)), world, ctx.signals


def as_json(value):
    return [as_json(item) for item in value] if isinstance(value, list | tuple) else value


@pytest.mark.parametrize("first_seed", range(0, 150, 50))
async def test_a_job_does_what_its_code_does_straight_through(first_seed, monkeypatch) -> None:
    start, crashes = Runner.start, []

    def start_and_crash(runner, grant):
        start(runner, grant)
        if crashes and (seconds := crashes.pop()):
            crashes_due.append(
                (seconds, lambda: runner.stop(LeaseKey(grant.job_id, grant.lease), StopReason.LEASE_LOST))
            )

    monkeypatch.setattr(Runner, "start", start_and_crash)
    seen = Counter()
    for seed in range(first_seed, first_seed + 50):
        rng, crashes_due = random.Random(seed), []  # noqa: S311
        program = generate(rng)
        crashes[:] = [rng.choice([0, 0.5, 1.5, 2.5, 4.5]) for _ in range(8)]
        expected, straight, signals = await asyncio.to_thread(run_straight, program)
        world, app = World(), App()

        @app.job("work", retry=Retry(max_attempts=1, max_expiries=8))
        async def work(ctx: JobContext) -> object:
            for seconds, crash in crashes_due:  # noqa: B023
                asyncio.get_running_loop().call_later(seconds, crash)
            crashes_due.clear()  # noqa: B023
            return await world.run(ctx, program)  # noqa: B023

        async with Harness(app) as h:
            began = h.now
            await h.enqueue(work.job(), key="a")
            for name, second in sorted(signals.items(), key=lambda signal: signal[1]):
                if second:
                    await h.advance_to(began + timedelta(seconds=second))
                await h.signal_job(JOB, name, Approved(reference=name))
            await h.advance(END)
            job = [event for event in h.transitions() if event.TYPE in ("succeeded", "dead_lettered")][-1]
            seen.update(event.TYPE for event in h.transitions())
            if straight.lossy:
                assert "tidelog.InvalidStep" in getattr(job, "error", ""), f"seed {seed}"
                continue
            assert (job.TYPE, getattr(job, "error", None)) == ("succeeded", None), f"seed {seed}"
            assert (json.loads(job.output), world.effects) == (as_json(expected), straight.effects), (
                f"seed {seed}"
            )
    assert min(seen[kind] for kind in ("lease_expired", "job_signalled", "returned", "succeeded")) >= 10
