"""Timelines are expensive, so requests share them, and an open page asks for few."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect, sync_playwright
from tests.monitor.conftest import Site
from tests.providers.waiting import wait_until


def snoozed(site: Site, job_id: str) -> str:
    """Enqueue a job, and wait until its first attempt has ended."""
    site.installation.enqueue("order", job_id, {})
    wait_until(lambda: site.installation.json("why", job_id)["reasons"][0]["code"] == "snoozed")
    return job_id


def test_requests_share_a_reading_until_the_job_ends(site: Site) -> None:
    path = f"/api/v1/jobs/{snoozed(site, 'greetings/shared')}"
    with site.api("timelines", "view cancel") as api, ThreadPoolExecutor(8) as threads:
        ends = set(threads.map(lambda _: api.get(f"{path}/timeline").json()["end"], range(8)))
        assert len(ends) < 8
        assert api.post(f"{path}/cancel").status_code == 200
        assert api.get(f"{path}/timeline").json()["end"] == api.get(path).json()["terminal_at"]


@pytest.mark.long
def test_the_page_of_a_job_that_keeps_changing_asks_seldom_and_stays_up_to_date(chromium, site: Site) -> None:
    job_id = snoozed(site, "greetings/changing")
    link = site.installation.run("monitor", "link", "--port", site.address.rpartition(":")[2]).stdout
    with site.api("changing", "all") as api, sync_playwright() as playwright:
        flags = ["--disable-gpu", "--disable-quic", "--disable-background-networking"]
        page = playwright.chromium.launch(executable_path=chromium, args=flags).new_page()
        asked: list[str] = []
        page.on("request", lambda request: asked.append(request.url) if "why-late" in request.url else None)
        page.goto(link.strip())
        began = time.monotonic()
        page.goto(f"{site.address}/jobs/{job_id}")
        timeline = page.locator(".time-spent")
        expect(timeline).to_contain_text("running", timeout=30_000)
        for attempt in (2, 3):
            api.post(f"/api/v1/jobs/{job_id}/reschedule").raise_for_status()
            expect(page.locator(f"#attempt-{attempt}")).to_contain_text("Began a wait", timeout=30_000)
        assert len(asked) <= 1 + (time.monotonic() - began) // 10
        expect(timeline).to_contain_text("3 attempts", timeout=60_000)
        api.post(f"/api/v1/jobs/{job_id}/cancel").raise_for_status()
