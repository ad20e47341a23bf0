"""What the client does. Between them, the actions and the workers send every command.

The kind in a job's key tells the audit how it must end. Operators touch only the kind `STEERED`.
"""

import asyncio
import re
from contextlib import suppress
from functools import partial
from itertools import count

import orjson
from tests.simulation.jobs import NEVER, durable, handler_of, scripted
from tests.simulation.ledger import TICK_SECONDS, Invariant
from tests.simulation.programs import Programs, Sagas, strict
from tests.torture.jobs import SIGNAL, Kind, expected_state

from tidelog import Debounce, NewJob, Retry, Schedule, Signal
from tidelog.client.building.checking import check_command
from tidelog.client.errors import (
    DEFAULT_TIMEOUT,
    BatchIncomplete,
    BatchUnconfirmed,
    CommandRefused,
    JobFailed,
    JobPurged,
    NoProjection,
    ReplyTimeout,
    SendUnconfirmed,
    UnknownParent,
    WaitTimeout,
)
from tidelog.log.port import LogUnavailable
from tidelog_events.commands import DescribeDataKeys, WatchJob
from tidelog_events.identity import partition_of
from tidelog_events.roster_commands import (
    Announce,
    DeclareHandlers,
    DeclareLimits,
    DeclareSchedules,
    DescribeJobType,
    PublishRoster,
    RetireApplication,
)
from tidelog_events.states import REQUEUEABLE_STATES, WAITING_STATES, JobState

_REPLY_SECONDS = 8.0
_TAKEOVER_SECONDS = 3.0
_SCRIPTS = {Kind.FLAKY: "fail once", Kind.FAILING: "fail", Kind.SPREADING: "spread", Kind.STEPPED: "steps"}
_MODES = ("OnSuccess", "OnSuccess", "OnAnyTerminal", "OnFailure")


async def insist(call, *args, **options):
    """Send a command again until there is a reply, whatever that says."""
    while True:
        with suppress(LogUnavailable, ReplyTimeout):
            with suppress(CommandRefused):
                await call(*args, **options, timeout=_REPLY_SECONDS)
            return
        await asyncio.sleep(1)


class Actor:
    """Carries out one action. Its jobs are in one queue, unless they are relatives."""

    def __init__(self, client, ledger, queues, number, rng):
        self.client = client
        self.ledger = ledger
        self.queues = queues
        self.rng = rng
        self.queue = rng.choice(queues)
        self._keys = (f"{number}-{index}" for index in count())

    def key(self, kind):
        return f"{kind}.{next(self._keys)}"

    def job(self, kind, script=None, *, queue=None, seconds=None, calls=None, **options):
        rng = self.rng
        payload = {
            "script": script or _SCRIPTS.get(kind) or rng.choice(["work", "work", "progress", "snooze"]),
            "seconds": round(rng.choice([0, 0, 0.1, 0.1, 1, 1, 12]) * rng.random(), 3),
            "other_queue": rng.choice(self.queues),
        }
        if seconds is not None:
            payload["seconds"] = seconds
        if calls is not None:
            payload["calls"] = calls
        options.setdefault("retry", Retry(max_attempts=1) if kind is Kind.FAILING else None)
        # By its wire name, the job gets the handler's policy only from a claim.
        wire_name = handler_of(payload).wire_name
        return NewJob(wire_name, payload, queue=queue or self.queue, key=self.key(kind), **options)

    def steered(self, script=None, **options):
        """A job that may well fail."""
        retry = self.rng.choice([Retry(max_attempts=1), Retry(max_attempts=2, delays=[1], max_expiries=1)])
        return self.job(Kind.STEERED, script or self.rng.choice(["work", "gamble"]), retry=retry, **options)

    def mixed(self, **options):
        """A steered job with any script. Each feature that `options` leave open may be added."""
        rng = self.rng
        features = {
            "delay": rng.uniform(0, 4),
            "expires_in": rng.uniform(0.5, 8),
            "priority": rng.choice([1, 4]),
            "concurrency_key": rng.choice("ab"),
            "unique_key": rng.choice(["one", "two"]),
        }
        options = {name: value for name, value in features.items() if rng.random() < 0.3} | options
        if options.keys().isdisjoint(["order_key", "member_of"]) and "unique_key" in options:
            options["on_conflict"] = rng.choice(["reject", "replace"])
        retry = Retry(max_attempts=rng.choice([1, 3]), delays=[0.5], max_expiries=rng.choice([None, 1]))
        script = rng.choice(["work", "gamble", "progress", "steps", "resume", "pause"])
        return self.job(Kind.STEERED, script, retry=retry, **options)

    def calls(self, tree, *, is_steered, depth=2):
        """The calls of a job, and those of its children. They all have `tree` as their workflow.

        A caller that is not steered catches their failures.
        """
        rng, children = self.rng, {}
        for name in "xyz"[: rng.randint(1, depth + 1)]:
            script = rng.choice(["work", "work", "fail once", "gamble", "fail", "snooze"])
            payload = {"script": script, "seconds": rng.choice([0, 0, 0.3, 2]), "other_queue": ""}
            if depth > 1 and rng.random() < 0.3:
                payload["calls"] = self.calls(tree, is_steered=True, depth=depth - 1)
            features = {
                "key": self.key(Kind.STEERED),
                "delay": rng.uniform(0, 6),
                "expires_in": rng.uniform(0.001, 4),
                "unique_key": rng.choice(["one", tree]),
                "order_key": f"{tree}-{depth}",  # one for each level, or two children could wait in a circle
            }
            options = {name: value for name, value in features.items() if rng.random() < 0.2}
            if is_steered and rng.random() < 0.03:
                options["key"] = tree  # it is taken in the caller's queue
            if "unique_key" in options and "order_key" not in options:
                options["on_conflict"] = rng.choice(["reject", "replace"])
            options |= {"queue": rng.choice(self.queues), "retry": rng.choice([1, 2]), "workflow_id": tree}
            children[name] = payload, options
        how = rng.choice(["in turn", "all", "all", "beside a step", "race"])
        return {"how": how, "children": children, "catches": not is_steered or rng.random() < 0.3}

    def child(self, kind, *parents, **options):
        queue = self.rng.choice(self.queues)
        return self.job(kind, queue=queue, parents=[parent.job_id for parent in parents], **options)

    async def enqueue(self, *jobs):
        """Send the jobs, atomically or not, until each is accepted or refused."""
        self.ledger.audit.sent(job.job_id for job in jobs)
        self.ledger.call_order.called(jobs)
        self.ledger.order.called(jobs)
        is_atomic, results = self.rng.random() < 0.4, [None]
        while not all(isinstance(result, str | CommandRefused) for result in results):
            try:
                results = await self.client.enqueue_many(jobs, atomic=is_atomic, timeout=_REPLY_SECONDS)
            except BatchIncomplete as error:
                results = error.results
            except LogUnavailable, BatchUnconfirmed:
                await asyncio.sleep(1)
                continue
            self.ledger.audit.acknowledged(result for result in results if isinstance(result, str))
        refused = (job for job, result in zip(jobs, results, strict=True) if result != job.job_id)
        self.ledger.restarted.update(job.job_id for job in refused)  # a late repeat is decided anew
        self._check_parents_are_known(jobs, results)

    def _check_parents_are_known(self, jobs, results):
        """Unless they were purged, lost by retention, refused at first, or may have waited for parents."""
        known = {job.job_id for job, result in zip(jobs, results, strict=True) if result == job.job_id}
        known -= {job.job_id for job in jobs if job.parents or job.command_id in self.ledger.may_be_lost}
        known -= {job.job_id for job in jobs if job.command().unique_key is not None}
        known -= {job_id for fold in self.ledger.folds for job_id in fold.purged}
        for job, result in zip(jobs, results, strict=True):
            if isinstance(result, UnknownParent) and known.issuperset(job.parents):
                self.ledger.report(Invariant.REPLIES, str(result))


