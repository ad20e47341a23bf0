"""Generated handlers do the same with crashes and waits as their code does when it runs straight through.

A program is a tree of steps, branches, waits and calls. `Straight` runs it once, without records, and so
decides when each signal is sent. Then a job runs it. Every wait lasts another power of two of hours, and
steps and crashes take minutes at most, so no race is close.

Some programs also share state between branches, and have their constructs in helpers, context managers and
generators. A deploy between their attempts moves code into those, and adds a timeout around the handler.
"""

from __future__ import annotations

import asyncio
import enum
import json
import random
from collections import Counter
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from uuid import UUID

import pytest
from pydantic import BaseModel

from tidelog import App, CallFailed, JobContext, Retry, SignalTimeout
from tidelog.roles.worker.driver_port import LeaseKey, StopReason
from tidelog.roles.worker.runner.runner import Runner
from tidelog.testing import Harness
from tidelog_events.states import JobState

HOUR = 3_600
END = 2**14 * HOUR
JOB = "default/a"
QUEUES = ["default", "elsewhere"]
"""They are in different partitions."""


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
    (dict[str, str], {"at": datetime(2026, 3, 1, tzinfo=UTC)}),
    (str | Decimal, Decimal("19.99")),
]
ERRORS = [
    lambda: CardError(code=402, amount=Decimal("19.99")),
    lambda: KeyError("sku"),
    lambda: FileNotFoundError(2, "No such file", "a.csv"),
    lambda: ExceptionGroup("parts", [ValueError(1, None), ConnectionError()]),
]


def generate(rng: random.Random, *, has_calls: bool, is_varied: bool = False) -> list:  # noqa: C901  a function for each kind of node
    names = (f"n{number}" for number in range(10_000))
    hours = [2**power * HOUR for power in rng.sample(range(14), 14)]

    def step():
        values = LOSSY_VALUES if rng.random() < 0.01 else VALUES
        return "step", next(names), rng.choice([0, 3]), rng.choice(values)

    def call(*, may_be_early):
        """A child ends at once or after hours. If it has no value, its first run fails."""
        is_early = not hours or (may_be_early and rng.random() < 0.3)
        value = None if not is_early and rng.random() < 0.3 else rng.randrange(len(VALUES))
        return "call", next(names), 0 if is_early else hours.pop(), rng.choice(QUEUES), value

    def wait(*, may_be_early):
        if has_calls and rng.random() < 0.5:
            return call(may_be_early=may_be_early)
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
        if is_varied and rng.random() < 0.1:
            parts = [
                [(next(names), rng.choice(["step", "failure"]), rng.choice([0, 1, 2])) for _ in "ab"]
                for _ in "abcd"
            ]
            return "shared", next(names), rng.randint(1, 4), parts
        if is_varied and rng.random() < 0.4:
            return (
                "within",
                rng.choice(["helper", "manager", "generator"]),
                rng.random() < 0.5,
                plain_node(depth),
            )
        return plain_node(depth)

    def plain_node(depth):
        if has_calls and rng.random() < 0.4:
            return node_with_calls(depth)
        kind = rng.choice(
            ["step", "wait", "query", *["if", "try", "try", "all", "race", "race"] * (depth > 0)]
        )
        if kind == "wait" and hours:
            return wait(may_be_early=True)
        if kind == "if":
            return "if", next(names), rng.random() < 0.5, block(depth - 1), block(depth - 1)
        if kind == "try":
            failure = rng.choice([*ERRORS, "timeout", "wait_for", None, *["budget"] * is_varied])
            first = wait(may_be_early=True) if hours and rng.random() < 0.5 else step()
            return "try", next(names), failure, block(depth - 1), [first, *block(depth - 1)]
        if kind == "all":
            return rng.choice(["gather", "group"]), [block(depth - 1) for _ in range(rng.randint(2, 3))]
        if kind == "race" and len(hours) >= 3:
            waits = [wait(may_be_early=False) for _ in range(rng.randint(2, 3))]
            return rng.choice(["wait", "as_completed"]), [racer(depth - 1, each) for each in waits]
        return ("query",) if kind == "query" else step()

    def node_with_calls(depth):
        kind = rng.choice(["call", "calls", *["catch", "catch", "catch one"] * (depth > 0)])
        if kind == "calls":
            how = rng.choice(["gather", "return_exceptions", "group", "wait"])
            return kind, how, [call(may_be_early=True)[1:] for _ in range(rng.randint(2, 3))]
        if kind == "catch":
            return kind, [node_with_calls(0), *block(depth)], block(depth - 1)
        if kind == "catch one":
            return "catch", [("call", next(names), 0, rng.choice(QUEUES), None)], block(depth - 1)
        return call(may_be_early=True)

    def block(depth, least=0):
        return [node(depth) for _ in range(rng.randint(least, least + 2))]

    return block(2, least=2)


