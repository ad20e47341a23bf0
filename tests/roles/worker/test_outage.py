"""A worker whose log rejects commands, or does not confirm them."""

import asyncio
import logging
import threading
from collections.abc import Sequence

import pytest
from tests.roles.worker.installation import SECONDS, Installation

from tidelog import Retry, StrictContext
from tidelog.client.building.newjob import NewJob
from tidelog.client.sending.sender import Sender
from tidelog.log.port import Log, LogUnavailable, NewRecord, OutcomeUnknown, Producer
from tidelog.roles.worker.pump import LogFactory
from tidelog_events.transitions import Leased, Returned, Succeeded


class FailingProducer(Producer):
    """Each append takes the next entry of `plan`. After the last one, all appends succeed."""

    def __init__(self, producer: Producer, plan: list[str]) -> None:
        self._producer = producer
        self._plan = plan

    async def append(self, records: Sequence[NewRecord], *, timeout: float, is_durable: bool = True) -> None:
        result = self._plan.pop(0) if self._plan else "ok"
        if result == "unavailable":
            raise LogUnavailable("the log is away")
        if result == "lost":
            raise OutcomeUnknown("no confirmation")
        await self._producer.append(records, timeout=timeout, is_durable=is_durable)
        if result == "unknown":
            raise OutcomeUnknown("no confirmation")

    async def close(self) -> None:
        await self._producer.close()


def failing(open_log: LogFactory, plan: list[str]) -> LogFactory:
    """The same log with a `FailingProducer`."""

    async def open_failing() -> Log:
        log = await open_log()
        open_producer = log.producer

        async def producer() -> Producer:
            return FailingProducer(await open_producer(), plan)

        log.producer = producer  # type: ignore[method-assign]
        return log

    return open_failing