async def plain_jobs(actor):
    kinds = actor.rng.choices([Kind.ASYNC, Kind.FLAKY, Kind.FAILING], [4, 1, 1], k=actor.rng.randint(1, 3))
    choose = actor.rng.choice
    await actor.enqueue(*(actor.job(k, delay=choose([None, 4]), priority=choose([1, 2, 4])) for k in kinds))


async def job_without_reply(actor):
    job = actor.job(Kind.ASYNC)
    actor.ledger.audit.sent([job.job_id])
    with suppress(LogUnavailable, SendUnconfirmed):
        await actor.client.send(job, timeout=_REPLY_SECONDS)


async def awaited_job(actor):
    """The client has no Postgres, so only an engine can tell it the result."""
    kind = actor.rng.choice([Kind.ASYNC, Kind.FLAKY, Kind.FAILING])
    key, payload = actor.key(kind), {"script": _SCRIPTS.get(kind, "work"), "seconds": 1, "other_queue": ""}
    retry = Retry(max_attempts=1) if kind is Kind.FAILING else None
    actor.ledger.audit.sent([job_id := f"{actor.queue}/{key}"])
    loop = asyncio.get_running_loop()
    deadline = loop.time() + DEFAULT_TIMEOUT
    try:
        await actor.client.call(scripted.wire_name, payload, queue=actor.queue, key=key, retry=retry)
        state = JobState.SUCCEEDED
    except JobFailed as failure:
        state = failure.state
    except LogUnavailable, ReplyTimeout, NoProjection, JobPurged:
        return
    except WaitTimeout:  # the client's host was suspended
        if loop.time() < deadline:
            raise
        return
    if state is not expected_state(job_id):
        actor.ledger.report(Invariant.REPLIES, f"the caller of {job_id} was told that it is {state}")


async def later_change(actor):
    """A queue gets a job before a parent elsewhere runs, and more commands once it has succeeded."""
    client, parent = actor.client, actor.job(Kind.SPREADING, seconds=0)
    other = orjson.loads(bytes(parent.command().payload))["other_queue"]
    earlier, later = (actor.job(Kind.ASYNC, queue=other, order_key="changes") for _ in range(2))
    actor.ledger.audit.sent([earlier.job_id])
    with suppress(LogUnavailable, SendUnconfirmed):
        await client.send(earlier, timeout=_REPLY_SECONDS)
    await actor.enqueue(parent)
    with suppress(LogUnavailable, ReplyTimeout):
        await client.execute(check_command(WatchJob, job_id=parent.job_id), timeout=_REPLY_SECONDS)
    follow_up = f"{other}/{Kind.ASYNC}.after-{parent.job_id.partition('/')[2]}"
    await asyncio.gather(insist(client.resume_job, follow_up), actor.enqueue(later))


