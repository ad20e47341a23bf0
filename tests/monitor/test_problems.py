"""The front page: its numbers, its verdict, and the forms that solve problems."""

import re

from tests.monitor.test_any_job import browse
from tests.monitor.test_pages import form_of
from tests.projections.story import Story, batch_of

from tidelog.admin.doctor.findings import Finding, Health, Remedy
from tidelog.monitor.app import monitor_app
from tidelog.monitor.security.access import Access
from tidelog.settings import Settings
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND
from tidelog_projections.projection import Projection


async def test_the_front_page_names_dead_letters_and_offers_remedies(postgres_dsn, tmp_path, monkeypatch):
    story = Story()
    story.state.now = wall_clock() - 600 * SECOND
    story.do("set_concurrency_limit", queue="mail", limit=9, actor="bob")
    story.do("pause_queue", queue="mail", actor="eve")
    story.do("resume_queue", queue="mail", actor="eve")
    for number in range(7):
        story.enqueue(f"mail/{number}", priority=1, concurrency_key="acme")
    story.claim("mail", max_jobs=5)
    story.report("mail/3", "Failure", error="Later", failure_detail="File", next_due="2100-01-01T00:00:00Z")
    for number, error in enumerate(("Often", "Often", "Newest")):
        story.pass_time(1)
        story.report(f"mail/{number}", "Failure", error=error, failure_detail="File", next_due=None)
    lease = {"job_id": "mail/4", "attempt": 1, "progress": {"done": 2, "total": 1_000, "message": "rows"}}
    story.do("heartbeat", worker_id="worker-1", leases=[lease])
    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        await projection.apply(batch_of(story.events))
    settings = Settings.model_validate({"postgres": postgres_dsn, "monitor_access": f"{tmp_path}/m.toml"})
    scopes, problems = "all", []
    monitor = monitor_app(settings, authorize=lambda _: Access.of("ann", scopes))
    async with browse(monitor) as browser:
        monkeypatch.setattr(monitor.state.connections, "problems", lambda: problems)
        page = (await browser.get("/")).text
        assert ("All is well" in page, "<strong>3 dead-lettered jobs</strong>" in page) == (False, True)
        assert dict(re.findall(r"<dt>([^<]+)</dt><dd>(?:<a[^>]+>)?(\d+)<", page)) == {
            "Running": "1",
            "Due": "2",
            "Oldest due for": "10",
            "Succeeded, last hour": "0",
            "Retrying": "1",
            "Failures": "3",
        }
        for address in ("/", "/failures"):
            assert re.findall(r"<summary>(Often|Newest)", (await browser.get(address)).text) == [
                "Often",
                "Newest",
            ]
        assert 'Retrying <span class="count">1<' in (await browser.get("/failures")).text
        for address in ("/", "/queues/mail"):
            chart = (await browser.get(address)).text.partition('class="plot"')[2].partition("</ol>")[0]
            assert "<span>8</span><span>4</span><span>0</span>" in chart
            assert chart.count("<circle") == 1
            assert ("Limit changed to 9 by bob" in chart, "Paused by eve" in chart) == (True, True)
        assert '<details id="traceback" open>' in (await browser.get("/jobs/mail/0")).text
        assert "open>" not in (await browser.get("/jobs/mail/3")).text  # it is tried again
        running = (await browser.get("/jobs/mail/4")).text
        details = dict(re.findall(r"<dt>(.*?)</dt><dd>(.*?)</dd>", running))
        of_key = '<a href="/jobs?queue=mail&amp;concurrency_key=acme"><bdi>acme</bdi></a>'
        assert (details["Priority"], details["Concurrency key"]) == ("1", of_key)
        assert details["Progress"] == "2 of 1,000 <bdi>rows</bdi>"

        about = {"queue": "mail", "job_id": "mail/0", "observer": "audit", "title": "Few words"}
        problems = [
            Finding("queues", Health.WARNING, "why", "Type.", remedy=each, **about) for each in Remedy
        ]
        page = await browser.get("/")
        assert (page.text.count("<strong>Few words"), page.text.count("Type.")) == (len(Remedy), 0)
        for action in ("resume_queue", "set_fairness"):
            assert form_of(page, action)["queue"] == "mail"
        assert page.text.count('href="/queues/mail#limits"') == 2
        for action in ("requeue", "skip", "close_batch"):
            assert form_of(page, action)["job_id"] == "mail/0"
        assert 'name="observer" value="audit"' in page.text
        scopes = "view"
        page = await browser.get("/")
        assert (page.text.count('method="post"'), page.text.count("Type.")) == (0, len(Remedy) - 2)
        assert 'href="/jobs?queue=mail&amp;state=Cancelled">See the cancelled jobs' in page.text
        assert 'href="/schedules">See why' in page.text
