"""The application of a torture run: `tests.torture.jobs:app`. Its handlers write to a journal.

The key of a job starts with its kind, and the kind determines in which state the job must end.
"""

import asyncio
import os
import time
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final
from zlib import crc32

from tests.torture import encrypted
from tests.torture.journal import Journal, record_step, recorded

from tidelog import (
    App,
    CallFailed,
    CancelJob,
    CatchUp,
    GiveUp,
    JobContext,
    OutputRecord,
    Retry,
    Schedule,
    Sink,
    Source,
    SourceRecord,
    Step,
    StepFailed,
    StrictContext,
    every,
)
from tidelog_events.identity import JobId, QueueName
from tidelog_events.states import JobState
from tidelog_events.transitions import Transition

HANDLER_JOURNAL: Final = "TORTURE_HANDLER_JOURNAL"
OBSERVER_JOURNAL: Final = "TORTURE_OBSERVER_JOURNAL"
"""Environment variables with the paths of the journals."""

QUEUES: Final = tuple(QueueName(f"torture-{number}") for number in range(6))

RETRY: Final = Retry(max_attempts=1_000, delays=[0.1, 0.5])
"""An expired lease counts as an attempt, and faults must not use up the attempts of a job."""

PIPED: Final = QueueName("piped")
"""The queue of the jobs between two topics."""
PIPING: Final = "TORTURE_PIPING"
"""An environment variable. If it is set, that job type is declared."""

SIGNAL: Final = "go"
RACE: Final = "race"

BOOKINGS: Final = ("flight", "hotel", "car")
NO_RETURN: Final = "paid"
LAST_BOOKING: Final = "dinner"
"""A saga books it after its point of no return."""

OBSERVED_STATES: Final = frozenset({JobState.SUCCEEDED, JobState.DEAD_LETTERED, JobState.CANCELLED})

app = App(encryption=encrypted.encryption() if encrypted.SWITCH in os.environ else None)
_SUFFIX: Final = encrypted.SUFFIX if encrypted.SWITCH in os.environ else ""


class Kind(StrEnum):
    """A kind of job."""

    ASYNC = "async"
    THREAD = "thread"
    FLAKY = "flaky"
    """Its first attempt fails."""
    FAILING = "failing"
    CANCELLED = "cancelled"
    """It is due much later, and the client cancels it."""
    AFTER_SUCCESS = "after-success"
    AFTER_FAILURE = "after-failure"
    ORPHANED = "orphaned"
    """It requires the success of a failing parent."""
    HURRIED = "hurried"
    """Its deadline is so near that it may be dropped, or have no time for a retry."""
    BATCH = "batch"
    SPREADING = "spreading"
    """The first member of a batch. Its success starts the jobs in `follow_ups_of`."""
    STEPPED = "stepped"
    """It records steps, sleeps, and waits for a signal that the client sends."""
    CALLING = "calling"
    """It calls jobs side by side, in its own queue and the next. One fails, and one calls jobs itself."""
    STRICT = "strict"
    """It has a fallback, many branches that share a list, a race and calls behind a limit."""
    SAGA = "saga"
    """It records undos. The client or its handler may cancel it."""
    BOOKING = "booking"
    """The child of a saga. Once it runs, it books, even if it is cancelled."""
    UNDO = "undo"
    STEERED = "steered"
    """An operator may do anything to it. Only the simulation has such jobs."""


_END_STATES: Final = {
    Kind.FAILING: JobState.DEAD_LETTERED,
    Kind.CANCELLED: JobState.CANCELLED,
    Kind.ORPHANED: JobState.CANCELLED,
    Kind.HURRIED: None,
    Kind.SAGA: None,
    Kind.STEERED: None,
}


def expected_state(job_id: JobId) -> JobState | None:
    """The state in which a job must end. None if it may end in any."""
    kind = Kind(job_id.partition("/")[2].partition(".")[0])
    return _END_STATES.get(kind, JobState.SUCCEEDED)


def follow_ups_of(job_id: str) -> list[str]:
    """The jobs that a job starts: one in its own queue and batch, and one in the next queue."""
    queue, _, key = job_id.partition("/")
    if not key.startswith(f"{Kind.SPREADING}."):
        return []
    if queue == encrypted.QUEUE:  # the workers of the others have no keys
        return [f"{queue}/{Kind.ASYNC}.after-{key}"]
    return [f"{name}/{Kind.ASYNC}.after-{key}" for name in (queue, _next_queue(queue))]


def _next_queue(queue: str) -> str:
    return queue if queue == encrypted.QUEUE else QUEUES[(QUEUES.index(QueueName(queue)) + 1) % len(QUEUES)]


def _every_second(queue: QueueName, catch_up: CatchUp, *, no_overlap: bool = False) -> Schedule:
    return Schedule(
        f"{queue}/{Kind.ASYNC}.tick",
        every(seconds=1),
        Kind.ASYNC.value,
        {"seconds": 0.0},
        catch_up=catch_up,
        no_overlap=no_overlap,
        retry=RETRY,
    )