async def family(actor):
    parents = [actor.job(Kind.ASYNC), actor.job(Kind.FLAKY, queue=actor.rng.choice(actor.queues))]
    child = actor.child(Kind.AFTER_SUCCESS, *parents)
    await actor.enqueue(*parents, child, actor.child(Kind.AFTER_SUCCESS, child))


async def failing_family(actor):
    parent = actor.job(Kind.FAILING)
    mode = actor.rng.choice(["OnAnyTerminal", "OnFailure"])
    children = actor.child(Kind.ORPHANED, parent), actor.child(Kind.AFTER_FAILURE, parent, mode=mode)
    await actor.enqueue(parent, *children)


async def batch(actor):
    waiting = actor.job(Kind.BATCH, batch=True)
    await actor.enqueue(waiting, actor.job(Kind.SPREADING, member_of=waiting.job_id))
    await insist(actor.client.close_batch, waiting.job_id)


async def ordered_jobs(actor):
    kinds = actor.rng.choices([Kind.ASYNC, Kind.FLAKY, Kind.FAILING], k=2)
    await actor.enqueue(actor.steered(order_key="line"), *(actor.job(k, order_key="line") for k in kinds))


async def keyed_jobs(actor):
    jobs = [actor.job(Kind.ASYNC, concurrency_key=actor.rng.choice("aab")) for _ in range(3)]
    await actor.enqueue(*jobs, actor.job(Kind.HURRIED, expires_in=actor.rng.uniform(0.001, 3)))


async def debounced_jobs(actor):
    debounce = Debounce(actor.rng.choice("ab"), quiet=actor.rng.uniform(0, 2), at_most=3)
    for _ in range(4):
        script = actor.rng.choice(["work", "gamble", "steps", "pause"])
        change = actor.steered(script, debounce=debounce, concurrency_key="a")
        await actor.enqueue(change)
        await asyncio.sleep(actor.rng.uniform(0, 2))
        if actor.rng.random() < 0.5:
            await actor.enqueue(actor.steered(parents=[change.job_id], queue=actor.rng.choice(actor.queues)))


async def continuing_line(actor):
    await actor.enqueue(*(actor.steered(order_key="line", continue_on_failure=True) for _ in range(3)))


async def unique_job(actor):
    on_conflict = actor.rng.choice(["reject", "replace"])
    await actor.enqueue(actor.steered(unique_key="one", on_conflict=on_conflict, delay=2))


async def job_with_steps(actor):
    job = actor.job(Kind.STEPPED) if actor.rng.random() < 0.5 else actor.steered("steps")
    await actor.enqueue(job)
    await asyncio.sleep(actor.rng.uniform(0, 7))
    await insist(actor.client.signal_job, job.job_id, SIGNAL, 1)


async def job_with_signal(actor):
    job = actor.steered(signal=Signal(SIGNAL, actor.rng.choice([None, 1])))
    await actor.enqueue(job)
    await asyncio.sleep(actor.rng.uniform(0, 3))
    await insist(actor.client.requeue, job.job_id)
    await insist(actor.client.signal, SIGNAL, queue=actor.queue)


async def cancelled_job(actor):
    job = actor.job(Kind.CANCELLED, delay=NEVER)
    await actor.enqueue(job)
    await insist(actor.client.cancel, job.job_id)


async def unroutable_job(actor):
    """It is quarantined, and stops its order key."""
    job = NewJob("unknown", queue=actor.queue, key=actor.key(Kind.STEERED), order_key="line")
    await actor.enqueue(job, actor.job(Kind.ASYNC, order_key="line", delay=4))
    await asyncio.sleep(2)
    if actor.rng.random() < 0.5:
        await insist(actor.client.skip, job.job_id)
    await insist(actor.client.requeue, job.job_id)


async def repair(actor):
    """A job fails. An operator requeues it, and revives what was cancelled because of it."""
    if actor.rng.random() < 0.5:
        failed = actor.steered("gamble")
        waiting = actor.child(Kind.STEERED, failed, mode=actor.rng.choice(_MODES))
        await actor.enqueue(failed, waiting)
    else:
        waiting = actor.steered(batch=True, mode=actor.rng.choice(_MODES))
        failed = actor.steered("gamble", member_of=waiting.job_id)
        await actor.enqueue(waiting, failed)
        await insist(actor.client.close_batch, waiting.job_id)
    await asyncio.sleep(3)
    await insist(actor.client.requeue, failed.job_id)
    await asyncio.sleep(actor.rng.choice([0, 1]))
    await insist(actor.client.revive, waiting.job_id)


async def steer(actor):
    """An operator sends commands about a job, which mostly fit its state."""
    await actor.enqueue(actor.steered(delay=actor.rng.choice([None, 5])))
    await _command_some(actor)


async def tree_of_calls(actor):
    """The caller succeeds, however its children end."""
    calls = actor.calls(actor.key(Kind.STEERED), is_steered=False)
    await actor.enqueue(actor.job(Kind.ASYNC, "work", seconds=0, calls=calls))