class World:
    """What the functions of steps do. Each gives another result if it is called again after it has ended.

    Attributes:
        children: how often the child of each call has run.
        caught: the calls whose failures the code has caught.
        racers: the calls whose failures have ended a race. After a requeue, a later result may win it.
        is_deployed: whether the second release of the code runs.
    """

    def __init__(self) -> None:
        self.effects, self.children = Counter(), Counter()
        self.lossy, self.caught, self.racers = set(), set(), set()
        self.is_deployed = False
        self.app = App()
        self._child_types = {None: self._child_type("failing", int, 0)}
        self._child_types |= {n: self._child_type(f"child-{n}", *typed) for n, typed in enumerate(VALUES)}

    def _child_type(self, wire_name, hint, value):
        async def child(name: str):
            self.children[name] += 1
            if wire_name == "failing" and self.children[name] == 1:
                raise KeyError(name)
            return value

        child.__annotations__["return"] = hint
        return self.app.job(wire_name, queue=QUEUES[1], retry=Retry(max_attempts=1))(child)

    def call(self, ctx, name, seconds, queue, value):
        if isinstance(ctx, Straight):
            return ctx.call(self, name, seconds, value)
        return ctx.call(name, self._child_types[value].job(name), queue=queue, delay=seconds)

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

    async def run_node(self, ctx, kind, *parts):  # noqa: C901  a case for each kind of node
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
                return await self.run_signal(ctx, kind, name, seconds)
            case "call", *call:
                return repr(await self.call(ctx, *call))
            case "calls", how, calls:
                return await self.run_calls(how, [self.call(ctx, *call) for call in calls])
            case "catch", body, fallback:
                return await self.run_catch(ctx, body, fallback)
            case "within", how, is_new, node:
                return await self.run_within(ctx, how if self.is_deployed or not is_new else None, node)
            case "shared", name, width, branches:
                return await self.run_shared(ctx, name, width, branches)
            case "gather", blocks:
                return await asyncio.gather(*(self.run(ctx, block) for block in blocks))
            case "group", blocks:
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(self.run(ctx, block)) for block in blocks]
                return [task.result() for task in tasks]
            case _, blocks:
                return await self.run_race(ctx, kind, blocks)

    async def run_within(self, ctx, how, node):
        async def generator():
            yield await self.run_node(ctx, *node)

        if how == "manager":
            async with asynccontextmanager(generator)() as result:
                return result
        if how == "generator":
            return [each async for each in generator()][0]  # noqa: RUF015
        return await (self.run_within(ctx, None, node) if how == "helper" else self.run_node(ctx, *node))

    async def run_shared(self, ctx, name, width, branches):
        """Crashes may change the order of the branches. But once a step has seen it, it must stay."""
        slots, order = asyncio.Semaphore(width), []

        async def use(kind, seconds):
            await asyncio.sleep(seconds)
            if kind == "failure":
                raise KeyError

        async def branch(parts):
            async with slots:
                for each, kind, seconds in parts:
                    with suppress(KeyError):
                        await ctx.step(each, partial(use, kind, seconds))
                    order.append(each)

        await asyncio.gather(*map(branch, branches))
        return await ctx.step(name, partial(asyncio.sleep, 0, [*order])) == order

    async def run_signal(self, ctx, kind, name, seconds):
        if isinstance(ctx, Straight) and kind != "no signal":
            ctx.signals[name] = 0 if kind == "early signal" else ctx.loop.time() + seconds
        try:
            return repr(await ctx.wait_for(name, Approved, timeout=seconds if kind == "no signal" else END))
        except SignalTimeout:
            return "timed out"

    async def run_calls(self, how, calls):
        """There is no function around the calls, so the job may wait for all of them at once."""
        if how == "group":
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(call) for call in calls]
        elif how == "wait":
            await asyncio.wait(tasks := [asyncio.create_task(call) for call in calls])
        else:
            return [*map(shown, await asyncio.gather(*calls, return_exceptions=how != "gather"))]
        return [shown(task.exception() or task.result()) for task in tasks]

    async def run_catch(self, ctx, body, fallback):
        try:
            return await self.run(ctx, body)
        except (CallFailed, ExceptionGroup) as error:
            self.caught.add(shown(error)[0])
            return [shown(error), await self.run(ctx, fallback)]

    async def run_try(self, ctx, name, failure, then, fallback):
        is_slow = isinstance(failure, str)
        call = ctx.step(
            name, self.function(name, int, 1, seconds=9 if is_slow else 1, error=None if is_slow else failure)
        )
        try:
            if failure == "wait_for":
                await asyncio.wait_for(call, 4)
            else:
                async with (budget if failure == "budget" else asyncio.timeout)(4):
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
        except CallFailed as error:
            self.racers.add(error.name)
            raise
        finally:
            for task in tasks:
                task.cancel()


