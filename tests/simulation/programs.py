"""The strict handler, and the random programs that it runs.

A program is a tree. Each node is a method of `_Interpreter`, a unique name, and the method's arguments.
"""

import asyncio
from itertools import count, islice
from random import Random

from tests.simulation.jobs import NEVER, RETRY, TIMEOUT_SECONDS, app, handler_of, hang_if_due
from tests.simulation.ledger import Invariant
from tests.simulation.replays import WIRE_NAME
from tests.torture.journal import recorded

from tidelog import CallFailed, CancelJob, JobContext, Retry, SignalTimeout, Step, StepFailed, StrictContext
from tidelog.client.building.job_request import JobRequest

_PAUSE_SECONDS = 0.2
_LEAVES = {"step": 5, "sleep": 1.5, "wait": 1.5, "call": 2}
_FORKS = {"in_turn": 2, "gather": 3, "race": 4, "bare_calls": 1}


class Programs:
    """Draws the program of one job. Its children have `tree` as their workflow.

    Attributes:
        signals: the names that the program may wait for.
    """

    def __init__(self, actor, tree):
        self.signals = []
        self._actor, self._rng, self._tree = actor, actor.rng, tree
        self._numbers = count()

    def draw(self, depth, kinds=_FORKS):
        rng, choose = self._rng, self._rng.choice
        [kind] = rng.choices(list(kinds), list(kinds.values()))
        name = f"{kind}-{next(self._numbers)}"
        if kind == "step":
            return kind, name, choose([0, 0, 0.02, 0.3, 1.5]), choose([0, 0, 0, 1, 2]), rng.randint(1, 3)
        if kind == "sleep":
            return kind, name, choose([0.02, 0.3, 1.5])
        if kind == "wait":
            self.signals.append(name)
            return kind, name, choose([0.3, 4])
        if kind == "call":
            return kind, name, *self._child(depth)
        kinds = {"call": 1} if kind == "bare_calls" else _LEAVES | (_FORKS if depth > 1 else {})
        nodes = [self.draw(depth - 1, kinds) for _ in range(choose([2, 2, 3]))]
        if kind == "race":
            return kind, name, nodes, rng.random() < 0.5
        return kind, name, nodes, *([] if kind == "in_turn" else [choose([None, None, 1, 2])])

    def wide(self, width):
        """Many children that end shortly after each other, so that their caller lingers."""
        choose, nodes = self._rng.choice, []
        for number in range(width):
            payload = {"script": "work", "seconds": choose([0, 0.03, 0.06]), "other_queue": ""}
            options = {"queue": choose(self._actor.queues), "retry": 2}
            nodes.append(("call", f"wide-{number}", payload, options))
        return "gather", "wide", [*nodes, self.draw(0, _LEAVES)], choose([None, None, 4])

    def chain(self):
        """Runs of fast steps and undos, each with a wait, a call or a fork behind it."""
        rng, nodes = self._rng, []
        for _ in range(rng.randint(1, 2)):
            for number in islice(self._numbers, rng.randint(3, 10)):
                if rng.random() < 0.2:
                    nodes.append(("on_cancel", f"work-{number}", self._actor.queue, 0, False))
                else:
                    nodes.append(("step", f"step-{number}", rng.choice([0, 0, 0.01, 0.03]), 0, 1))
            nodes.append(last := self.draw(1, {"wait": 2, "race": 2, "gather": 3, "call": 1, "step": 2}))
            if last[0] in _FORKS:  # its signal may have come during the run
                last[2].append(self.draw(0, {"wait": 1}))
        return "in_turn", "chain", nodes

    def _child(self, depth):
        payload, options = self._actor.calls(self._tree, is_steered=False, depth=1)["children"]["x"]
        if depth and self._rng.random() < 0.5:
            payload = {"program": Programs(self._actor, self._tree).draw(1), "catches": False}
            options.pop("order_key", None)  # its own children may need that key
        return payload, options | {"timeout": self._rng.choice([None, None, None, 0.5])}


class Sagas(Programs):
    """Any node may have an undo before it and a `CancelJob` after it. A point of no return may come last."""

    def __init__(self, actor, tree, *, has_saga_children=True):
        super().__init__(actor, tree)
        self._has_saga_children = has_saga_children

    def draw(self, depth, kinds=_FORKS):
        rng, node = self._rng, super().draw(depth, kinds)
        if list(kinds) == ["call"]:  # a bare call
            return node
        nodes, number = [node], next(self._numbers)
        if rng.random() < (0.85 if kinds is _FORKS else 0.4):
            options = rng.choice(self._actor.queues), rng.choice([0, 0, 0.3, 2]), rng.random() < 0.3
            nodes.insert(0, ("on_cancel", f"work-{number}", *options))
        if rng.random() < 0.15 and kinds is _FORKS:
            nodes.append(("no_return", f"point-{number}"))
        if rng.random() < 0.06:
            nodes.append(("cancel_job", f"end-{number}", rng.random() < 0.5))
        return "in_turn", f"part-{number}", nodes

    def _child(self, depth):
        payload, options = super()._child(0)
        if self._has_saga_children and (depth or self._rng.random() < 0.5):
            child = Sagas(self._actor, self._tree, has_saga_children=self._rng.random() < 0.2)
            payload = {"program": child.draw(1), "catches": False}
            options.pop("order_key", None)
        return payload, options