async def steered_calls(actor):
    """An operator cancels, requeues and purges callers and children, mostly to repair what has failed."""
    rng, tree = actor.rng, actor.key(Kind.STEERED)
    features = {
        "expires_in": rng.uniform(0.5, 4),
        "order_key": f"{tree}-{rng.choice('332')}",
        "unique_key": tree,
    }
    options = {name: value for name, value in features.items() if rng.random() < 0.25}
    payload = {"script": rng.choice(["work", "gamble", "fail"]), "seconds": rng.choice([0, 1])}
    payload |= {"other_queue": "", "calls": actor.calls(tree, is_steered=True)}
    options |= {"queue": actor.queue, "key": tree, "workflow_id": tree, "retry": Retry(max_attempts=1)}
    await actor.enqueue(NewJob(durable.wire_name, payload, **options))
    await _steer_tree(actor, tree)


async def strict_job(actor):
    """It succeeds, however its steps and children end."""
    programs = Programs(actor, actor.key(Kind.STEERED))
    await _start_strict(actor, programs, {"program": programs.draw(2), "catches": True})


async def wide_strict_job(actor):
    """One in 30 has enough records to linger even if the setup does not lower that limit."""
    programs = Programs(actor, actor.key(Kind.STEERED))
    width = 70 if actor.rng.random() < 1 / 30 else actor.rng.randint(4, 7)
    await _start_strict(actor, programs, {"program": programs.wide(width), "catches": True})


async def steered_strict_job(actor):
    """As `steered_calls`, with a random program."""
    rng, tree = actor.rng, actor.key(Kind.STEERED)
    programs = Programs(actor, tree)
    payload = {"program": programs.draw(2), "catches": rng.random() < 0.3, "gambles": True}
    features = {"expires_in": rng.uniform(0.5, 4), "order_key": tree, "unique_key": tree}
    options = {name: value for name, value in features.items() if rng.random() < 0.2}
    options |= {"workflow_id": tree, "retry": Retry(max_attempts=1)}
    await _start_strict(actor, programs, payload, Kind.STEERED, **options)
    await asyncio.sleep(rng.choice([0, 2, 4]))
    await _steer_tree(actor, tree, {"retry_failed": True})


async def saga(actor):
    """A strict job with undos. Other jobs wait for it or replace it, and an operator steers its tree."""
    rng, tree = actor.rng, actor.key(Kind.STEERED)
    programs = Sagas(actor, tree)
    payload = {"program": programs.draw(rng.randint(1, 2)), "catches": rng.random() < 0.5, "gambles": True}
    features = {"expires_in": rng.uniform(0.1, 3), "order_key": tree, "unique_key": tree}
    options = {name: value for name, value in features.items() if rng.random() < 0.3}
    options |= {"workflow_id": tree, "retry": Retry(rng.choice([1, 1, 2]), delays=[0.5])}

    async def follow():
        await asyncio.sleep(rng.choice([0.1, 0.5, 2]))
        jobs = [
            actor.child(Kind.STEERED, job.record, mode=rng.choice(_MODES)) for job in _tree(actor, tree)[:1]
        ]
        if "order_key" in options:
            jobs.append(actor.job(Kind.ASYNC, "work", order_key=tree))
        if "unique_key" in options:
            on_conflict = rng.choice(["replace", "replace_half_done", "replace_half_done"])
            jobs.append(actor.steered(unique_key=tree, on_conflict=on_conflict))
        await actor.enqueue(*jobs)

    start = _start_strict(actor, programs, payload, Kind.STEERED, **options)
    await asyncio.gather(start, follow(), _steer_saga(actor, tree))


async def saga_with_one_key(actor):
    """A saga and its child have the same unique key. The saga is cancelled, and the child's undo may fail."""
    tree = actor.key(Kind.STEERED)
    paying = ("in_turn", "pay", [("on_cancel", "charge", actor.queue, 0, True), ("wait", "settled", 60)])
    options = {"queue": actor.queue, "retry": 1, "unique_key": tree, "on_conflict": "replace"}
    call = ("call", "pay", {"program": paying, "catches": False}, options)
    program = ("in_turn", "order", [("on_cancel", "reserve", actor.queue, 0, False), call])
    payload = {"program": program, "catches": False}
    job = NewJob(strict.wire_name, payload, queue=actor.queue, key=tree, unique_key=tree, workflow_id=tree)
    await actor.enqueue(job)
    await asyncio.sleep(2)
    await insist(actor.client.cancel, job.job_id)


async def half_repaired_gather(actor):
    """Two calls of a gather fail, and a requeue drops the second failure. Another branch then overtakes."""
    tree, options = actor.key(Kind.STEERED), {"queue": actor.queue, "retry": 1}
    calls = [
        ("call", name, {"program": ("step", "try", seconds, 1, 1), "catches": False}, options)
        for name, seconds in (("first", 0), ("second", 1))
    ]
    program = ("gather", "all", [("bare_calls", "calls", calls, None), ("wait", "other", 60)], None)
    payload = {"program": program, "catches": False}
    job = NewJob(strict.wire_name, payload, queue=actor.queue, key=tree, workflow_id=tree, retry=Retry(1))
    await actor.enqueue(job)
    await asyncio.sleep(3)
    await insist(actor.client.signal_job, job.job_id, "other", "signal")
    await asyncio.sleep(1)
    caller, _, second = _tree(actor, tree)
    [failure] = [step.name for step in caller.steps.steps if re.fullmatch("failed#.*:second", step.name)]
    await insist(actor.client.requeue, second.record.job_id)
    await insist(actor.client.requeue, job.job_id, from_step=failure)
    await insist(actor.client.signal_job, job.job_id, "other", "signal")