SCHEDULES: Final = (
    _every_second(QUEUES[0], CatchUp.SKIP),
    _every_second(QUEUES[1], CatchUp.COALESCE),
    _every_second(QUEUES[2], CatchUp.SKIP, no_overlap=True),
)


def _journal() -> Journal:
    return Journal(Path(os.environ[HANDLER_JOURNAL]))


async def _work(ctx: JobContext, seconds: float) -> None:
    """Wait, or raise `CancelledError` if the worker asks the handler to stop."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await ctx.cancelled.wait()
    ctx.raise_if_cancelled()


@app.job(Kind.ASYNC + _SUFFIX, queue=QUEUES[0], retry=RETRY)
async def run_async(ctx: JobContext, seconds: float) -> int:
    with recorded(_journal(), ctx):
        ctx.add_tag("attempt", str(ctx.attempt))
        await _work(ctx, seconds)
        return ctx.attempt


@app.job(Kind.THREAD + _SUFFIX, queue=QUEUES[0], retry=RETRY)
def run_in_thread(ctx: JobContext, seconds: float) -> int:
    with recorded(_journal(), ctx):
        ctx.cancelled.wait_blocking(seconds)
        ctx.raise_if_cancelled()
        return ctx.attempt


@app.job(Kind.FLAKY + _SUFFIX, queue=QUEUES[0], retry=RETRY)
async def fail_once(ctx: JobContext, seconds: float) -> int:
    with recorded(_journal(), ctx):
        ctx.add_tag(f"attempt-{ctx.attempt}")
        await _work(ctx, seconds)
        if ctx.attempt == 1:
            raise RuntimeError("the first attempt always fails")
        return ctx.attempt


@app.job(Kind.FAILING + _SUFFIX, queue=QUEUES[0], retry=Retry(max_attempts=1))
async def fail(ctx: JobContext, seconds: float) -> None:
    with recorded(_journal(), ctx):
        await _work(ctx, seconds)
        raise RuntimeError("every attempt fails")


@app.job(Kind.SPREADING + _SUFFIX, queue=QUEUES[0], retry=RETRY)
async def spread(ctx: JobContext, seconds: float) -> int:
    with recorded(_journal(), ctx):
        for job_id in follow_ups_of(ctx.job_id):
            queue, _, key = job_id.partition("/")
            request = run_async.job(seconds=0.0)
            ctx.follow_up(request, queue=queue, key=key, same_batch=queue == ctx.queue)
        await _work(ctx, seconds)
        return ctx.attempt


async def _step(ctx: JobContext, name: str, seconds: float) -> int:
    record_step(_journal(), ctx, name)
    await _work(ctx, seconds)
    return ctx.attempt


@app.job(Kind.STEPPED + _SUFFIX, queue=QUEUES[0], retry=RETRY)
async def run_in_steps(ctx: StrictContext, seconds: float) -> int:
    with recorded(_journal(), ctx):
        await ctx.gather(*(ctx.step(name, _step, ctx, name, seconds / 3) for name in "ab"))
        ctx.save_cursor(ctx.attempt)
        await ctx.sleep("nap", seconds / 3)
        await ctx.wait_for(SIGNAL, timeout=86_400)
        await ctx.step("c", _step, ctx, "c", seconds / 3)
        return ctx.attempt


@app.job(Kind.CALLING + _SUFFIX, queue=QUEUES[0], retry=RETRY)
async def call_others(ctx: StrictContext, seconds: float, depth: int = 1) -> int:
    async def call_failing() -> CallFailed | None:
        try:
            return await ctx.call("failing", fail.job(0.0), queue=_next_queue(ctx.queue))
        except CallFailed as error:
            return error

    with recorded(_journal(), ctx):
        other = call_others.job(0.0, depth - 1) if depth else run_in_thread.job(0.0)
        *outputs, failure = await ctx.gather(
            ctx.call("near", run_async.job(seconds), queue=ctx.queue),
            ctx.call("far", other, queue=_next_queue(ctx.queue)),
            call_failing(),
        )
        if not (isinstance(failure, CallFailed) and all(type(each) is int for each in outputs)):
            raise GiveUp(f"the calls gave {outputs} and {failure!r}")
        return ctx.attempt


async def _decline() -> None:
    raise ConnectionError


@app.job(Kind.STRICT + _SUFFIX, queue=QUEUES[0], retry=RETRY)
async def run_strictly(ctx: StrictContext, seconds: float) -> int:
    """The names of later steps have the order of the branches, so another order in a replay stops the job."""
    order = []

    async def step(name: str) -> None:
        await ctx.step(name, _step, ctx, name, seconds / 3)
        order.append(name)

    async def pay() -> None:
        try:
            await ctx.step(Step("card", retry=Retry(2, delays=[0.1])), _decline)
        except StepFailed as error:
            await step(f"wallet{error.attempts}")

    async def race() -> None:
        call = ctx.call("rival", run_async.job(seconds), queue=_next_queue(ctx.queue), timeout=86_400)
        order.append((await ctx.race(RACE, call=call, nap=ctx.sleep("nap", seconds + 0.1)))[0])

    async def wide(number: int) -> None:
        if number % 4 == 0:
            await ctx.call(f"child-{number}", run_async.job(0.0), queue=ctx.queue)
        await step(f"wide-{number}")

    with recorded(_journal(), ctx):
        await ctx.gather(step("a"), step("b"), pay(), race())
        await step("-".join(order))
        await ctx.gather(*map(wide, range(24)))
        await step(f"after-{crc32(str(order).encode())}")
        queues = enumerate([ctx.queue, _next_queue(ctx.queue)] * 2)
        await ctx.gather(
            *(ctx.call(f"part-{n}", run_async.job(seconds), queue=q) for n, q in queues), limit=2
        )
        return ctx.attempt


def _enter(ctx: JobContext, saga: str, item: str, *, is_undo: bool = False) -> None:
    _journal().write(job_id=ctx.job_id, attempt=ctx.attempt, saga=saga, item=item, is_undo=is_undo)


@app.job(Kind.BOOKING + _SUFFIX, queue=QUEUES[0], retry=RETRY)
def book_late(ctx: JobContext, saga: str, item: str, seconds: float) -> int:
    with recorded(_journal(), ctx):
        time.sleep(seconds)
        _enter(ctx, saga, item)
        return ctx.attempt


@app.job(
    Kind.UNDO + _SUFFIX, queue=encrypted.QUEUE if encrypted.SWITCH in os.environ else QUEUES[1], retry=RETRY
)
async def unbook(ctx: JobContext, saga: str, item: str) -> int:
    with recorded(_journal(), ctx):
        if ctx.attempt == 1 and ctx.lease % 4 == 0:
            raise RuntimeError("the earlier undos must wait for the retry")
        _enter(ctx, saga, item, is_undo=True)
        return ctx.attempt


@app.job(Kind.SAGA + _SUFFIX, queue=QUEUES[0], retry=RETRY)
async def run_saga(ctx: StrictContext, seconds: float) -> int:
    async def book(item: str) -> int:
        _enter(ctx, ctx.job_id, item)
        return await _step(ctx, item, seconds / 4)

    async def in_step(item: str) -> None:
        await ctx.on_cancel(item, unbook.job(ctx.job_id, item))
        await ctx.step(item, book, item)

    async def in_child(item: str) -> None:
        await ctx.on_cancel(item, unbook.job(ctx.job_id, item))
        await ctx.call(item, book_late.job(ctx.job_id, item, seconds / 2), queue=_next_queue(ctx.queue))

    with recorded(_journal(), ctx):
        flight, hotel, car = BOOKINGS
        await in_step(flight)
        await ctx.gather(in_step(hotel), in_child(car))
        await ctx.sleep("nap", 0.5)
        if crc32(ctx.job_id.encode()) % 4 == 0:
            raise CancelJob("the trip is off")
        await ctx.on_cancel(NO_RETURN, None)
        await in_step(LAST_BOOKING)
        await ctx.sleep("rest", 0.5)
        return ctx.attempt


def piped_topics(prefix: str) -> tuple[str, str, str]:
    """The source, the sink and the dead letters. The first begins the keys of jobs, so it has their kind."""
    return f"{Kind.ASYNC}.{prefix}.in", f"{prefix}.out", f"{prefix}.failed"


def is_poison(number: int) -> bool:
    return number % 13 == 5


def parts_of(number: int) -> list[bytes | None]:
    """The values of an input's outputs."""
    return [] if is_poison(number) else [b"%d" % number, b"second", None][: number % 4]


