"""The runner: whatever a handler does is the outcome of its attempt, and nothing leaks into the next one."""

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Callable
from contextvars import ContextVar
from typing import Any, TypeVar

import pytest
from tests.roles.worker.grants import granted
from tests.roles.worker.simulation import key_of

from tidelog import App, StrictContext
from tidelog.handler.context import JobContext
from tidelog.handler.definitions import declare
from tidelog.handler.failure import GiveUp, TryAgain
from tidelog.roles.worker.driver_port import Began, Ended, HandlerEvent, LeaseKey, StopReason
from tidelog.roles.worker.registry import JobRegistry
from tidelog.roles.worker.runner.runner import Runner
from tidelog.testing import Harness
from tidelog.util.clock import wall_clock
from tidelog_events.commands import CancelledOutcome, Failure, Outcome, ReturnedOutcome, Success, Unroutable
from tidelog_events.identity import JobId
from tidelog_events.instants import SECOND

SECONDS = 20.0
tenant: ContextVar[str] = ContextVar("tenant", default="none")
E = TypeVar("E", Began, Ended)


def name_of_own_task_or_thread() -> str:
    try:
        task = asyncio.current_task()
    except RuntimeError:  # this thread runs no event loop
        task = None
    return threading.current_thread().name if task is None else task.get_name()


class Jobs:
    """A runner, and jobs that the test starts and stops."""

    def __init__(self, *, cancel_by_exception: bool = True, quarantine_after: float = 0.0) -> None:
        self.registry = JobRegistry()
        self.events: list[HandlerEvent] = []
        self.ended_in: list[str] = []
        """Names of the tasks and threads that reported an `Ended`."""
        self.stop_at_begin: StopReason | None = None
        """Stops each attempt as soon as it has begun, before its handler has had a turn."""
        self._changed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self.runner = Runner(
            self.registry,
            worker_id="worker",
            loop=self._loop,
            cancel_by_exception=cancel_by_exception,
            client=Harness(App()).client,
            on_event=self._on_event,
            quarantine_after=quarantine_after,
        )
        self._count = 0

    def _on_event(self, event: HandlerEvent) -> None:
        if isinstance(event, Ended):  # first, since the test may go on as soon as it sees the event
            self.ended_in.append(name_of_own_task_or_thread())
        self.events.append(event)
        if isinstance(event, Began) and self.stop_at_begin is not None:
            self.runner.stop(event.key, self.stop_at_begin)
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._changed.set)

    def declare(self, *functions: Callable[..., Any], timeout: float | None = None) -> None:
        for function in functions:
            declare(function.__name__, timeout=timeout, register=self.registry.add)(function)

    def start(self, wire_name: str, payload: bytes = b"null", **fields: Any) -> LeaseKey:
        self._count += 1
        grant = granted(JobId(f"q/{self._count}"), 1, wire_name=wire_name, payload=payload, **fields)
        self.runner.start(grant)
        return key_of(grant)

    async def event(self, key: LeaseKey, kind: type[E]) -> E:
        """Wait for an event of an attempt."""
        async with asyncio.timeout(SECONDS):
            while True:
                self._changed.clear()
                for event in self.events:
                    if isinstance(event, kind) and event.key == key:
                        return event
                await self._changed.wait()

    async def run(self, wire_name: str, payload: bytes = b"null", **fields: Any) -> Outcome | None:
        return (await self.event(self.start(wire_name, payload, **fields), Ended)).outcome

    async def stop(self, wire_name: str, reason: StopReason) -> Outcome | None:
        """Start a job, and stop it when its handler runs."""
        key = self.start(wire_name)
        await self.event(key, Began)
        self.runner.stop(key, reason)
        return (await self.event(key, Ended)).outcome


@pytest.fixture
async def jobs() -> AsyncIterator[Jobs]:
    jobs = Jobs()
    yield jobs
    jobs.runner.close()


class Hostile(Exception):
    """Raises for each attribute, even `__class__`."""

    def __getattribute__(self, name: str) -> object:
        raise KeyError(name)