def _tree(actor, tree):
    """The jobs of a workflow, and their undos."""
    ids = {job.record.job_id for job in actor.ledger.jobs if job.record.workflow_id == tree}
    return [
        j for j in actor.ledger.jobs if j.record.job_id in ids or (j.record.caller or j.record).job_id in ids
    ]


async def _steer_saga(actor, tree):
    client, rng = actor.client, actor.rng
    for _ in range(60):  # busy workers and faults would keep most sagas from starting before their cancel
        if any(job.record.attempt for job in _tree(actor, tree)):
            break
        await asyncio.sleep(0.25)
    for _ in range(rng.randint(1, 7)):
        await asyncio.sleep(rng.choice([0.02, 0.2, 0.5, 1, 3]))
        if not (jobs := _tree(actor, tree)):
            continue
        is_over = [job.record.state in (JobState.SUCCEEDED, JobState.CANCELLED) for job in jobs]
        weights = [0.2 if over else 1 + 3 * j.steps.has_undos for j, over in zip(jobs, is_over, strict=True)]
        [job] = rng.choices(jobs, weights)
        calls = [*[client.cancel] * 4, client.pause_job]
        if f"/{Kind.STEERED}." in job.record.job_id:  # the sleeps of other jobs must not end early
            calls.append(partial(client.reschedule, delay=1))
        if job.record.state.is_terminal:
            step = rng.choice([*(step.name for step in job.steps.steps), "x"])
            requeues = [{}, {"fresh": True}, {"from_step": step}, {"retry_failed": True}]
            calls[4:] = [client.skip, client.purge, partial(client.purge, drop_undos=True)]
            calls += [partial(client.requeue, **options) for options in requeues]
        await insist(rng.choice(calls), job.record.job_id)


async def _start_strict(actor, programs, payload, kind=Kind.ASYNC, **options):
    """Enqueue the job, and send its signals: before its waits, during them, or too late."""
    job = NewJob(strict.wire_name, payload, queue=actor.queue, key=actor.key(kind), **options)
    await actor.enqueue(job)
    for name in actor.rng.sample(programs.signals, len(programs.signals)):
        await asyncio.sleep(actor.rng.choice([0, 0.05, 0.3, 1.5]))
        await insist(actor.client.signal_job, job.job_id, name, f"signal for {name}")


async def _steer_tree(actor, tree, *other_requeues):
    client, rng = actor.client, actor.rng
    for _ in range(rng.randint(1, 5)):
        await asyncio.sleep(rng.choice([0.01, 0.2, 1, 3]))
        jobs = [job for job in actor.ledger.jobs if job.record.workflow_id == tree]
        if not jobs:
            return
        weights = [
            (1 + 3 * bool(j.steps.tries)) * (1 + 4 * (j.record.state in REQUEUEABLE_STATES)) for j in jobs
        ]
        [job] = rng.choices(jobs, weights)
        call = client.purge if job.record.state.is_terminal else client.cancel
        if job.record.state in REQUEUEABLE_STATES and rng.random() < 0.9:
            step = rng.choice([*(step.name for step in job.steps.steps), "x"])
            options = rng.choice([{}, {}, {"fresh": True}, {"from_step": step}, *other_requeues])
            call = partial(client.requeue, **options)
        await insist(call, job.record.job_id)


async def _command_some(actor, job_ids=None):
    client, rng = actor.client, actor.rng
    for _ in range(3):
        await asyncio.sleep(rng.choice([0, 0.05, 2]))
        jobs = [job.record for job in actor.ledger.jobs if f"/{Kind.STEERED}." in job.record.job_id]
        jobs = [job for job in jobs if job_ids is None or job.job_id in job_ids]
        if not jobs:
            return
        job = rng.choice(jobs)
        calls = [client.purge, client.revive] if job.state.is_terminal else [client.cancel]
        if job.state in WAITING_STATES:
            calls += [client.pause_job, client.resume_job, partial(client.reschedule, delay=1)]
        elif job.state in REQUEUEABLE_STATES:
            options = rng.choice([{}, {}, {"fresh": True}, {"from_step": "nap"}])
            calls = [client.purge, client.skip, *[partial(client.requeue, **options)] * 2]
        await insist(rng.choice(calls), job.job_id, if_version=rng.choice([None, job.version]))


async def long_line(actor):
    """One call has several chunks."""
    keys = actor.rng.choices(["long", "other"], [4, 1], k=actor.rng.randint(5, 8))
    await actor.enqueue(*(actor.job(Kind.ASYNC, "work", order_key=key, seconds=0) for key in keys))


async def backlog(actor):
    """Short jobs, of which workers hold some ahead. Some are slow, have any features, or are cancelled."""
    rng = actor.rng
    jobs = [
        actor.mixed()
        if rng.random() < 0.05
        else actor.job(Kind.ASYNC, "work", seconds=seconds, order_key=rng.choice([None] * 6 + ["a", "b"]))
        for seconds in rng.choices([0, 0.02, 1], [12, 6, 1], k=rng.randint(15, 35))
    ]
    jobs.insert(12, cancelled := actor.job(Kind.STEERED, "work", seconds=0))
    await actor.enqueue(*jobs)
    await asyncio.sleep(rng.random() / 4)
    await insist(actor.client.cancel, cancelled.job_id)


