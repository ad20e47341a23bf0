"""Generated strict handlers, and the straight run with which their jobs are compared.

A program is a tree of steps, waits, calls and branches. All branches share a list of their results, which
picks later steps and their arguments. Crashes change which result comes first. So the job runs first, and
`StraightRun` then runs the same code once, with asyncio's tasks, and with the results in the recorded order.

`TIDELOG_TEST_STRICT_SEEDS` sets the number of seeds for each case.
"""

import asyncio
import os
import random
from collections import Counter
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from itertools import count
from math import inf
from zlib import crc32

from tests.handler.durable.shop import JOB, let_workers_linger

from tidelog import App, CallFailed, Retry, SignalTimeout, Step, StepFailed, StrictContext
from tidelog.core.rules import outcome
from tidelog.roles.worker.runner.step_host import WorkerStepHost
from tidelog.testing import Harness
from tidelog.testing.virtual_time import has_ready_callbacks

SEEDS = int(os.environ.get("TIDELOG_TEST_STRICT_SEEDS", "20"))
TRIES = 2
LONGEST_RUN = 40_000
FAILURES = StepFailed, CallFailed
EXTRA = "extra"
"""The step that a deploy adds or removes."""
MISTAKES = "task", "timeout", "pause", "name", "argument"


def generate(rng: random.Random, mistake: str | None) -> list:
    names = (f"n{number}" for number in count())
    mistakes = [mistake] if mistake else []
    failing_tries = [*[0] * rng.choice([2, 9]), TRIES - 1, TRIES]

    def operation(kind=None):
        """Its kind, name, duration, timeout and number of failing tries."""
        kind = kind or rng.choice(["step", "step", "step", "plain", "call", "call", "sleep", "signal"])
        timeout, failures = rng.choice([*[None] * 5, 2, 50]), rng.choice(failing_tries)
        return kind, next(names), rng.choice([0, 0, 1, 1, 3, 8]), timeout, failures

    def node(depth):
        if mistakes and rng.random() < 0.2:
            return "mistake", mistakes.pop(), next(names)
        kind = rng.choice(["gather", "race", "race", "calls", "if", "try", "saga", "finally", None, None])
        if kind is None or not depth:
            return operation()
        limit = rng.choice([None, 1, 1, 2])
        if kind == "calls":
            return kind, limit, [operation("call") for _ in range(rng.randint(2, 4))]
        if kind in ("gather", "race"):
            branches = [block(depth - 1) for _ in range(rng.randint(2, 3))]
            return kind, limit if kind == "gather" else next(names), branches
        return kind, block(depth - 1), block(depth // 2)

    def block(depth):
        return [node(depth) for _ in range(rng.randint(1, 2))]

    return [("try", [node(3)], block(1)), node(2), operation("sleep")]


class Program:
    """One run of the code of a handler."""

    def __init__(self, ctx, world):
        self.ctx, self.world, self.results = ctx, world, []
        self.asked = world.asked = set()

    @property
    def state(self) -> int:
        return crc32(repr(self.results).encode()) if self.world.shares_results else 0

    async def run(self, block):
        results = [await self.run_node(*node) for node in block]
        return [result for node, result in zip(block, results, strict=True) if node[0] != "extra"]

    async def run_node(self, kind, *parts):
        match kind, *parts:
            case "gather", limit, blocks:
                return [*await self.ctx.gather(*map(self.run, blocks), limit=limit)]
            case "calls", limit, calls:
                return [*await self.ctx.gather(*(self.begin(*call) for call in calls), limit=limit)]
            case "race", name, blocks:
                self.asked.add(name)
                return [*await self.ctx.race(name, **{f"b{n}": self.run(b) for n, b in enumerate(blocks)})]
            case "if", then, otherwise:
                return await self.run(then if self.state % 2 else otherwise)
            case "try" | "saga" | "finally", body, after:
                return await self.run_try(kind, body, after)
            case "extra", since:
                return await self.begin("step", EXTRA, 1) if self.ctx.first_version >= since else None
            case "mistake", mistake, name:
                return await self.break_rule(mistake, name)
        try:
            result = await self.begin(kind, *parts)
        except SignalTimeout:
            result = "late"
        self.results.append((parts[0], result))
        return result

    async def run_try(self, kind, body, after):
        try:
            return await self.run(body)
        except FAILURES as error:
            if kind == "try":
                return [error.name, await self.run(after)]
            if kind == "saga":
                await self.run(after)
            raise
        finally:
            if kind == "finally":
                await self.run(after)

    def begin(self, kind, name, seconds, timeout=None, failures=0):
        ctx, world, retry = self.ctx, self.world, Retry(TRIES, delays=[seconds + 1])
        self.asked.add(name)
        if kind == "sleep":
            return ctx.sleep(name, seconds)
        if kind == "signal":
            return ctx.wait_for(name, str, timeout=timeout or 100)
        if kind == "call":
            payload = {"name": name, "state": self.state, "seconds": seconds, "fails": failures == TRIES}
            return ctx.call(name, "child", payload, timeout=timeout, queue="children")
        if kind == "plain":
            return ctx.step(Step(name, retry=retry), world.act, name, self.state, failures)
        step = Step(name, retry=retry, timeout=timeout)
        return ctx.step(step, world.act_slowly, name, self.state, failures, seconds)

    async def break_rule(self, mistake, name):
        """Leave the path of the straight run, or use asyncio where only the context may be used."""
        is_straight = isinstance(self.ctx, StraightRun)
        differs = not is_straight and self.world.has_begun(name)
        with suppress(Exception):
            if mistake == "argument":
                payload = {"name": name, "state": int(differs), "seconds": 1, "fails": False}
                await self.ctx.call(name, "child", payload, queue="children")
            elif is_straight or mistake == "name":
                await self.begin("step", f"other-{name}" if differs else name, 1)
            elif mistake == "task":
                await asyncio.gather(self.begin("step", name, 1))
            elif mistake == "pause":
                await asyncio.sleep(1)
                await self.begin("step", name, 1)
            else:
                async with asyncio.timeout(0.5):
                    await self.begin("step", name, 1)
        if differs and mistake == "argument":
            self.results.append("wrong")


class World:
    """An application with a generated handler.

    Attributes:
        effects: the name and the argument of each try, and for a step how many records the job had by then.
        asked: the names that the newest run of the code has reached.
    """

    def __init__(self, program, *, replay, shares_results=True, **options):
        app = App(redact=None)  # thousands of failures have no secrets
        self.effects, self.is_repaired = [], False
        self.program, self.shares_results, self.asked = program, shares_results, set()

        @app.job("work", retry=Retry(1, max_expiries=1_000))
        async def work(ctx: StrictContext) -> object:
            return await Program(ctx, self).run(self.program)

        @app.job("child", queue="children", retry=Retry(1))
        async def child(name: str, state: int, seconds: int, *, fails: bool) -> int:
            self.effects.append((name, state, None))
            await asyncio.sleep(0 if self.is_repaired else seconds)
            if fails and not self.is_repaired:
                raise ConnectionError
            return state

        self.h = Harness(app, replay=replay, partitions=2, **options)
        self._work = work

    def deploy(self, program, **options):
        declared = App().job("work", version=2, **options)(self._work.function)
        self.program, self._work.version, self._work.removed_steps = program, 2, declared.removed_steps

    @contextmanager
    def named(self, seed):
        try:
            yield
        except Exception as error:
            error.add_note(f"Seed {seed} has the program {self.program}.")
            raise

    def records(self) -> list[str]:
        return [event.name for event in self.recorded()]

    def recorded(self):
        """All records that the job has ever had."""
        events = self.h._ledger.events  # noqa: SLF001  `steps` is async, and `transitions` is slow
        return [e for e in events if e.TYPE in ("step_recorded", "job_signalled") and e.job_id == JOB]

    def has_begun(self, name):
        return not {name, f"call#1:{name}"}.isdisjoint(self.records())

    def act(self, name, state, failures) -> int:
        self.effects.append((name, state, len(records := self.records())))
        if failures and not self.is_repaired and f"failed#{failures}:{name}" not in records:
            raise ConnectionError
        return state

    async def act_slowly(self, name, state, failures, seconds) -> int:
        try:
            return self.act(name, state, failures)
        finally:
            await asyncio.sleep(0 if self.is_repaired else seconds)


class StraightRun:
    """A context without attempts.

    Attributes:
        asked: for each step and call, its argument, and the position of the newest result before it.
        ended: the position at which each operation has ended or was cancelled.
        finished: the steps and calls whose results the code has got.
    """

    first_version = 1

    def __init__(self, records):
        self.positions = {record.name: position for position, record in enumerate(records)}
        self.kinds = {record.name: record.kind for record in records}
        self.asked, self.ended, self.finished = {}, {}, set()
        self._position, self._pending, self._decided = -1, {}, set()
        self._races = ContextVar("races", default=frozenset())

    async def run(self, code):
        """The result of the code, its failure, or None if the records end before it does."""
        task = asyncio.create_task(code)
        while True:
            while has_ready_callbacks(task.get_loop()):  # noqa: ASYNC110  until all branches wait
                await asyncio.sleep(0)
            if task.done():
                return task.exception() or task.result()
            turns = {f: at for f, (at, races) in self._pending.items() if not races & self._decided}
            if turns[first := min(turns, key=turns.get)] == inf:
                break
            self._position = max(self._position, turns[first])
            first.set_result(None)
        self._position = inf
        while not task.done():
            task.cancel()
            await asyncio.sleep(0)
        await asyncio.gather(task, return_exceptions=True)
        return None

    async def _turn(self, name, *others):
        """Wait for the first of these records, and return its name."""
        position, first = min((self.positions.get(each, inf), each) for each in (name, *others))
        self._pending[future := asyncio.Future()] = position, self._races.get()
        try:
            await future
        finally:
            del self._pending[future]
            self.ended[name] = self._position
        return first

    async def _effect(self, name, state, tries, failure):
        if self._position < inf:
            self.asked[name] = state, self._position
        record = await self._turn(name, f"failed#{tries}:{name}")
        self.finished.add(name)
        if record != name:
            raise failure(name, "")
        return state

    def step(self, _step, _function, name, state, *_):
        return self._effect(name, state, TRIES, StepFailed)

    def call(self, name, _job, payload, **_):
        return self._effect(name, payload["state"], 1, CallFailed)

    async def sleep(self, name, _):
        await self._turn(name)

    async def wait_for(self, name, _type, **_):
        if self.kinds[await self._turn(name)] == "Timeout":
            raise SignalTimeout(name)
        return "yes"

    async def gather(self, *branches, limit):
        left, results, errors = list(branches), {}, []

        async def work():
            while left and not errors:
                try:
                    branch = left.pop(0)
                    results[branch] = await branch
                except FAILURES as error:
                    errors.append(error)

        try:
            await self._join([asyncio.create_task(work()) for _ in branches[:limit]], errors, left)
        finally:
            for branch in branches:
                branch.close()
        return [results[branch] for branch in branches]

    async def race(self, name, **branches):
        results, errors, is_won = [], [], asyncio.Event()

        async def work(label):
            self._races.set(self._races.get() | {name})
            try:
                results.append((label, await branches[label]))
            except FAILURES as error:
                errors.append(error)
            is_won.set()

        async def decide():
            await is_won.wait()
            self._decided.add(name)
            try:
                await self._turn(name)
            finally:
                self._decided.remove(name)
            for task in tasks:
                task.cancel()

        tasks = [asyncio.create_task(work(label)) for label in branches]
        await self._join([*tasks, asyncio.create_task(decide())], errors, [])
        return results[0]

    async def _join(self, tasks, errors, unstarted):
        cancellations = []
        while not all(task.done() for task in tasks):
            try:
                await asyncio.wait(tasks)
            except asyncio.CancelledError as error:
                cancellations.append(error)
                unstarted.clear()
                for task in tasks:
                    task.cancel()
        if errors or cancellations:
            raise (errors or cancellations)[0]


def inject_faults(patch, rng, crash_rate):
    """Crash at most once before and once after each record, delay records, and forget next calls."""
    record, keep, passed = WorkerStepHost.record, outcome.keep_next_calls, set()

    async def reach(host, *point):
        if crash_rate < 1 and rng.random() < 0.1:
            await asyncio.sleep(1)
        if not host.is_stopping() and point not in passed and rng.random() < crash_rate:
            passed.add(point)
            host.abandon()
        if host.is_stopping():
            raise asyncio.CancelledError

    async def record_or_crash(host, name, *args, **kwargs):
        await reach(host, "before", name)
        reply = await record(host, name, *args, **kwargs)
        await reach(host, "after", name)
        return reply

    patch.setattr(WorkerStepHost, "record", record_or_crash)
    patch.setattr(outcome, "keep_next_calls", lambda *args: rng.random() < 0.3 or keep(*args))


def linger_in_small_jobs(patch):
    from tidelog.handler.durable import scheduler  # tests/releases imports this file with older layouts

    let_workers_linger(patch)
    patch.setattr(scheduler, "_MIN_RECORDS_TO_LINGER", 0)
    patch.setattr(scheduler, "_PAUSE_SECONDS_PER_RECORD", 0.2)
    patch.setattr(scheduler, "_MAX_LINGER_SECONDS", 100)


def signals_of(tree):
    if not isinstance(tree, list | tuple):
        return []
    return [tree[1]] if tree[0] == "signal" else [name for part in tree for name in signals_of(part)]


async def send_signals(world, rng, share):
    names = signals_of(world.program)
    for name in rng.sample(names, int(len(names) * share)):
        await world.h.advance(rng.choice([0, 1, 5, 60]))
        if world.h.job(JOB).state != "Succeeded":
            await world.h.signal_job(JOB, name, "yes")


async def start_job(world, rng):
    """Leave the job between two attempts, at a random time."""
    await world.h.enqueue("work", key="a")
    await send_signals(world, rng, 1 / 4)
    await world.h.advance(rng.choice([0, 1, 2, 4, 9]))
    while any(job.state == "Leased" for job in world.h.jobs()):
        await world.h.advance(0.5)


async def run_job(world, program, rng):
    await world.h.enqueue("work", key="a")
    names = signals_of(program)
    for name in rng.sample(names, len(names) * 2 // 3):
        await world.h.advance(rng.choice([0, 1, 5, 60]))
        if not world.h.job(JOB).state.is_terminal and name not in world.records():
            await world.h.signal_job(JOB, name, "yes")
    await world.h.advance(LONGEST_RUN)
    return world.h.job(JOB)


async def compare(world, program, job, *, has_crashes, may_stop):
    straight = StraightRun(world.recorded())
    expected = await straight.run(Program(straight, world).run(program))
    runs = Counter(name for name, *_ in world.effects)
    for name, state, records in world.effects:
        assert name in straight.asked
        assert state == straight.asked[name][0], name
        if records is None:
            assert runs[name] == 1
        else:
            assert straight.asked[name][1] < records <= straight.ended[name], name
            failures = sum(f"failed#{number}:{name}" in straight.positions for number in range(1, TRIES))
            assert has_crashes or runs[name] <= 1 + failures
    assert straight.finished & straight.positions.keys() <= runs.keys()
    if may_stop and "InvalidStep" in str(job.terminal_cause):
        return "stopped"
    if isinstance(expected, FAILURES):
        assert f"{type(expected).__name__}: " in job.terminal_cause
        assert repr(expected.name) in job.terminal_cause
        return "failed"
    assert (job.state, job.terminal_cause, job.output_value) == ("Succeeded", None, expected)
    return "succeeded"
