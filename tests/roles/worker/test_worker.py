"""A worker from end to end: a real engine, a log in memory, real threads and real time."""

import asyncio
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import orjson
import pytest
from tests.roles.worker.installation import PARTITIONS, SECONDS, TOPICS, Installation

from tidelog import App
from tidelog.client.building.newjob import NewJob
from tidelog.handler.context import JobContext
from tidelog.log.port import Log, LogUnavailable, TopicPartition
from tidelog.log.tail import newest_records
from tidelog.log.topics import SLOTS_BUSY
from tidelog.roles.worker import stalls
from tidelog.roles.worker.driver_port import Began
from tidelog.roles.worker.pump import Pump
from tidelog.roles.worker.registry import JobRegistry
from tidelog.roles.worker.settings import BadWorkerSettings, WorkerLimits, WorkerRetired, WorkerSettings
from tidelog.roles.worker.worker import Worker, new_worker_id
from tidelog.testing import Harness
from tidelog_events.identity import partition_of
from tidelog_events.transitions import Cancelled, Leased, Returned, Succeeded

pytestmark = pytest.mark.real_clock  # leases end by the wall clock, and one test stalls the process


async def test_a_busy_worker_writes_a_few_records_for_each_batch_of_jobs(installation: Installation) -> None:
    async def double(number: int) -> int:
        return number * 2

    def shout(ctx: JobContext, text: str) -> str:
        ctx.add_tag("loud")
        return text.upper()

    installation.job(double)
    installation.job(shout)
    ids = await installation.client.enqueue_many([NewJob("double", {"number": n}) for n in range(300)])
    loud = await installation.client.enqueue("shout", {"text": "hé"})
    async with installation.running_worker(concurrency=100) as worker:
        outputs = [(await installation.until(job_id, Succeeded)).output for job_id in ids]
        shouted = await installation.until(loud, Succeeded)
    assert outputs == [str(number * 2).encode() for number in range(300)]
    assert (shouted.output, shouted.worker_id) == ('"HÉ"'.encode(), worker.worker_id)
    assert tuple(shouted.add_tags) == ("loud",)
    assert all(installation.steps(job_id) == ["enqueued", "leased", "succeeded"] for job_id in [*ids, loud])
    commands = TopicPartition(TOPICS.commands, partition_of("default", PARTITIONS))
    assert await installation.log.end_offset(commands) - 301 < 100


async def test_a_short_job_is_reported_while_another_of_its_claim_runs(installation: Installation) -> None:
    release = asyncio.Event()

    async def work(*, waits: bool) -> None:
        if waits:
            await release.wait()

    installation.job(work)
    long = await installation.client.enqueue("work", {"waits": True})
    short = await installation.client.enqueue("work", {"waits": False})
    async with installation.running_worker(lease_seconds=600.0):
        await installation.until(short, Succeeded)
        release.set()
        await installation.until(long, Succeeded)


async def test_a_handler_that_blocks_the_event_loop_keeps_its_lease(installation: Installation) -> None:
    ran: list[str] = []

    async def blocks(ctx: JobContext) -> None:
        """Ends when another job has run and the lease has lasted twice as long as without renewals."""
        first = ctx.lease_expiry
        while not ran or (ctx.lease_expiry - first).total_seconds() < 3:
            time.sleep(0.01)  # noqa: ASYNC251  it blocks

    def runs() -> None:
        ran.append("runs")

    installation.job(blocks)
    installation.job(runs)
    job_id = await installation.client.enqueue("blocks")
    await installation.client.enqueue("runs")
    async with installation.running_worker(lease_seconds=3.0):
        await installation.until(job_id, Succeeded)
    assert installation.steps(job_id) == ["enqueued", "leased", "succeeded"]


async def test_a_running_job_is_cancelled_at_once(installation: Installation) -> None:
    async def endless() -> None:
        await asyncio.Event().wait()

    installation.job(endless)
    async with installation.running_worker(lease_seconds=600.0):  # the next heartbeat is far away
        job_id = await installation.client.enqueue("endless")
        await installation.until(job_id, Leased)
        await installation.client.cancel(job_id)
        await installation.until(job_id, Cancelled)


async def test_a_stopped_worker_leaves_no_claim_behind(installation: Installation) -> None:
    async def quick() -> None: ...

    installation.job(quick)
    async with installation.running_worker(wait_seconds=600.0, lease_seconds=2_400.0):
        await installation.until(await installation.client.enqueue("quick"), Succeeded)
    job_id = await installation.client.enqueue("quick")
    async with installation.running_worker() as second:
        assert (await installation.until(job_id, Leased)).worker_id == second.worker_id
        await installation.until(job_id, Succeeded)