async def short_backlogs(actor):
    """Backlogs in several queues. Once a worker holds extra jobs, an operator may pause or limit a queue."""
    client, rng, ledger = actor.client, actor.rng, actor.ledger
    queues = rng.sample(actor.queues, min(len(actor.queues), 3))
    jobs = [
        actor.job(Kind.ASYNC, "work", queue=rng.choice(queues), seconds=seconds)
        for seconds in rng.choices([0, 0.002, 0.01, 0.3], [30, 15, 5, 1], k=rng.randint(30, 60))
    ]
    setting = rng.choice(
        [None, "rate", client.set_concurrency_limit, client.set_key_limit, client.set_rate_limit, "pause"]
    )

    async def hold_up():
        extra = await _first(lambda: (job.record for job in ledger.jobs if job.extra))
        if extra is not None and setting == "pause":
            await insist(client.pause_queue, extra.queue, duration=1)
        elif extra is not None and callable(setting):
            await insist(setting, extra.queue, 2)
            await insist(setting, extra.queue, None)

    if setting == "rate":  # one backlog fills the windows of a strict rate, which is then lowered
        await insist(client.set_rate_limit, queues[0], "8/s")
    await asyncio.gather(actor.enqueue(*jobs), hold_up())
    if setting == "rate":
        for rate in ("4/s", None):
            await asyncio.sleep(0.7)
            await insist(client.set_rate_limit, queues[0], rate)


async def chain(actor):
    """Fast steps in a row. Signals, and perhaps a cancel, arrive while their records go ahead."""
    client, rng = actor.client, actor.rng
    programs = Programs(actor, actor.key(Kind.STEERED))
    payload = {"program": programs.chain(), "catches": True, "sleeps": rng.random() < 0.7}
    is_cancelled = rng.random() < 0.2
    key = actor.key(Kind.STEERED if is_cancelled else Kind.ASYNC)
    await actor.enqueue(job := NewJob(strict.wire_name, payload, queue=actor.queue, key=key))
    await _first(lambda: filter(actor.ledger.audit.has_started, [job.job_id]))
    calls = [partial(client.signal_job, job.job_id, name, f"signal for {name}") for name in programs.signals]
    calls.append(partial(client.signal_job, job.job_id, "never awaited", 1))
    if is_cancelled:
        calls.append(partial(client.cancel, job.job_id))
    for call in rng.sample(calls, len(calls)):
        await asyncio.sleep(rng.uniform(0, 0.04))
        await insist(call)


async def _first(find):
    """The first item that a function yields within a second. None if there is none."""
    for _ in range(100):
        if (item := next(find(), None)) is not None:
            return item
        await asyncio.sleep(0.01)
    return None


async def plain_enqueues(actor):
    """One after the other, without keys. Most return before their replies."""
    rng, ledger = actor.rng, actor.ledger
    payload = {"script": "work", "seconds": 0, "other_queue": ""}
    options = rng.choice([{}, {"order_key": actor.key("line")}])
    jobs = [
        NewJob(scripted.wire_name, payload, queue=actor.queue, **options) for _ in range(rng.randint(4, 10))
    ]
    ledger.audit.sent(job.job_id for job in jobs)
    ledger.call_order.called(jobs)
    for job in jobs:
        await insist(actor.client.enqueue, job)
        if ledger.unanswered[job.command_id] > 0:
            ledger.enqueued_ahead[job.command_id] = job.job_id
        if job.command_id not in ledger.may_be_lost:
            ledger.audit.acknowledged([job.job_id])
        await asyncio.sleep(rng.choice([0, 0, 0.03]))


async def killer(actor):
    """A job kills its worker whenever it runs. Without other faults, its neighbours have enough attempts."""
    rng = actor.rng
    retry = rng.choice([Retry(3, delays=[0.5]), Retry(3), Retry(1, max_expiries=3)])
    jobs = [
        actor.job(Kind.ASYNC, "work", queue=rng.choice(actor.queues), seconds=seconds, retry=retry)
        for seconds in rng.choices([0, 0.02, 1, 3], k=rng.choice([3, 9, 30]))
    ]
    bad = actor.job(Kind.FAILING, "kill", seconds=rng.choice([0, 0.1, 2]), retry=retry)
    jobs.insert(rng.randint(0, len(jobs)), bad)
    await actor.enqueue(*jobs)


async def long_jobs(actor):
    """Plain and durable jobs that outlast a short lease."""
    rng = actor.rng
    await actor.enqueue(
        *(
            actor.job(Kind.ASYNC, rng.choice(["work", "progress"]), queue=queue, seconds=seconds)
            for queue in rng.choices(actor.queues, k=2)
            for seconds in (rng.uniform(1, 6), rng.uniform(6, 15))
        )
    )
    await strict_job(actor)


async def changed_line(actor):
    """A job stops its key. An operator skips and requeues it, so it is behind jobs that came later."""
    key = actor.key("line")
    failing = actor.steered("fail", order_key=key, seconds=0)
    await actor.enqueue(failing, *(actor.mixed(order_key=key, delay=delay) for delay in (6, None)))
    await asyncio.sleep(actor.rng.uniform(1, 3))
    await insist(actor.client.skip, failing.job_id)
    await insist(actor.client.requeue, failing.job_id)