def _piped_records(_attempt: int, origin: SourceRecord) -> list[OutputRecord]:
    number = int(dict(origin.headers)["number"] or b"")
    return [OutputRecord(part, key=origin.key) for part in parts_of(number)]


async def pipe(ctx: JobContext, number: int) -> int:
    with recorded(_journal(), ctx):
        if ctx.record is None or dict(ctx.record.headers)["number"] != b"%d" % number:
            raise GiveUp("this is the value of another record")
        await _work(ctx, 0.05 * (number % 4))
        if number % 10 == 0 and ctx.attempt == 1:
            raise RuntimeError("the next record of this key must wait for the retry")
        if is_poison(number):
            raise GiveUp("this record belongs in the dead-letter topic")
        return ctx.attempt


if PIPING in os.environ and encrypted.SWITCH not in os.environ:
    _inputs, _outputs, _failed = piped_topics(os.environ["TIDELOG_PREFIX"])
    app.job(
        "piped",
        queue=PIPED,
        retry=RETRY,
        source=Source(
            _inputs, start="beginning", max_waiting=100, isolate_partitions=True, dead_letter_topic=_failed
        ),
        sink=Sink(_outputs, records=_piped_records),
    )(pipe)


@app.observer("torture", states=OBSERVED_STATES, start="beginning")
async def observe(transition: Transition) -> None:
    journal = Journal(Path(os.environ[OBSERVER_JOURNAL]))
    journal.write(partition=transition.partition, sequence=transition.sequence)