@app.job("undoing", retry=Retry(max_attempts=1), timeout=TIMEOUT_SECONDS)
async def undo(ctx: JobContext, saga: str, name: str, seconds: float, gambles: bool) -> int:
    ledger = ctx.state.ledger
    with recorded(ledger.handlers, ctx):
        for caller in (job.record.caller for job in ledger.jobs if job.record.job_id == ctx.job_id):
            if (caller.job_id, caller.name) != (saga, f"undo:{name}"):
                ledger.report(Invariant.CALLS, f"{caller} runs the undo {name} of {saga}")
        await hang_if_due(ctx.state.conditions)
        await asyncio.sleep(seconds)
        if gambles and Random(ctx.lease).random() < 0.6:  # noqa: S311 - not for cryptography
            raise RuntimeError("so that its saga needs a repair")
        return ctx.attempt


@app.job(WIRE_NAME, retry=RETRY, timeout=TIMEOUT_SECONDS)
async def strict(
    ctx: StrictContext, program: list, catches: bool, gambles: bool = False, sleeps: bool = True
) -> int:
    """Run a program. Unless the handler `catches` them, failed steps and calls dead-letter the job."""
    with recorded(ctx.state.ledger.handlers, ctx):
        interpreter = _Interpreter(ctx, catches)
        await interpreter.run(program)
        if sleeps:  # so the program is replayed even without a fault
            await interpreter.run(("sleep", "last", 0.1))
        if gambles and ctx.lease % 2:
            raise RuntimeError("so that it can be requeued with its steps")
        return ctx.attempt


class _Interpreter:
    """Runs the nodes in one attempt, and passes each result to the checks."""

    def __init__(self, ctx, catches):
        self._ctx, self._catches = ctx, catches
        self._waits = ctx.state.ledger.waits
        self._checks = ctx.state.ledger.replays.attempts[ctx.job_id, ctx.lease]

    async def run(self, node):
        kind, name, *arguments = node
        try:
            await getattr(self, kind)(name, *arguments)
        except (StepFailed, CallFailed) as error:
            gathered = [call[1] for call in arguments[0]] if kind == "bare_calls" else []
            self._checks.got_failure(error, gathered)
            if not self._catches:
                raise
        return name

    async def step(self, name, seconds, failures, tries):
        """The first `failures` tries raise, or run into the step's timeout."""

        async def work() -> str:
            number = self._checks.begins_try(name, tries)
            self._waits.end(self._ctx, f"after try {number - 1} of {name}")
            self._waits.begin(self._ctx, f"after try {number} of {name}", _PAUSE_SECONDS)
            await hang_if_due(self._ctx.state.conditions)
            await asyncio.sleep(NEVER if number <= failures and seconds > 1 else seconds)
            self._ctx.state.crash_if_due()
            if number <= failures:
                raise RuntimeError(f"try {number} in lease {self._ctx.lease}")
            return self._checks.returns(name, f"{name} in lease {self._ctx.lease}")

        step = Step(name, retry=Retry(max_attempts=tries, delays=[_PAUSE_SECONDS]), timeout=2)
        self._checks.got(name, await self._ctx.step(step, work))

    async def on_cancel(self, name, queue, seconds, gambles):
        job = undo.job(self._ctx.job_id, name, seconds, gambles)
        await self._ctx.on_cancel(name, JobRequest(job.wire_name, job.payload, queue, job.retry))
        self._checks.got(f"on-cancel:{name}", None)

    async def no_return(self, name):
        await self._ctx.on_cancel(name, None)
        self._checks.got(f"on-cancel:{name}", None)

    async def cancel_job(self, name, is_in_step):
        async def give_up() -> None:
            raise CancelJob(name)

        await (self._ctx.step(name, give_up) if is_in_step else give_up())

    async def sleep(self, name, seconds):
        self._waits.begin(self._ctx, name, seconds)
        await self._ctx.sleep(name, seconds)
        self._waits.end(self._ctx, name)
        self._checks.got(name, None)

    async def wait(self, name, seconds):
        self._waits.begin(self._ctx, name, seconds)
        try:
            self._checks.got(name, await self._ctx.wait_for(name, timeout=seconds))
        except SignalTimeout:
            self._waits.end(self._ctx, name)
            self._checks.got(name, None)

    async def call(self, name, payload, options):
        self._checks.got(name, await self._bare_call(name, payload, options))

    def _bare_call(self, name, payload, options):
        job = (strict if "program" in payload else handler_of(payload)).job(**payload)
        return self._ctx.call(name, job, **options | {"retry": Retry(options["retry"], delays=[0.5])})

    async def bare_calls(self, _name, nodes, limit):
        """Without a function around the calls, the engine begins those that the limit holds back."""
        outputs = await self._ctx.gather(*(self._bare_call(*node[1:]) for node in nodes), limit=limit)
        for node, output in zip(nodes, outputs, strict=True):
            self._checks.got(node[1], output, [each[1] for each in nodes])

    async def in_turn(self, _name, nodes):
        for node in nodes:
            await self.run(node)

    async def gather(self, name, nodes, limit):
        results = await self._ctx.gather(*map(self.run, nodes), limit=limit)
        self._checks.expect(list(results) == [node[1] for node in nodes], f"got {results} from {name}")

    async def race(self, name, nodes, cleans_up):
        ended = []

        async def branch(node):
            try:
                ended.append(await self.run(node))
            except asyncio.CancelledError:
                if cleans_up:
                    await self.run(("step", f"undo-{node[1]}", 0, 0, 1))
                raise
            return node[1]

        winner, result = await self._ctx.race(name, **{node[1]: branch(node) for node in nodes})
        self._checks.expect(winner == result == ended[0], f"let {winner} win {name}, after {ended} had ended")
        self._checks.got(name, winner)
