"""Following with real processes: a frozen worker on both logs, and the guide's page behind nginx."""

import asyncio
import signal
from contextlib import closing, contextmanager
from uuid import uuid4

import httpx
import pytest
from playwright.sync_api import Browser, expect, sync_playwright
from tests.at_work import BOUND
from tests.cli.running import Installation, Process
from tests.docs.blocks import ROOT, blocks_of
from tests.following.readers import Reader
from tests.providers.nginx import running_nginx
from tests.providers.waiting import until, wait_until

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
    raise TryAgain(delay=0)

@app.job("answer", emits=str)
async def answer(ctx: StrictContext) -> None:
    await ctx.step("greet", ctx.emit, "Hello,\\nAnn.")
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
            await until(lambda: None not in first_words(readers), BOUND)
            frozen.signal(signal.SIGSTOP)
            stale = first_words(readers) | {None}
            with cli.start("worker", "support:app"):
                await until(lambda: first_words(retried).isdisjoint(stale), BOUND)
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


class GuidePage:
    """The page of the guide about agents in a tab, whose timers run only in `pass_time`."""

    def __init__(self, browser: Browser, url: str) -> None:
        self.tab = browser.new_page()
        self.tab.clock.install(time=0)
        self.tab.clock.pause_at(3600)
        self.tab.add_init_script("""
            window.streams = [];
            window.EventSource = class extends EventSource {
              constructor(url) {
                super(url);
                streams.push(this);
                this.addEventListener("status", () => { this.hasStatus = true; });
              }
            };
        """)
        self.tab.goto(url, timeout=100_000)

    def pass_time(self, seconds: int) -> None:
        """Let time pass while every request fails. The page sees each failure before the next second."""
        for _ in range(seconds):
            self._wait_for("streams.every((each) => each.readyState === EventSource.CLOSED)")
            self.tab.clock.run_for(1000)
        self._wait_for("streams.every((each) => each.readyState === EventSource.CLOSED)")

    def reconnect(self) -> None:
        """Let the pause after a failure pass, and wait until the server has sent all that it has."""
        self.tab.clock.run_for(3000)
        self._wait_for("streams.at(-1).hasStatus")

    def shown(self) -> tuple[str, str]:
        """The answer and the note, as the browser renders them."""
        return self.tab.inner_text("#answer"), self.tab.inner_text("#note")

    def expect(self, answer: str, note: str = "") -> None:
        expect(self.tab.locator("#answer")).to_have_text(answer, timeout=60_000)
        expect(self.tab.locator("#note")).to_have_text(note, timeout=60_000)
        assert self.shown() == (answer, note)  # `to_have_text` ignores line breaks

    def _wait_for(self, condition: str) -> None:
        wait_until(lambda: self.tab.evaluate(condition))


@contextmanager
def open_browser(chromium: str):
    with sync_playwright() as playwright:
        flags = ["--disable-gpu", "--disable-quic", "--disable-background-networking"]
        yield playwright.chromium.launch(executable_path=chromium, args=flags)


@contextmanager
def web_server(cli: Installation, port: int):
    [web] = (each for each in blocks_of(ROOT / "docs/how-to/agents.md") if each.title == "web.py")
    (cli.folder / "web.py").write_text(web.source)
    with Process.start(["web:api", "--port", str(port)], cli.folder, cli.variables, "uvicorn") as server:
        server.expect("Uvicorn running")
        yield
        server.signal(signal.SIGTERM)
        server.expect("Application shutdown complete")


@pytest.mark.parametrize("installed", ["postgres"], indirect=True)
def test_a_browser_behind_nginx_survives_deploys_and_drops_the_failed_try(
    installed, chromium, nginx, free_port
):
    cli = installed[0]
    cli.enqueue("answer", "default/cup", {})
    with (
        cli.start("worker", "support:app"),
        running_nginx(nginx, free_port) as proxy,
        open_browser(chromium) as browser,
    ):
        with web_server(cli, free_port):
            page = GuidePage(browser, f"{proxy}/answers/cup")
            page.expect("Hello,\nAnn. wrong")
        # The two outages together exceed the page's limit, and no new text arrives between them.
        page.pass_time(45)
        with web_server(cli, free_port):
            page.reconnect()
            assert page.shown() == ("Hello,\nAnn. wrong", "")
        (cli.folder / "fail").touch()
        page.pass_time(45)
        assert page.shown() == ("Hello,\nAnn. wrong", "")
        with web_server(cli, free_port):
            page.tab.clock.run_for(3000)
            page.expect("Hello,\nAnn. <b>right</b>", "Succeeded")
            streams = page.tab.evaluate("streams.length")
            page.pass_time(10)
            assert page.tab.evaluate("streams.length") == streams
            with httpx.Client(base_url=f"{proxy}/answers", trust_env=False, timeout=60) as http:
                assert http.get("/cup/events", headers={"Last-Event-ID": "'; --"}).status_code == 400
                assert http.get("/cup/events", params={"after": "'; --"}).status_code == 400
                assert "not available" in http.get("/cup/events", headers={"Last-Event-ID": "99-99"}).text
            # nginx would refuse this key itself.
            direct = f"http://127.0.0.1:{free_port}/answers/%00/events"
            assert httpx.get(direct, trust_env=False, timeout=60).status_code == 400


@pytest.mark.parametrize("installed", ["postgres"], indirect=True)
def test_a_browser_shows_a_note_and_stops_if_an_error_lasts(installed, chromium, nginx, free_port):
    cli = installed[0]
    # The route answers with an empty stream while Postgres is away.
    failures = """
        location = /answers/400/events { return 400; }
        location = /answers/403/events { return 403; }
        location = /answers/empty/events { default_type text/event-stream; return 200 ""; }
    """
    cli.enqueue("answer", "default/cup", {})
    with (
        cli.start("worker", "support:app"),
        running_nginx(nginx, free_port, failures) as proxy,
        open_browser(chromium) as browser,
    ):
        with web_server(cli, free_port):
            pages = {
                key: GuidePage(browser, f"{proxy}/answers/{key}") for key in ("400", "403", "empty", "cup")
            }
            expect(pages["cup"].tab.locator("#answer")).to_contain_text("wrong", timeout=60_000)
        for key, page in pages.items():
            page.pass_time(65)
            answer = "Hello,\nAnn. wrong" if key == "cup" else ""
            assert page.shown() == (answer, "The connection is lost. Please reload the page."), key
            streams = page.tab.evaluate("streams.length")
            page.tab.clock.run_for(3_600_000)
            assert page.tab.evaluate("streams.length") == streams, key
        (cli.folder / "fail").touch()  # The worker stops only when its job has ended.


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
