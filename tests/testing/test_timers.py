"""Virtual and real time in handlers."""

import asyncio
import threading
import time

import pytest

from tidelog import App, Retry
from tidelog.testing import Harness, HarnessError


async def test_timers_of_handlers_are_virtual() -> None:
    app = App()

    @app.job("timers")
    async def timers() -> list[float]:
        loop = asyncio.get_running_loop()
        begin = loop.time()
        seen: list[float] = []
        loop.call_later(40, lambda: seen.append(loop.time() - begin))
        loop.call_later(1, seen.append, -1.0).cancel()
        try:
            async with asyncio.timeout(30):
                await asyncio.sleep(100)
        except TimeoutError:
            seen.append(loop.time() - begin)
        await asyncio.gather(asyncio.sleep(50), asyncio.sleep(20))
        seen.append(loop.time() - begin)
        return seen

    async with Harness(app) as h:
        job_id = await h.enqueue(timers.job())
        await h.advance(79)
        h.assert_state(job_id, "Leased")
        await h.advance(1)
        h.assert_output(job_id, [30, 40, 80])


async def test_tasks_that_outlive_their_handler_continue() -> None:
    app = App()
    ticks: list[float] = []
    left: list[asyncio.Task[None]] = []

    async def tick() -> None:
        while True:
            await asyncio.sleep(10)
            ticks.append(asyncio.get_running_loop().time())

    @app.job("leaves")
    async def leaves() -> None:
        left.append(asyncio.create_task(tick()))

    async with Harness(app) as h:
        await h.enqueue(leaves.job())
        await h.run_until_idle()
        assert ticks == []
        await h.enqueue(leaves.job(), delay=25)
        await h.run_until_idle()
        assert ticks == [10, 20]
        await h.advance(20)
        assert ticks == [10, 20, 30, 35, 40, 45]
    for task in left:
        task.cancel()
    await asyncio.wait(left)


async def test_timers_of_the_test_are_real() -> None:
    async with Harness(App()) as h:
        loop = asyncio.get_running_loop()
        await h.advance(3_600)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.001):
                await asyncio.Event().wait()
        assert abs(loop.time() - time.monotonic()) < 60
    assert vars(loop).keys().isdisjoint({"call_at", "time"})


async def test_virtual_time_stops_while_a_handler_waits_for_something_real() -> None:
    app = App()
    connected = threading.Event()

    @app.job("thread", timeout=1)
    def thread() -> bool:
        return connected.wait(10)

    @app.job("socket", timeout=1)
    async def socket() -> str:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        answer = await reader.readline()
        writer.close()
        await writer.wait_closed()
        return answer.decode()

    async def serve(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connected.set()
        await asyncio.sleep(0.02)  # real time, since it is not in a handler
        writer.write(b"hello\n")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server, Harness(app) as h:
        in_thread, on_socket = await h.enqueue(thread.job()), await h.enqueue(socket.job())
        await h.advance(1_000)
        assert h.assert_output(in_thread, True).terminal_at == h.history(in_thread)[0].at
        assert h.assert_output(on_socket, "hello\n").terminal_at == h.history(on_socket)[0].at


async def test_virtual_time_continues_after_patience(caplog: pytest.LogCaptureFixture) -> None:
    app = App()
    gate = asyncio.Event()

    @app.job("gated", timeout=100)
    async def gated() -> None:
        await gate.wait()

    @app.job("spins")
    async def spins() -> None:
        while not gate.is_set():  # noqa: ASYNC110 - a handler that never waits
            await asyncio.sleep(0)

    async with Harness(app, patience=0.01) as h:
        job_id = await h.enqueue(gated.job())
        await h.advance(50)
        h.assert_state(job_id, "Leased")
        assert [record.args for record in caplog.records] == [(f"{job_id} (gated)", 0.01)]
        spinning = await h.enqueue(spins.job())
        await h.run_due()
        h.assert_state(spinning, "Leased")
        gate.set()
        await h.run_due()
        h.assert_state(job_id, "Succeeded")
        h.assert_state(spinning, "Succeeded")
        gate.clear()
        stuck = await h.enqueue(gated.job(), retry=Retry(1))
        await h.advance(100)
        assert (h.assert_state(stuck, "DeadLettered").terminal_cause or "").startswith("TimedOut")


async def test_handlers_cannot_advance_time() -> None:
    app = App()

    @app.job("advance")
    async def advance() -> None:
        await h.advance(10)

    async with Harness(app, raise_failures=True) as h:
        await h.enqueue(advance.job())
        with pytest.raises(HarnessError, match="Only the test can do that"):
            await h.run_due()


def test_a_harness_needs_one_event_loop() -> None:
    async def run_due() -> None:
        await h.run_due()

    h = Harness(App())
    asyncio.run(run_due())
    with pytest.raises(HarnessError, match="another event loop"):
        asyncio.run(run_due())
    h.close()


async def test_plain_functions_run_one_at_a_time_in_order() -> None:
    app = App()
    seen: list[str] = []

    @app.job("turns")
    def turns(name: str) -> None:
        seen.append(f"{name} begins")
        time.sleep(0.001)  # longer than another thread needs to start
        seen.append(f"{name} ends")

    async with Harness(app) as h:
        for name in "abcd":
            await h.enqueue(turns.job(name))
        await h.run_due()
    assert seen == [f"{name} {what}" for name in "abcd" for what in ("begins", "ends")]
