"""The usage of concurrency keys, through the HTTP API and in Chromium."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import psycopg
from playwright.sync_api import Page, expect
from tests.monitor.conftest import Site
from tests.monitor.test_repairs import address_of_tables

EVER = {"since": "2000-01-01T00:00:00Z"}


def enqueue(site: Site, queue: str, *keys: str) -> list[str]:
    return [site.run("enqueue", "w", "--queue", queue, "--concurrency-key", key) for key in keys]


def test_the_api_sums_usage_in_pages_and_refuses_a_period_that_the_tables_lack(site: Site) -> None:
    first, *_ = enqueue(site, "api-usage", "acme", "acme", "zenith")
    site.run("cancel", first)
    with site.api("finance", "view") as api:
        page = api.get("/api/v1/usage", params=EVER | {"queue": "api-usage", "limit": 1})
        last = api.get(page.links["next"]["url"]).json()
        [acme], [zenith] = page.json()["keys"], last["keys"]
        assert [acme[name] for name in ("concurrency_key", "jobs", "cancelled")] == ["acme", 2, 1]
        assert (zenith["jobs"], last["after"], last["gaps"]) == (1, None, [])
        assert zenith in api.get("/api/v1/usage", params=EVER | {"concurrency_key": "zenith"}).json()["keys"]

        now = datetime.now(UTC)
        part = {"since": now.isoformat(), "until": (now + timedelta(microseconds=1)).isoformat()}
        refused = api.get("/api/v1/usage", params=part)
        assert (refused.status_code, "full hour" in refused.text) == (409, True)
        allowed = api.get("/api/v1/usage", params=part | {"allow_gaps": True}).json()
        assert (allowed["keys"], len(allowed["gaps"])) == ([], 1)
        for bad in ({}, {"since": "soon"}, EVER | {"until": EVER["since"]}):
            assert api.get("/api/v1/usage", params=bad).status_code == 422


def test_the_token_of_a_team_gets_only_the_usage_of_its_queues(site: Site) -> None:
    enqueue(site, "team-usage", "acme")
    enqueue(site, "other-usage", "acme")
    with site.api("team", "view:team-*") as api:
        own = api.get("/api/v1/usage", params=EVER | {"queue": "team-usage"}).json()["keys"]
        assert [each["queue"] for each in own] == ["team-usage"]
        for other in ({}, {"queue": "other-usage"}, {"concurrency_key": "acme"}):
            assert api.get("/api/v1/usage", params=EVER | other).status_code == 403


def test_the_page_of_a_key_shows_its_usage_on_a_phone_too(site: Site, tab: Page) -> None:
    enqueue(site, "page-usage", "acme", "acme", "zenith")
    site.run("queues")  # waits for the tables
    tab.goto("/queues/page-usage?key=acme")
    expect(tab.locator("#key-usage tbody th")).to_have_text(["Today", "This month", "Last month"])
    expect(tab.locator("#key-usage [data-label=Enqueued]")).to_have_text(["2", "2", "0"])
    tab.set_viewport_size({"width": 375, "height": 700})
    assert tab.evaluate("document.documentElement.scrollWidth") <= 375


def test_after_an_upgrade_the_page_of_a_key_says_from_when_it_counts(site: Site, tab: Page) -> None:
    enqueue(site, "upgraded-usage", "acme")
    site.run("queues")  # waits for the tables
    this_month = datetime.now(UTC).replace(day=1, hour=0, minute=0, second=0, microsecond=0)
    with ThreadPoolExecutor() as thread:  # Playwright's event loop runs in this one
        address = thread.submit(asyncio.run, address_of_tables(site)).result()
    with psycopg.connect(address, autocommit=True) as sql:
        sql.execute("UPDATE tidelog.usage_coverage SET gaps = multirange(tstzrange(NULL, %s))", [this_month])
        try:
            tab.goto("/queues/upgraded-usage?key=acme")
            expect(tab.locator("#key-usage [data-label=Enqueued]")).to_have_text(["1", "1"])
            expect(tab.locator("#key-usage tbody tr").last).to_contain_text("This period was not counted.")
            since = tab.locator("#usage-gaps time")
            expect(since).to_have_attribute("datetime", f"{this_month:%Y-%m-%dT%H:%M:%SZ}")
        finally:
            sql.execute("UPDATE tidelog.usage_coverage SET gaps = '{}'")
