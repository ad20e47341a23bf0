"""Following with real processes: a frozen worker on both logs, and the guide's route in a browser."""

import asyncio
import signal
from contextlib import ExitStack, closing
from uuid import uuid4

import httpx
import pytest
from playwright.sync_api import expect, sync_playwright
from tests.cli.running import Installation, Process
from tests.docs.blocks import ROOT, blocks_of
from tests.following.readers import Reader
from tests.one_process import until

from tidelog import App, Emitted, Retry, Settings

SUPPORT = """
import asyncio, time
from pathlib import Path
from tidelog import App, JobContext, StrictContext, TryAgain

app = App()

async def count(ctx) -> list[str]:
    words = []
    try:
        while not words or not Path("enough").exists():
            words.append(f"{ctx.lease}/{len(words)}")
            ctx.emit(words[-1])
            await asyncio.sleep(0.02)
    except asyncio.CancelledError:
        pass  # a stale worker finishes its step, too
    return words

@app.job("counter", emits=str)
async def counter(ctx: StrictContext) -> list[str]:
    await ctx.step("greet", ctx.emit, "hello")
    return await ctx.step("count", count, ctx)

@app.job("endless", emits=str)
def endless(ctx: JobContext) -> None:
    while not ctx.client.is_closed:
        ctx.emit("word")
        time.sleep(0.01)
    ctx.emit("last")

async def speak(ctx) -> None:
    if Path("fail").exists():
        return ctx.emit("<b>right</b>")
    ctx.emit("wrong")
    while not Path("fail").exists():
        await asyncio.sleep(0.02)
    raise TryAgain(after=0)

@app.job("answer", emits=str)
async def answer(ctx: StrictContext) -> None:
    await ctx.step("greet", ctx.emit, "Hello,")
    await ctx.step("speak", speak, ctx)
"""


@pytest.fixture
def installed(request, postgres_dsn, tmp_path):
    log = f"kafka://{request.getfixturevalue('kafka').address}" if request.param == "kafka" else postgres_dsn
    settings = {"log": log, "postgres": postgres_dsn, "prefix": f"follow-{uuid4().hex}", "partitions": "1"}
    (tmp_path / "support.py").write_text(SUPPORT)
    cli = Installation(tmp_path).having(**settings)
    assert cli.run("init").exit_code == 0
    with cli.start("engine"), cli.start("projector"):
        yield cli, App(Settings(**settings))


@pytest.mark.parametrize("installed", ["postgres", "kafka"], indirect=True)
async def test_nothing_of_a_frozen_worker_stays(installed):
    cli, app = installed
    async with app.client() as client, asyncio.TaskGroup() as tasks:
        retried = [await client.enqueue("counter", {}) for _ in range(3)]
        dead = await client.enqueue("counter", {}, retry=Retry(1))
        readers = {each: (Reader(), Reader()) for each in (*retried, dead)}
        for job_id, (early, hopping) in readers.items():
            tasks.create_task(early.follow(client, job_id))
            tasks.create_task(hopping.reconnect(client, job_id))

        def first_words(ids):
            return {readers[each][0].shown.get("count", [None])[0] for each in ids}

        with cli.start("worker", "support:app", "--lease-seconds", "5") as frozen:
            await until(lambda: None not in first_words(readers))
            frozen.signal(signal.SIGSTOP)
            stale = first_words(readers) | {None}
            with cli.start("worker", "support:app"):
                await until(lambda: first_words(retried).isdisjoint(stale))
                assert (await client.wait(dead)).state == "DeadLettered"
                frozen.signal(signal.SIGCONT)
                await asyncio.to_thread(frozen.stop)
                (cli.folder / "enough").touch()
                outputs = {each: {"count": await client.result(each)} for each in retried}
        late = {each: await Reader().follow(client, each) for each in readers}
    for job_id, pair in readers.items():
        for reader in (*pair, late[job_id]):
            assert reader.shown == {"greet": ["hello"]} | outputs.get(job_id, {})
            assert not reader.status.dropped


@pytest.mark.parametrize("installed", ["postgres"], indirect=True)
def test_a_browser_reconnects_after_a_restart_and_drops_the_failed_try(installed, chromium, free_port):
    cli, url = installed[0], f"http://127.0.0.1:{free_port}/answers"
    [web] = (each for each in blocks_of(ROOT / "docs/how-to/agents.md") if each.title == "web.py")
    (cli.folder / "web.py").write_text(web.source)
    cli.enqueue("answer", "default/cup", {})

    def serve():
        server = Process.start(["web:api", "--port", str(free_port)], cli.folder, cli.variables, "uvicorn")
        stack.enter_context(server).expect("Uvicorn running")
        return server

    with ExitStack() as stack, cli.start("worker", "support:app"), sync_playwright() as playwright:
        server, flags = serve(), ["--disable-gpu", "--disable-quic", "--disable-background-networking"]
        tab = playwright.chromium.launch(executable_path=chromium, args=flags).new_page()
        tab.goto(f"{url}/cup", timeout=100_000)
        expect(tab.locator("#answer")).to_have_text("Hello, wrong", timeout=60_000)
        server.signal(signal.SIGTERM)
        server.expect("Application shutdown complete")
        (cli.folder / "fail").touch()
        serve()
        expect(tab.locator("#note")).to_have_text("Succeeded", timeout=60_000)
        assert tab.text_content("#answer") == "Hello, <b>right</b>"
        with httpx.Client(base_url=url, trust_env=False, timeout=60) as http:
            assert http.get("/cup/events", headers={"Last-Event-ID": "'; --"}).status_code == 400
            assert http.get("/%00/events").status_code == 400
            assert "not available" in http.get("/cup/events", headers={"Last-Event-ID": "99-99"}).text


@pytest.mark.parametrize("installed", ["postgres"], indirect=True)
def test_a_deploy_that_releases_an_emitting_thread_logs_no_loss(installed):
    cli, app = installed
    cli.enqueue("endless", "default/a", {})
    with (
        cli.start("worker", "support:app", "--grace-seconds", "0") as worker,
        closing(app.sync_client()) as client,
    ):
        assert any(isinstance(each, Emitted) for each in client.follow("default/a"))
        worker.stop()
    assert "ctx.emit" not in "".join(worker.said)