async def test_a_job_that_no_handler_accepts_is_unroutable(
    jobs: Jobs, caplog: pytest.LogCaptureFixture
) -> None:
    async def as_async(number: int) -> None: ...
    def as_plain(number: int) -> None: ...

    jobs.declare(as_async, as_plain)
    for wire_name, reason in (
        ("unknown", "no handler registered for wire name 'unknown'"),
        ("as_async", "payload for wire name 'as_async' does not fit its handler: number: Input should be"),
        ("as_plain", "payload for wire name 'as_plain' does not fit its handler: number: Input should be"),
    ):
        outcome = await jobs.run(wire_name, b'{"number":"x"}')
        assert isinstance(outcome, Unroutable)
        assert outcome.reason.startswith(reason)
        assert f"{outcome.reason}. Deploy a worker that can run it" in caplog.text


async def test_an_unknown_job_is_returned_for_ten_minutes_with_varying_delays() -> None:
    """With equal delays, two jobs kept their order, and each went to the wrong one of two workers forever."""
    jobs = Jobs(quarantine_after=600)
    for returned, seconds in enumerate([1, 2, 4, 8, 16, 32, *[60] * 9]):
        due_times = []
        begin = wall_clock()
        for _ in range(20):
            outcome = await jobs.run("new", returned=returned)
            assert isinstance(outcome, ReturnedOutcome)
            assert outcome.next_due is not None
            assert outcome.reason == "no handler registered for wire name 'new'"
            due_times.append(outcome.next_due)
        assert min(due_times) >= begin + 0.5 * seconds * SECOND
        assert max(due_times) <= wall_clock() + 1.5 * seconds * SECOND
        assert due_times != sorted(due_times)
    assert isinstance(await jobs.run("new", returned=15), Unroutable)
    assert isinstance(await jobs.run("new", returned=15, waits=1), ReturnedOutcome), "waits do not count"


@pytest.mark.parametrize(
    "error",
    [
        ValueError,
        Hostile,
        SystemExit,
        KeyboardInterrupt,
        GeneratorExit,
        asyncio.CancelledError,
        StopIteration,
    ],
)
async def test_any_exception_is_a_failed_attempt(jobs: Jobs, error: type[BaseException]) -> None:
    async def as_async() -> None:
        raise error

    def as_plain() -> None:
        raise error

    jobs.declare(as_async, as_plain)
    for wire_name in ("as_async", "as_plain", "as_async"):
        assert isinstance(await jobs.run(wire_name), Failure)


async def test_a_plain_function_that_returns_a_coroutine_fails(jobs: Jobs) -> None:
    async def inner() -> None: ...

    def disguised() -> Any:
        return inner()

    jobs.declare(disguised)
    outcome = await jobs.run("disguised")
    assert isinstance(outcome, Failure)
    assert "async def" in outcome.error


async def test_an_output_that_is_not_json_is_a_failure_without_a_retry(jobs: Jobs) -> None:
    def opaque() -> object:
        return object()

    jobs.declare(opaque)
    outcome = await jobs.run("opaque")
    assert isinstance(outcome, Failure)
    assert outcome.error.startswith("OutputNotStored: the output of job 'opaque' is not valid JSON")
    assert outcome.next_due is None


async def test_each_job_has_its_own_context_variables(jobs: Jobs) -> None:
    async def as_async() -> str:
        before = tenant.get()
        tenant.set("acme")
        return before

    def as_plain() -> str:
        before = tenant.get()
        tenant.set("acme")
        return before

    jobs.declare(as_async, as_plain)
    tenant.set("of the application")
    for wire_name in ("as_async", "as_plain") * 3:
        outcome = await jobs.run(wire_name)
        assert isinstance(outcome, Success)
        assert outcome.output == b'"none"'
    assert tenant.get() == "of the application"