@asynccontextmanager
async def budget(seconds):
    async with asyncio.timeout(seconds):
        yield


def shown(value):
    """A value, or what a handler can tell of a failed call."""
    if isinstance(value, ExceptionGroup):
        return [part for member in value.exceptions for part in shown(member)]
    return [value.name, value.state, value.cause] if isinstance(value, CallFailed) else repr(value)


class Straight:
    """Steps call their functions. Waits are `asyncio.sleep`, and so are children."""

    def __init__(self, loop) -> None:
        self.loop = loop
        self.signals = {}

    async def step(self, _name, function):
        return await function()

    async def call(self, world, name, seconds, value):
        world.children[name] += 1  # it runs even if the caller no longer waits for it
        await asyncio.sleep(seconds)
        if value is None:
            raise CallFailed(name, "default/child", JobState.DEAD_LETTERED, f"KeyError: {name!r}")
        return VALUES[value][1]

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
        try:
            result = runner.run(world.run(ctx, program))
        except (CallFailed, ExceptionGroup) as error:
            result = error
        return result, world, ctx.signals, ctx.loop.time()


def as_json(value):
    return [as_json(item) for item in value] if isinstance(value, list | tuple) else value


def end_of_job(h):
    ends = (event for event in h.transitions() if event.TYPE in ("succeeded", "dead_lettered"))
    return [event for event in ends if event.job_id == JOB][-1]


async def repair(h, world, seed):
    """Requeue until it succeeds. Each requeue repairs a child, and nothing that has succeeded runs again."""
    for _ in range(1_000):
        if (job := h.job(JOB)) is None or job.state is JobState.SUCCEEDED or world.lossy:
            break
        if job.state.is_terminal:
            await h.requeue(JOB)
        await h.advance(timedelta(days=13))  # a dead letter is kept for 14
    assert world.lossy or end_of_job(h).TYPE == "succeeded", seed
    assert max(world.effects.values(), default=1) == 1, seed
    requeues = sum(
        event.TYPE == "requeued" for event in h.transitions() if getattr(event, "job_id", 0) == JOB
    )
    repaired = {name for name, runs in world.children.items() if runs > 1}
    assert requeues <= len(repaired | world.racers) + bool(world.lossy), seed
    children = [event for event in h.transitions() if event.TYPE == "enqueued" and event.caller]
    assert all(world.children[c.caller.name] <= 1 + (c.wire_name == "failing") for c in children), seed