async def test_a_takeover_only_delays_jobs(installation: Installation) -> None:
    async def quick() -> None: ...

    installation.job(quick)
    async with installation.running_worker(wait_seconds=600.0, lease_seconds=2_400.0):
        await installation.until(await installation.client.enqueue("quick"), Succeeded)
        await installation.replace_engine()  # the new one does not know the waiting claim
        await installation.until(await installation.client.enqueue("quick"), Succeeded)


async def test_a_cancelled_worker_returns_its_jobs(installation: Installation) -> None:
    begun = asyncio.Event()

    async def endless() -> None:
        begun.set()
        await asyncio.Event().wait()

    installation.job(endless)
    job_id = await installation.client.enqueue("endless")
    running = asyncio.create_task(installation.worker().run(asyncio.Event()))
    await begun.wait()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    await installation.until(job_id, Returned)


async def test_without_a_log_the_worker_does_not_start() -> None:
    async def open_log() -> Log:
        raise LogUnavailable("nobody at memory:")

    worker = Worker(
        registry=JobRegistry(),
        open_log=open_log,
        topics=TOPICS,
        settings=WorkerSettings(queues=("q",)),
        client=Harness(App()).client,
    )
    with pytest.raises(LogUnavailable, match="nobody"):
        await worker.run(asyncio.Event())


def test_worker_ids_are_unique() -> None:
    ids = {new_worker_id() for _ in range(100)}
    assert len(ids) == 100
    assert all(worker_id.isprintable() and len(worker_id) <= 200 for worker_id in ids)


@pytest.mark.parametrize(
    "settings",
    [
        {"concurrency": 0},
        {"concurrency": 10_001},
        {"lease_seconds": 0.1},
        {"lease_seconds": float("nan")},
        {"wait_seconds": -1},
        {"grace_seconds": float("inf")},
        {"queues": ("a",), "weights": {"a": 1}},
    ],
)
def test_invalid_settings_are_rejected(settings: dict[str, object]) -> None:
    with pytest.raises(BadWorkerSettings):
        WorkerSettings(**settings)  # type: ignore[arg-type]


async def test_a_call_that_holds_the_interpreter_is_reported_with_its_handler(
    installation: Installation, caplog: pytest.LogCaptureFixture
) -> None:
    def hold_the_interpreter() -> None:
        """One call into C that does not release the interpreter lock for 0.5 s."""
        end = time.monotonic() + 0.5
        any(map(end.__lt__, iter(time.monotonic, None)))

    async def on_loop() -> None:
        hold_the_interpreter()

    installation.job(hold_the_interpreter)
    installation.job(on_loop)
    async with installation.running_worker(lease_seconds=1.4):
        for name in ("hold_the_interpreter", "on_loop"):
            while (
                f"The handler {name} (default/" not in caplog.text
            ):  # a busy host may give it too little CPU
                await installation.until(await installation.client.enqueue(name), Succeeded)
    assert "held the interpreter lock for 0." in caplog.text


STALL_IN_A_FORK = """
import asyncio, os, time
from tidelog.roles.worker.stalls import THREAD_PREFIX, StallWatch

async def compute():
    asyncio.current_task().set_name(THREAD_PREFIX + "compute")
    watch = StallWatch(lease_seconds=0.3)
    watch.check()
    while time.thread_time() < 0.3:
        pass
    watch.check()

if os.fork():
    os.wait()
else:
    asyncio.run(compute())
"""


def test_a_forked_process_also_names_the_handler_that_holds_the_interpreter() -> None:
    done = subprocess.run([sys.executable, "-c", STALL_IN_A_FORK], capture_output=True, text=True, timeout=60)
    assert "The handler compute held the interpreter lock" in done.stderr


@pytest.mark.parametrize(
    ("limits", "reason"),
    [
        (WorkerLimits(jobs=1), "1 job"),
        (WorkerLimits(memory=1_000), r"of memory, which is over its limit of 1"),
    ],
)
async def test_a_worker_retires_at_a_limit(installation: Installation, limits, reason) -> None:
    async def work() -> None: ...

    installation.job(work)
    job_id = await installation.client.enqueue("work")
    worker = installation.worker(limits=limits)
    with pytest.raises(WorkerRetired, match=reason) as caught:
        await worker.run(asyncio.Event())
    assert worker.ended.exception() is caught.value
    await installation.until(job_id, Succeeded)