@pytest.mark.parametrize(
    ("reason", "kind"),
    [
        (StopReason.CANCELLED, CancelledOutcome),
        (StopReason.SHUT_DOWN, ReturnedOutcome),
        (StopReason.TIMED_OUT, Failure),
        (StopReason.LEASE_LOST, type(None)),
    ],
)
async def test_the_outcome_of_a_stopped_handler_depends_on_the_reason(
    jobs: Jobs, reason: StopReason, kind: type
) -> None:
    async def as_async() -> None:
        await asyncio.Event().wait()

    def as_plain(ctx: JobContext) -> None:
        ctx.cancelled.wait_blocking(SECONDS)
        ctx.raise_if_cancelled()

    jobs.declare(as_async, as_plain, timeout=3)
    for wire_name in ("as_async", "as_plain"):
        assert isinstance(await jobs.stop(wire_name, reason), kind)
    assert [event.timeout for event in jobs.events if isinstance(event, Began)] == [3, 3]

    async def too_late() -> None:
        if asyncio.get_running_loop().get_task_factory():  # an eager task has no moment before its first step
            await as_async()

    jobs.declare(too_late, timeout=3)
    jobs.stop_at_begin = reason
    assert isinstance(await jobs.run("too_late"), kind), "its task is cancelled before its first step"


@pytest.mark.parametrize(
    ("cancel_by_exception", "output"), [(True, b'"interrupted"'), (False, b'"notified"')]
)
async def test_a_cancelled_handler_that_returns_has_succeeded(
    *, cancel_by_exception: bool, output: bytes
) -> None:
    async def finishes(ctx: JobContext) -> str:
        try:
            await ctx.cancelled.wait()
            await asyncio.sleep(0.01)
        except asyncio.CancelledError:
            return "interrupted"
        return "notified"

    jobs = Jobs(cancel_by_exception=cancel_by_exception)
    jobs.declare(finishes)
    outcome = await jobs.stop("finishes", StopReason.CANCELLED)
    assert isinstance(outcome, Success)
    assert outcome.output == output


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (ConnectionError("interrupted"), ReturnedOutcome),  # client libraries turn a cancellation into this
        (GiveUp("the card was charged, but it is unknown how often"), Failure),
        (TryAgain("busy", delay=60), Failure),
    ],
)
async def test_during_a_shutdown_only_deliberate_failures_count(
    jobs: Jobs, error: BaseException, kind: type
) -> None:
    async def interrupted() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            raise error

    jobs.declare(interrupted)
    assert isinstance(await jobs.stop("interrupted", StopReason.SHUT_DOWN), kind)


@pytest.mark.parametrize(
    ("error", "attempt", "returned", "level"),
    [
        (ValueError("no"), 1, None, "WARNING"),
        (ValueError("no"), 10, None, "ERROR"),
        (ValueError("no"), 10, 1, "WARNING"),  # one of the ten attempts does not count
        (GiveUp("no"), 1, None, "ERROR"),
        (TryAgain("no", delay=1), 10, None, "WARNING"),
    ],
)
async def test_the_last_failed_attempt_is_logged_as_an_error_with_its_traceback(
    jobs: Jobs,
    caplog: pytest.LogCaptureFixture,
    error: Exception,
    attempt: int,
    returned: int | None,
    level: str,
) -> None:
    def fails() -> None:
        raise error

    jobs.declare(fails)
    for threshold in (logging.INFO, logging.DEBUG):
        caplog.clear()
        with caplog.at_level(threshold, "tidelog.worker"):
            await jobs.run("fails", attempt=attempt, returned=returned)
        (record,) = [record for record in caplog.records if record.levelno >= logging.WARNING]
        assert record.levelname == level
        assert bool(record.exc_info) is (level == "ERROR" or threshold == logging.DEBUG)
        fields = {name: getattr(record, name) for name in ("queue", "wire_name", "attempt")}
        assert fields == {"queue": "q", "wire_name": "fails", "attempt": attempt}