async def mixed_jobs(actor):
    """Jobs with any features that the contract allows together. Some are parents or the batch of others."""
    rng, jobs = actor.rng, []
    batch = actor.mixed(batch=True, mode=rng.choice(_MODES)) if rng.random() < 0.3 else None
    for _ in range(rng.randint(2, 4)):
        options = {"member_of": batch.job_id} if batch and rng.random() < 0.6 else {}
        if rng.random() < 0.3:
            options["order_key"] = rng.choice(["line", "mixed"])
        else:
            if jobs and rng.random() < 0.6:
                parents = rng.sample(jobs, min(len(jobs), rng.randint(1, 2)))
                options |= {"parents": [job.job_id for job in parents], "mode": rng.choice(_MODES)}
            if rng.random() < 0.5:
                options["signal"] = Signal(SIGNAL, rng.choice([None, 1, 4]))
        queue = actor.queue if "member_of" in options else rng.choice(actor.queues)
        jobs.append(actor.mixed(queue=queue, **options))
    await actor.enqueue(*filter(None, [batch, *jobs]))
    await asyncio.sleep(rng.uniform(0, 4))
    calls = [
        partial(actor.client.signal, SIGNAL, queue=queue) for queue in sorted({job.queue for job in jobs})
    ]
    calls += [partial(actor.client.signal_job, job.job_id, SIGNAL, 1) for job in jobs if rng.random() < 0.5]
    calls += [partial(actor.client.close_batch, batch.job_id)] if batch else []
    await asyncio.gather(*map(insist, calls))
    if rng.random() < 0.4:
        await _command_some(actor, [job.job_id for job in jobs])


async def tenants(actor):
    """More jobs than the limits of their keys let start, with fair turns or without."""
    client, rng = actor.client, actor.rng
    calls = [
        partial(client.set_rate_limit, limit=rng.choice([1, 2]), burst=rng.choice([1, 2]), per_key=True),
        partial(client.set_fairness, fair=True),
        partial(client.set_key_limit, limit=1),
    ]
    await asyncio.gather(*(insist(call, actor.queue) for call in rng.sample(calls, 2)))
    await actor.enqueue(*(actor.mixed(concurrency_key=key) for key in rng.choices("aab", k=4)))


async def steered_tenants(actor):
    """Single keys get pauses, limits, rates and weights, while their jobs and the children of these run."""
    client, rng = actor.client, actor.rng
    await insist(client.set_fairness, actor.queue, rng.random() < 0.5)
    await insist(client.set_key, actor.queue, "a", limit=1)
    calls = actor.calls(actor.key(Kind.STEERED), is_steered=False)
    tree = actor.job(Kind.ASYNC, "work", seconds=0, calls=calls, concurrency_key="a")
    await actor.enqueue(tree, *(actor.mixed(concurrency_key=key) for key in rng.choices("aab", k=4)))
    for _ in range(4):
        key, where = rng.choice("aab"), rng.choice([actor.queue, "*"])
        calls = [
            partial(client.pause_key, where, key, duration=rng.choice([None, 2])),
            partial(client.resume_key, where, key),
            partial(client.set_key, actor.queue, key, limit=rng.choice([None, 1, 2])),
            partial(client.set_key, actor.queue, key, rate=rng.choice([None, "1/s", "2/s burst 1"])),
            partial(client.set_key, actor.queue, key, weight=rng.choice([None, 3])),
        ]
        await insist(rng.choice(calls))
        await asyncio.sleep(rng.uniform(0, 1))


async def change_queue(actor):
    client, choose = actor.client, actor.rng.choice
    calls = [
        partial(client.pause_queue, duration=choose([None, 2])),
        client.resume_queue,
        partial(client.set_concurrency_limit, limit=choose([None, 2, 3])),
        partial(client.set_key_limit, limit=choose([None, 1, 2])),
        partial(client.set_rate_limit, limit=choose([None, 2, 5]), burst=2, per_key=choose([False, True])),
        partial(client.set_fairness, fair=choose([False, True, True])),
    ]
    for call in actor.rng.sample(calls, 2):
        await insist(call, actor.queue)


async def declare_limits(actor):
    """Two versions of an application declare the limits of a queue, and an operator may give up overrides."""
    client, choose = actor.client, actor.rng.choice
    for _ in range(2):
        rate = {"limit": choose([2, 5]), "window_seconds": 1, "burst": 2}
        limits = {"limit": choose([None, 2, 3]), choose(["rate", "key_rate"]): rate}
        limits |= {"key_limit": choose([None, 1, 2]), "fair": choose([False, True])}
        command = check_command(DeclareLimits, actor="app shop", queues={actor.queue: limits})
        await insist(client.execute, command)
        await asyncio.sleep(actor.rng.uniform(0, 6))
    await insist(client.execute, check_command(RetireApplication, queue=actor.queue, application="app shop"))
    if actor.rng.random() < 0.5:
        await insist(client.reset_limits, actor.queue)
    await roll_out(actor)


