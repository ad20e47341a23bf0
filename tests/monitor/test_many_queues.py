"""With 10,000 queues, pages and `doctor` summarise, and no statement exceeds its budget of buffers."""

import gzip
import re

import pytest
from bench.monitor import Explained, most_buffers
from tests.monitor.test_any_job import browse, view_by_default
from tests.projections.story import DAY, Story, batch_of

from tidelog.cli.admin import initialise
from tidelog.monitor.app import monitor_app
from tidelog.settings import Settings
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND, Instant
from tidelog_postgres.connection import Postgres
from tidelog_projections.projection import Projection

QUEUES = 10_000


@pytest.fixture
async def settings(postgres_dsn, access_file):
    settings = Settings(postgres=postgres_dsn, partitions=1, monitor_access=str(access_file.path))
    await initialise(settings)
    return settings


async def test_pages_and_the_doctor_summarise(settings, access_file, monkeypatch):
    story = Story()
    story.state.now = Instant(wall_clock() - 200 * SECOND)
    for number in reversed(range(QUEUES)):
        story.enqueue(f"customer-{number}/a")
        story.pass_time(0.001)
    async with await Projection.connect(settings.postgres) as projection:
        await projection.apply(batch_of(story.events))
        async with projection.postgres.session() as connection:
            await connection.execute("ANALYZE")
    buffers, run = [], Postgres.run

    def explained(postgres, work):
        return run(postgres, lambda connection: work(Explained(connection, buffers)))

    monkeypatch.setattr("tidelog.monitor.connections._STATEMENT_SECONDS", 60)  # the machine may be busy
    async with browse(monitor_app(settings, authorize=view_by_default)) as browser:
        findings = (await browser.get("/api/v1/problems")).json()["findings"]
        said = [finding["message"] for finding in findings if finding["check"] == "queues"]
        assert said[0].startswith("queue customer-9999: 1 due job, but no worker")
        assert (len(said), said[-1][:39]) == (11, "9,990 more queues have due jobs but no ")

        listed = (await browser.get("/api/v1/queues")).json()
        assert (len(listed["queues"]), listed["after"]) == (QUEUES, None)

        monkeypatch.setattr(Postgres, "run", explained)
        pages = {}
        for address in ("/", "/queues", "/failures", "/upcoming", "/system", "/jobs", "/search?q=cus"):
            buffers.clear()
            page = pages[address] = await browser.get(address)
            assert page.status_code == 200, page.text
            assert max(buffers) <= most_buffers("queues"), address
            assert len(page.content) < 400_000, address
            assert len(gzip.compress(page.content)) < 100_000, address
        assert "These are 500 of 10,000 queues" in pages["/queues"].text
        for address in ("/", "/queues"):
            assert re.search(r'id="queue-([^"]+)"', pages[address].text)[1] == "customer-9999"
        assert '<input name="queue"' in pages["/upcoming"].text

        first = await browser.get("/api/v1/queues?limit=2")
        second = await browser.get(first.links["next"]["url"])
        assert first.json()["queues"] + second.json()["queues"] == listed["queues"][:4]
        token = access_file.add_token("one", "view:customer-1,customer-20*,customer_3", None)
        own = await browser.get("/queues", headers={"Authorization": f"Bearer {token}"})
        assert own.text.count('id="queue-') == 1 + 111


async def test_a_queue_is_not_listed_after_its_last_job_unless_it_has_settings(settings):
    story = Story()
    for queue in ("gone", "limited"):
        story.enqueue(f"{queue}/a")
        story.do("cancel", job_id=f"{queue}/a")
    story.do("set_key_limit", queue="limited", limit=1)
    story.pass_time(2 * DAY)
    async with await Projection.connect(settings.postgres) as projection:
        await projection.apply(batch_of(story.events))
    async with browse(monitor_app(settings, authorize=view_by_default)) as browser:
        assert [each["queue"] for each in (await browser.get("/api/v1/queues")).json()["queues"]] == [
            "limited"
        ]
        assert re.findall(r'id="queue-(\w+)"', (await browser.get("/queues")).text) == ["limited"]
        assert (await browser.get("/api/v1/queues/gone/load")).json()["demand"] == 0