@pytest.mark.parametrize(
    ("first_seed", "has_calls", "is_varied"),
    [(0, False, False), (50, False, True), (100, True, True), (150, True, False)],
)
async def test_a_job_does_what_its_code_does_straight_through(
    first_seed, has_calls, is_varied, monkeypatch
) -> None:
    start, crashes = Runner.start, []

    def start_and_crash(runner, grant):
        start(runner, grant)
        if grant.job_id == JOB and crashes and (seconds := crashes.pop()):
            crashes_due.append(
                (seconds, lambda: runner.stop(LeaseKey(grant.job_id, grant.lease), StopReason.LEASE_LOST))
            )

    monkeypatch.setattr(Runner, "start", start_and_crash)
    seen = Counter()
    for seed in range(first_seed, first_seed + 50):
        rng, crashes_due = random.Random(seed), []  # noqa: S311
        program = generate(rng, has_calls=has_calls, is_varied=is_varied)
        crashes[:] = [rng.choice([0, 0.5, 1.5, 2.5, 4.5]) for _ in range(8)]
        expected, straight, signals, lasted = await asyncio.to_thread(run_straight, program)
        world = World()
        is_eager = is_varied and seed % 2  # Python 3.11 has no eager tasks
        asyncio.get_running_loop().set_task_factory(
            getattr(asyncio, "eager_task_factory", None) if is_eager else None
        )

        @world.app.job("work", retry=Retry(max_attempts=1, max_expiries=8))
        async def work(ctx: JobContext) -> object:
            for seconds, crash in crashes_due:  # noqa: B023
                asyncio.get_running_loop().call_later(seconds, crash)
            crashes_due.clear()  # noqa: B023
            world.is_deployed |= is_varied and ctx.attempt > 2  # noqa: B023
            async with asyncio.timeout(HOUR) if world.is_deployed else nullcontext():  # noqa: B023
                return await world.run(ctx, program)  # noqa: B023

        async with Harness(world.app, patience=0.001) as h:
            began, has_failed = h.now, isinstance(expected, Exception)
            await h.enqueue(work.job(), key="a")
            for name, second in sorted(signals.items(), key=lambda signal: signal[1]):
                if has_failed and second > lasted:
                    break
                if second:
                    await h.advance_to(began + timedelta(seconds=second))
                await h.signal_job(JOB, name, Approved(reference=name))
            await (
                h.advance_to(began + timedelta(seconds=lasted + HOUR / 2)) if has_failed else h.advance(END)
            )
            job = end_of_job(h)
            seen.update(event.TYPE for event in h.transitions())
            seen["all calls"] += any(getattr(e, "wait", None) and e.wait.all_calls for e in h.transitions())
            if straight.lossy:
                assert "tidelog.InvalidStep" in getattr(job, "error", ""), f"seed {seed}"
            elif has_failed:
                seen["uncaught"] += 1
                assert f"call {shown(expected)[0]!r} is DeadLettered" in getattr(job, "error", ""), (
                    f"seed {seed}"
                )
                assert world.effects == straight.effects, f"seed {seed}"
                await repair(h, world, f"seed {seed}")
                assert all(world.children[name] == 1 for name in straight.caught), f"seed {seed}"
            else:
                assert (job.TYPE, getattr(job, "error", None)) == ("succeeded", None), f"seed {seed}"
                found = json.loads(job.output), world.effects, world.children
                assert found == (as_json(expected), straight.effects, straight.children), f"seed {seed}"
    assert min(seen[kind] for kind in ("lease_expired", "job_signalled", "returned", "succeeded")) >= 10
    assert min(seen["uncaught"], seen["all calls"]) >= 5 * has_calls