async def roll_out(actor):
    """Two applications serve a queue. One rolls out a release, which may be aborted, and one is retired."""
    client, queue = actor.client, actor.queue
    partition = partition_of(queue, len(actor.ledger.folds))

    async def announce(worker, application, limit, *, leaves=False):
        job_types = {"rolled-out": {"queue": queue, "retry": {"max_attempts": limit}}}
        command = check_command(
            Announce,
            partition=partition,
            worker_id=f"{queue}-{worker}",
            application=f"app {application}",
            digest=f"{application}-{queue}-{limit}",
            queues=[queue],
            declaration={"job_types": job_types, "limits": {queue: {"limit": limit}}},
            leaves=leaves,
        )
        await insist(client.execute, command)
        await asyncio.sleep(actor.rng.uniform(0, 2))

    workers = [("old", "store"), ("other", "news"), ("new", "store")]
    workers = [(*each, actor.rng.choice([3, 4, 5])) for each in workers]
    for worker in workers:
        await announce(*worker)
    for worker in actor.rng.sample(workers, 2):  # the third one goes silent
        await announce(*worker, leaves=True)
    await insist(client.execute, PublishRoster())
    await insist(client.execute, check_command(DescribeJobType, queue=queue, wire_name="rolled-out"))
    await insist(client.execute, check_command(DescribeDataKeys, queue=queue, signal="go"))
    await insist(client.execute, DeclareHandlers(policies_id="foreign", job_types=("rolled-out",)))
    await insist(client.execute, check_command(RetireApplication, queue=queue, application="app news"))


async def change_schedule(actor):
    client, choose = actor.client, actor.rng.choice
    schedule = Schedule(
        f"{actor.queue}/{Kind.STEERED}.tick",
        f"*/{TICK_SECONDS} * * * * *",
        scripted.wire_name,
        {"script": "work", "seconds": 1, "other_queue": ""},
        catch_up=choose(["Skip", "Coalesce"]),
        no_overlap=choose([False, True]),
    )
    await insist(client.put_schedule, schedule)
    calls = [client.trigger_schedule, client.pause_schedule, client.resume_schedule, client.remove_schedule]
    for call in actor.rng.choices(calls, [3, 2, 2, 1], k=2):
        await asyncio.sleep(actor.rng.uniform(0, 6))
        await insist(call, schedule.schedule_id)
    for worker_id, schedules, leaves in (
        ("old", [schedule.schedule_id], False),
        ("old", [], True),
        ("new", [], False),
    ):
        declaration = {"worker_id": worker_id, "schedules": schedules, "leaves": leaves}
        if actor.rng.random() < 0.7:
            await insist(
                client.execute,
                check_command(DeclareSchedules, queue=actor.queue, application="app", **declaration),
            )


RARE_ACTIONS = (saga_with_one_key, half_repaired_gather)
"""Only stored plans name these. Each does what random actions once did in thousands of seeds."""
ACTIONS = {
    action.__name__: action
    for action in (
        *(plain_jobs, job_without_reply, family, failing_family, batch, ordered_jobs, keyed_jobs, unique_job),
        *(job_with_steps, job_with_signal, cancelled_job, unroutable_job),
        *(repair, steer, change_queue, change_schedule),
        *(long_line, changed_line, mixed_jobs, tenants, tree_of_calls, steered_calls, awaited_job),
        *(strict_job, wide_strict_job, steered_strict_job, backlog, killer, saga, long_jobs),
        *(short_backlogs, chain, plain_enqueues, debounced_jobs, continuing_line, declare_limits),
        *(steered_tenants, later_change),
        *RARE_ACTIONS,
    )
}


async def tidy_up(actor):
    """End the waits that no action was going to end. Then all jobs must end.

    It repeats no command of an action that has finished, since that would hide the loss of its effect.
    """
    client, calls = actor.client, []
    for fold in actor.ledger.folds:
        calls += [partial(client.remove_schedule, key) for key in fold.checker.schedules.schedules]
        calls += [partial(client.resume_queue, q) for q, until in fold.checker.paused.items() if not until]
        pauses = fold.checker.own.pauses
        calls += [partial(client.resume_key, q, key) for (_, q, key), until in pauses.items() if not until]
    for job in actor.ledger.jobs:
        if (call := _help_for(client, job, actor.ledger)) is not None:
            calls.append(call)
        if job.awaits_repair:
            calls.append(partial(actor.rng.choice([client.requeue, client.cancel]), job.record.job_id))
    await asyncio.gather(*map(insist, calls))


async def ask_partition(queue, actor):
    """An engine may not know that it was fenced. The first command must tell it, and cost only a takeover."""
    try:
        await actor.client.cancel(f"{queue}/unknown", timeout=_TAKEOVER_SECONDS)
    except ReplyTimeout:
        actor.ledger.report(Invariant.LIVENESS, f"a fenced engine delays the commands of the queue {queue}")
    except CommandRefused:
        pass


def _action_of(job_id):
    """The number in the key of a job. None if a handler or a schedule has created it."""
    number = job_id.partition(".")[2].partition("-")[0]
    return int(number) if number.isdigit() else None


def _help_for(client, job, ledger):
    record, job_id = job.record, job.record.job_id
    if record.state.is_terminal:
        return None if record.order_position is None else partial(client.skip, job_id)
    if record.paused:
        return partial(client.resume_job, job_id)
    if job_id not in ledger.restarted and _action_of(job_id) not in ledger.abandoned:
        return None
    if record.signal is not None and record.signal.received_at is None:
        return partial(client.signal, SIGNAL, queue=record.queue)
    if record.batch is not None and record.batch.open:
        return partial(client.close_batch, job_id)
    if f"/{Kind.STEPPED}." in job_id and all(step.name != SIGNAL for step in job.steps.steps):
        return partial(client.signal_job, job_id, SIGNAL, 1)
    # A revived batch waits for its failed members until somebody requeues them.
    awaits_requeue = job_id in ledger.revived and record.batch and record.state is JobState.AWAITING_PARENT
    return partial(client.cancel, job_id) if awaits_requeue or f"/{Kind.CANCELLED}." in job_id else None