async def test_the_log_tells_the_life_of_a_worker_and_its_engine(installation: Installation, caplog) -> None:
    async def work() -> None: ...

    caplog.set_level("DEBUG", "tidelog")  # pytest then fails at each line that cannot be formatted
    await installation.replace_engine()
    installation.job(work)
    async with installation.running_worker(weights={"default": 2, "mail": 1}, concurrency=3) as worker:
        await installation.until(await installation.client.enqueue("work", key="k"), Succeeded)
    name = f"Worker {worker.worker_id}"
    assert f"{name} serves the queues default, mail and runs up to 3 jobs at once." in caplog.messages
    assert f"{name} stopped." in caplog.messages
    assert (
        "Stopping: claiming no more jobs, waiting up to 30 s for 0 running jobs to finish." in caplog.messages
    )
    assert f"Serving partition {partition_of('default', PARTITIONS)} from event " in caplog.text
    assert [message for message in caplog.messages if "default/k" in message] == [
        "Attempt 1 of job default/k (work) started.",
        "Attempt 1 of job default/k (work) ended: Success.",
    ]


async def test_a_handler_that_begins_just_after_a_stop_gets_its_grace_time(installation, monkeypatch) -> None:
    async def work(ctx: JobContext) -> bool:
        await ctx.client.enqueue("other", queue="other")  # meanwhile, the worker handles the stop
        return ctx.cancelled.is_set()

    def stop_first(pump, event, add_event=Pump.add_event):
        if isinstance(event, Began):
            worker.request_stop()
        add_event(pump, event)

    monkeypatch.setattr(Pump, "add_event", stop_first)
    installation.job(work)
    async with installation.running_worker() as worker:
        job_id = await installation.client.enqueue("work")
        assert (await installation.until(job_id, Succeeded)).output == b"false"


async def test_a_job_that_a_stop_returns_keeps_its_place(installation) -> None:
    order = asyncio.Queue()

    async def work(ctx: JobContext) -> None:
        order.put_nowait(ctx.job_id)
        await asyncio.Event().wait()

    installation.job(work)
    oldest, _ = [await installation.client.enqueue("work") for _ in range(2)]
    for _ in range(2):
        async with installation.running_worker(concurrency=1, grace_seconds=0):
            assert await order.get() == oldest


@pytest.mark.parametrize(("cpu", "line"), [(8.0, "The handler add held"), (4.0, "This worker could not run")])
async def test_a_stall_on_a_throttled_host_names_its_handler(monkeypatch, caplog, cpu, line) -> None:
    """A process that was only suspended may have computed for 5 s before."""
    watch, thread = stalls.StallWatch(60), threading.Thread(name=f"{stalls.THREAD_PREFIX}add")
    watch.check()
    monkeypatch.setattr(stalls, "_cpu_by_thread", lambda: {thread: cpu})
    monkeypatch.setattr(stalls, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 60))
    watch.check()
    assert line in caplog.text


async def test_a_worker_without_a_free_slot_counts_as_busy_in_all_its_queues(
    installation: Installation, monkeypatch
) -> None:
    release = asyncio.Event()

    async def slow() -> None:
        await release.wait()

    monkeypatch.setattr("tidelog.core.rules.roster.USUAL_INTERVAL", 50_000)
    installation.job(slow)
    commands = TopicPartition(TOPICS.commands, partition_of("other", PARTITIONS))

    async def says_busy() -> bool:
        newest = await newest_records(installation.log, [commands], timeout=SECONDS)
        return any(SLOTS_BUSY in each.headers and b'"other"' in each.value for each in newest.values())

    async with installation.running_worker(queues=("default", "other"), concurrency=1):
        await installation.until(await installation.client.enqueue("slow"), Leased)
        async with asyncio.timeout(SECONDS):
            while not await says_busy():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        release.set()


async def test_the_id_of_its_policies_tells_a_worker_from_one_with_other_handlers(
    installation: Installation,
) -> None:
    """Engines offer a released job to the other one."""

    async def older() -> None: ...

    async def newer() -> None: ...

    commands = TopicPartition(TOPICS.commands, partition_of("default", PARTITIONS))
    reader, ids = await installation.log.reader({commands: 0}), {}
    for handler in (older, None, newer):
        if handler is not None:
            installation.job(handler)
        async with installation.running_worker() as worker, asyncio.timeout(SECONDS):
            while worker.worker_id not in ids:
                sent = [orjson.loads(each.value) for each in await reader.read(max_records=99, timeout=1)]
                ids |= {
                    claim["worker_id"]: claim["policies_id"] for claim in sent if claim["type"] == "claim"
                }
    first, same, other = ids.values()
    assert first == same != other
