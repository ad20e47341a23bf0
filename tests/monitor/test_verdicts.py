"""What pages say about workers, cut lists, recent failures, the first job, and a Postgres that is frozen."""

import re
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from html import unescape

import httpx
import pytest
from fastapi import FastAPI
from tests.monitor.test_any_job import browse
from tests.projections.story import Story, batch_of
from tests.providers.proxy import Link

from tidelog import App
from tidelog.admin.doctor.queues import judge_failing
from tidelog.cli.admin import initialise
from tidelog.client.freshness import Writes
from tidelog.monitor.app import Access, monitor_app
from tidelog.settings import Settings
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND
from tidelog_projections.projection import Projection
from tidelog_projections.read.inspection import inspect

app = App()


@app.job("send-invoice", queue="billing")
async def send_invoice(order: int, copy: bool = False) -> None: ...


@pytest.fixture
def installed_schemas() -> list[str]:
    return ["tables"]


@pytest.fixture
def settings(postgres_dsn, tmp_path) -> Settings:
    return Settings(
        log=postgres_dsn, postgres=postgres_dsn, partitions=4, monitor_access=f"{tmp_path}/m.toml"
    )


def monitor_of(settings: Settings) -> FastAPI:
    return monitor_app(settings, authorize=lambda _: Access.of("ann", "all"), application=app)


@asynccontextmanager
async def showing(story: Story, monitor: FastAPI) -> AsyncIterator[httpx.AsyncClient]:
    settings = monitor.state.connections.settings
    await initialise(settings)
    async with await Projection.connect(settings.postgres, migrate=True) as projection:
        await projection.apply(batch_of(story.events))
    async with browse(monitor) as browser:
        yield browser


def story_from(seconds_ago: int) -> Story:
    story = Story()
    story.state.now = wall_clock() - seconds_ago * SECOND
    return story


async def test_a_worker_is_silent_by_its_lease_and_gone_without_one(settings) -> None:
    story = story_from(120)
    for queue, count, lease in (("long", 66, 3_600), ("short", 1, 150), ("done", 1, 60)):
        for number in range(count):
            story.enqueue(f"{queue}/{number}")
        story.do("claim", queue=queue, worker_id=queue, max_jobs=count, lease_seconds=lease)
    story.do("report", worker_id="done", outcomes=[{"job_id": "done/0", "attempt": 1, "outcome": "Success"}])
    story.do("expire_worker", worker_id="done")
    async with showing(story, monitor_of(settings)) as browser:
        rows = re.findall(
            r'<tr id="worker-(\w+)">(.*?)</tr>', (await browser.get("/workers")).text, re.DOTALL
        )
        verdicts = {name: re.findall("Silent|Gone: its process died", row) for name, row in rows}
        assert verdicts == {"long": [], "short": ["Silent"], "done": ["Gone: its process died"]}
        for address in ("/workers/long", "/queues/long"):
            assert "All 66 running jobs" in (await browser.get(address)).text
        assert "There are more hits" in (await browser.get("/search?q=long/")).text
        assert "There are more hits" not in (await browser.get("/search?q=short")).text


async def test_recent_failures_lead_to_the_recent_jobs(settings, monkeypatch) -> None:
    story = story_from(1_800)
    for age, count in (("old", 5), ("new", 12)):
        for number in range(count):
            story.enqueue(f"mail/{age}-{number}")
            story.claim("mail")
            story.report(f"mail/{age}-{number}", "Failure", error="Timeout", next_due=None)
        story.pass_time(1_700)
    monitor = monitor_of(settings)
    async with showing(story, monitor) as browser:
        found = await inspect(settings.postgres, retry_seconds=1)
        problems = judge_failing(found.recent, found.usual, found.failing)
        monkeypatch.setattr(monitor.state.connections, "problems", lambda: problems)
        page = (await browser.get("/")).text
        assert "12 failed attempts" in page
        links = {text: unescape(address) for address, text in re.findall(r'href="([^"]+)">([^<]+)</a>', page)}
        assert "Requeue 12 jobs?" in (await browser.get(links["Requeue these failures …"])).text
        assert (await browser.get(links["See the jobs"])).text.count('<tr id="job-') == 12


async def test_the_first_hint_fits_the_application(settings) -> None:
    await initialise(settings)
    async with browse(monitor_of(settings)) as browser:
        page = unescape((await browser.get("/")).text)
    assert """tidelog enqueue send-invoice --queue billing --payload '{"order": ORDER}'""" in page
    assert "greet" not in page


async def test_the_deploy_check_is_not_green_while_a_job_has_no_known_owner(settings) -> None:
    story = story_from(0)
    story.enqueue("removed/1")
    async with showing(story, monitor_of(settings)) as browser:
        page = (await browser.get("/check")).text
    assert ("verdict good" in page, "no handler for 1 waiting job or schedule in removed" in page) == (
        False,
        True,
    )
    assert "The check ran <time" in page


async def test_an_open_page_says_that_postgres_is_frozen(settings) -> None:
    await initialise(settings)
    async with Link.running(settings.postgres) as link:
        monitor = monitor_of(settings.model_copy(update={"postgres": link.dsn}))

        async def render() -> str:
            await (await monitor.state.connections.tables(Writes.NONE)).positions()
            return "green"

        stream = monitor.state.live.stream("page", "ann", render, str, interval=0.1)
        async with browse(monitor), aclosing(stream):
            while b"green" not in await anext(stream):
                pass
            link.is_up.clear()
            while b"event: unavailable" not in (said := await anext(stream)):
                pass
            assert b"Postgres or the log does not respond." in said
            link.restore()
            while b"green" not in await anext(stream):
                pass