async def test_a_stopping_worker_repeats_a_report_that_the_log_has_not_confirmed(
    installation: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidelog.roles.worker.driver.driver.CLOSE_SECONDS", 0.0)
    monkeypatch.setattr("tidelog.roles.worker.driver.driver.WITHDRAW_SECONDS", 0.0)
    monkeypatch.setattr("tidelog.roles.worker.driver.reports.DOUBT_SECONDS", 0.05)
    plan: list[str] = []
    has_run = asyncio.Event()

    async def work() -> None:
        plan.extend(["lost"] * 3)
        has_run.set()

    installation.job(work)
    installation.open_log = failing(installation.open_log, plan)
    job_id = await installation.client.enqueue("work")
    async with installation.running_worker(concurrency=1):
        await has_run.wait()
    assert not plan
    await installation.until(job_id, Succeeded)


def lose_steps(monkeypatch: pytest.MonkeyPatch, count: int) -> asyncio.Event:
    """The log confirms the first appends of steps, and loses them. The event is set after the last one."""
    send, lost, are_lost = Sender.send, [], asyncio.Event()

    async def send_or_lose(sender, what, records, **options):
        if "record_step" not in what or are_lost.is_set():
            return await send(sender, what, records, **options)
        lost.append(records)
        return are_lost.set() if len(lost) == count else None

    monkeypatch.setattr(Sender, "send", send_or_lose)
    return are_lost


@pytest.mark.parametrize("has_hello", [False, True])
@pytest.mark.parametrize("branches", [1, 3])
async def test_many_large_steps_that_an_outage_has_lost_are_repeated_at_a_takeover_or_the_timeout(
    installation: Installation, monkeypatch: pytest.MonkeyPatch, has_hello: bool, branches: int
) -> None:
    ran = []

    async def fetch() -> str:
        ran.append(None)
        return "x" * 60_000

    async def work(ctx: StrictContext) -> None:
        await ctx.gather(*(ctx.step(f"fetch-{number}", fetch) for number in range(branches)))

    monkeypatch.setattr("tidelog.client.sending.exchange.DOUBT_SECONDS", 0.1)
    monkeypatch.setattr("tidelog.roles.worker.runner.step_host._REPLY_SECONDS", 600 if has_hello else 1.0)
    are_lost = lose_steps(monkeypatch, 20)
    installation.job(work)
    ids = await installation.client.enqueue_many([NewJob("work") for _ in range(20)])
    async with installation.running_worker(concurrency=20):
        await are_lost.wait()
        if has_hello:
            await installation.replace_engine()
        for job_id in ids:
            await installation.until(job_id, Succeeded)
    assert len(ran) == 20 * branches


@pytest.mark.parametrize("is_after_timeout", [False, True])
async def test_a_thread_that_must_stop_does_not_wait_out_the_timeout_of_a_lost_step(
    installation: Installation, monkeypatch: pytest.MonkeyPatch, is_after_timeout: bool
) -> None:
    has_ended = threading.Event()

    def work(ctx: StrictContext) -> None:
        try:
            ctx.step_blocking("fetch", lambda: is_after_timeout and ctx.cancelled.wait_blocking(SECONDS))
        finally:
            has_ended.set()

    monkeypatch.setattr("tidelog.roles.worker.runner.step_host._REPLY_SECONDS", 600)
    monkeypatch.setattr("tidelog.roles.worker.runner.step_host._STOP_SECONDS", 0.1)
    are_lost = lose_steps(monkeypatch, 1)
    installation.job(work, timeout=0.5, retry=Retry(max_attempts=1))
    await installation.client.enqueue("work")
    async with installation.running_worker() as worker:
        if not is_after_timeout:  # the timeout rests while the step waits for its record
            await are_lost.wait()
            worker.request_stop(grace_seconds=0)
        assert await asyncio.to_thread(has_ended.wait, SECONDS)
    assert are_lost.is_set()


@pytest.mark.parametrize("branches", [1, 3])
async def test_a_step_is_recorded_although_each_reply_takes_longer_than_the_usual_wait(
    installation: Installation, monkeypatch: pytest.MonkeyPatch, branches: int
) -> None:
    send = Sender.send

    async def send_later(sender, what, records):
        await asyncio.sleep(0.3)
        await send(sender, what, records, timeout=5)

    async def work(ctx: StrictContext) -> None:
        await ctx.gather(*(ctx.step(f"fetch-{number}", asyncio.sleep, 0) for number in range(branches)))

    async def delay(sender, what, records, **_):
        delayed.create_task(send_later(sender, what, records))

    monkeypatch.setattr("tidelog.roles.worker.runner.step_host._REPLY_SECONDS", 0.1)
    installation.job(work)
    job_id = await installation.client.enqueue("work")
    monkeypatch.setattr(Sender, "send", delay)
    async with asyncio.TaskGroup() as delayed, installation.running_worker():
        await installation.until(job_id, Succeeded)


async def test_an_unavailable_log_only_delays_jobs(
    installation: Installation, caplog: pytest.LogCaptureFixture
) -> None:
    ran: list[int] = []

    async def note(number: int) -> None:
        ran.append(number)
        await asyncio.sleep(0)  # so that outcomes come in several batches

    installation.job(note)
    plan = ["ok", "unavailable", "unknown", "ok", "unavailable", "unavailable", "unknown"]
    installation.open_log = failing(installation.open_log, plan)
    with caplog.at_level(logging.INFO, "tidelog.worker"):
        ids = await installation.client.enqueue_many([NewJob("note", {"number": n}) for n in range(8)])
        async with installation.running_worker(concurrency=3):
            for job_id in ids:
                await installation.until(job_id, Succeeded)
    assert sorted(ran) == list(range(8))
    assert not plan
    for job_id in ids:
        # An extra job is released if the log refuses the outcome that would have freed its slot.
        releases = installation.events(job_id, Returned)
        assert [each.unstarted for each in releases] in ([], [True])
        assert not releases or installation.events(job_id, Leased)[0].extra
        released = ["leased", "returned"] * len(releases)
        assert installation.steps(job_id) == ["enqueued", *released, "leased", "succeeded"]
    assert "cannot send commands to the log" in caplog.text
    assert "can send commands to the log again" in caplog.text