async def test_a_log_handler_that_raises_does_not_prevent_the_report(jobs: Jobs) -> None:
    class Broken(logging.Handler):
        def emit(self, _: logging.LogRecord) -> None:
            raise RuntimeError("the collector is away")

    async def fails() -> None:
        raise ValueError("no")

    jobs.declare(fails)
    logger, broken = logging.getLogger("tidelog.worker"), Broken()
    logger.addHandler(broken)
    try:
        assert isinstance(await jobs.run("fails"), Failure)
    finally:
        logger.removeHandler(broken)


async def test_a_handler_that_is_stopped_before_its_start_never_starts(jobs: Jobs) -> None:
    async def unwanted() -> None: ...

    jobs.declare(unwanted)
    key = jobs.start("unwanted")  # it waits for the event loop, on which this test runs
    jobs.runner.stop(key, StopReason.SHUT_DOWN)
    assert isinstance((await jobs.event(key, Ended)).outcome, ReturnedOutcome)
    await jobs.run("unwanted")
    assert [event.key == key for event in jobs.events] == [True, False, False], "only the second one began"


async def test_events_come_from_the_task_or_thread_of_the_handler(jobs: Jobs) -> None:
    """So `StallWatch` can still name the handler when it ends."""

    async def as_async() -> None: ...
    def as_plain() -> None: ...

    jobs.declare(as_async, as_plain)
    await jobs.run("as_async")
    await jobs.run("as_plain")
    assert jobs.ended_in == ["tidelog-job as_async (q/1)", "tidelog-job as_plain (q/2)"]


async def test_plain_functions_run_in_parallel(jobs: Jobs) -> None:
    together = threading.Barrier(12)

    def meets() -> None:
        together.wait(SECONDS)

    jobs.declare(meets)
    for key in [jobs.start("meets") for _ in range(12)]:
        assert isinstance((await jobs.event(key, Ended)).outcome, Success)


def test_a_job_is_returned_if_the_application_has_closed_its_event_loop() -> None:
    async def work() -> None: ...

    async def build() -> Jobs:
        return Jobs()

    jobs = asyncio.run(build())
    jobs.declare(work)
    jobs.start("work")
    [ended] = jobs.events
    assert ended.outcome == ReturnedOutcome(
        job_id="q/1", attempt=1, lease=1, next_due=0, unstarted=True, worked=0
    )


def defect(*_: object, **__: object) -> None:
    raise RuntimeError("a defect, password=sesame")


@pytest.mark.parametrize("wire_name", ["as_async", "as_plain"])
@pytest.mark.parametrize(
    "place", ["runner.runner.Began", "runner.runner._enter", "runner.endings.verdict_on", "outcomes.add_log"]
)
async def test_a_defect_of_the_worker_is_logged_and_ends_the_attempt(
    jobs: Jobs, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, place: str, wire_name: str
) -> None:
    def as_plain() -> None:
        raise ConnectionError

    async def as_async() -> None:
        raise ConnectionError

    jobs.declare(as_async, as_plain)
    monkeypatch.setattr(f"tidelog.roles.worker.{place}", defect)
    outcome = await jobs.run(wire_name)
    assert isinstance(outcome, Failure)
    assert "Attempt 1 of job q/1 met an error outside its handler" in caplog.text
    assert "RuntimeError: a defect" in caplog.text
    assert "sesame" not in f"{caplog.text} {outcome}"


async def test_a_defect_while_a_handler_waits_fails_the_attempt(
    jobs: Jobs, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def nap(ctx: StrictContext) -> None:
        await ctx.gather(ctx.sleep("short", 60), ctx.sleep("long", 90))

    jobs.declare(nap)
    monkeypatch.setattr("tidelog.handler.durable.scheduler.BranchScheduler._suspension", defect)
    assert isinstance(await jobs.run("nap"), Failure)
    assert "RuntimeError: a defect" in caplog.text


async def test_the_returns_of_a_suspect_do_not_count_towards_its_quarantine() -> None:
    jobs, grant = Jobs(quarantine_after=600), granted(JobId("q/1"), 1)
    grant.returned, grant.lost_leases = 50, 2
    jobs.runner.start(grant)
    assert isinstance((await jobs.event(key_of(grant), Ended)).outcome, ReturnedOutcome)
