"""The page of a durable job in Chromium, with real workers."""

import asyncio
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import asyncpg
import httpx
import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import expect, sync_playwright
from tests.cli.running import SECONDS, Installation
from tests.monitor.chromium import confirm
from tests.monitor.conftest import Site
from tests.monitor.test_browser import PHONE, VIOLATIONS
from tests.providers.waiting import wait_until

from tidelog_projections.projection import Projection

MARKUP = "<img src=x onerror=alert(1)>"


def printed(site, *arguments):
    """Run a command in a process, because Playwright occupies this thread with an event loop."""
    with site.installation.start(*arguments) as process:
        assert process.end() == 0
        return process.output().strip()


@pytest.fixture(scope="module")
def shop(own_postgres):
    with own_postgres() as folder:
        tidelog = Installation.at(folder).having(monitor_access=f"{folder}/monitor.toml")
        shutil.copy(Path(__file__).with_name("durable_shop.py"), folder / "shop.py")
        (folder / "down-hotel").touch()
        with tidelog.start(
            "up", "shop:app", "--lease-seconds", "15", "--concurrency", "30", "--grace-seconds", "0"
        ) as process:
            site = Site(tidelog, process.expect("Dashboard: ").split()[1].partition("/sign-in")[0])
            tidelog.enqueue("slow", "orders/slow", {"name": MARKUP})
            tidelog.enqueue("book-trip", "trips/1", {})
            tidelog.enqueue("fulfil", "orders/4", {"order": 4})
            tidelog.enqueue("pack-all", "orders/wide", {"count": 60})
            tidelog.enqueue("count", "orders/long", {"count": 999})
            yield site


@pytest.fixture(scope="module")
def context(chromium, shop):
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=chromium, args=["--disable-gpu", "--disable-background-networking"]
        )
        context = browser.new_context(base_url=shop.address)
        context.add_init_script(AXE_SCRIPT)
        context.new_page().goto(printed(shop, "monitor", "link", "--port", shop.address.rpartition(":")[2]))
        expect.set_options(timeout=SECONDS * 1_000)
        yield context
        expect.set_options(timeout=None)
        browser.close()


@pytest.fixture
def page(context):
    page, problems = context.new_page(), []
    page.on("console", lambda message: problems.append(message.text) if message.type == "error" else None)
    page.on("pageerror", lambda error: problems.append(str(error)))
    yield page
    page.close()
    assert not problems


def expect_rows(page, *rows):
    """Each row begins with these words."""
    patterns = [re.compile(r"^\s*" + r"\s*".join(map(re.escape, row.split()))) for row in rows]
    expect(page.locator("#steps > li + li")).to_have_text(patterns)


def row_of(page, name):
    return page.locator("#steps > li", has=page.locator("bdi", has_text=re.compile(f"^{re.escape(name)}$")))


def expect_usable(page):
    """It is accessible and fits, on a desktop and on a dark phone."""
    for size, scheme in (({"width": 1280, "height": 800}, "light"), (PHONE, "dark")):
        page.set_viewport_size(size)
        page.emulate_media(color_scheme=scheme)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        assert page.evaluate(VIOLATIONS, {"include": [["main"]]}) == []


def test_a_saga_in_an_outage_is_seen_from_the_front_page_until_it_recovers(shop, page):
    page.goto("/")
    group = page.locator("tr", has_text="ConnectionError: the hotel is offline in the step book-hotel")
    expect(group).to_be_visible()
    expect(page.locator(".figures")).to_contain_text(re.compile(r"Retrying\s*[12]"))
    expect(page.get_by_text("All is well")).to_have_count(0)
    page.goto("/failures?state=retrying")
    group.get_by_role("link", name="See jobs").click()
    expect(page.locator(".chip")).to_contain_text("ConnectionError: the hotel is offline")
    page.get_by_role("link", name="trips/1").click()

    expect(page.locator("#standing")).to_contain_text("Retries book-hotel.")
    expect_rows(page, "reserve-flight done", "charge-card done", "book-hotel retrying 3 tries")
    expect(page.locator("#why")).to_contain_text("The step 'book-hotel' failed at try 3: ConnectionError")
    bars = [each.bounding_box() for each in page.locator("#steps rect:first-child").all()]
    assert bars[0]["x"] < bars[1]["x"] < bars[2]["x"]
    hotel = row_of(page, "book-hotel")
    hotel.locator("summary").click()
    expect(hotel.locator("dd.error")).to_have_text([re.compile("the hotel is offline")] * 3)
    expect_usable(page)
    for label in ("Cancel", "Stop in any state"):
        form = page.locator("form", has=page.get_by_role("button", name=label, exact=True))
        expect(form).to_have_attribute("data-confirm", re.compile("is not undone: .*charge-card"))
    assert re.search(r"book-hotel +step +retrying +3 .*offline", printed(shop, "steps", "trips/1"))

    (shop.installation.folder / "down-hotel").unlink()
    page.get_by_role("button", name="Run now").click()
    expect_rows(page, "reserve-flight done", "charge-card done", "book-hotel done 4 tries")
    page.goto("/failures?state=retrying")
    expect(group).to_have_count(0)


def test_an_approval_shows_its_race_and_needs_a_payload(page):
    page.goto("/jobs/orders/4")
    expect(page.locator("#standing")).to_contain_text("Waits for approval.")
    race = [
        "carrier race, won by road done",
        "quote-road call done",
        "quote-rail call lost",
        "too-late sleep lost",
    ]
    expect_rows(page, "reserve done", *race, "ask done", "approval signal waiting")
    expect(page.locator("#steps [aria-current]")).to_contain_text("Times out in 2 d 23 h")
    assert not re.search("#|caller-ended|failed", page.locator("#steps").text_content())
    expect_usable(page)

    row_of(page, "reserve").locator("summary").click()
    page.get_by_role("button", name="Send the signal").click()
    assert page.get_by_label("Payload").evaluate("input => input.validity.valueMissing")
    page.get_by_label("Payload").fill("true")
    page.get_by_role("button", name="Send the signal").click()
    confirm(page)
    expect_rows(page, "reserve done", *race, "ask done", "approval signal done", "ship done")
    row_of(page, "quote-road").get_by_role("link", name="Child").click()
    expect(page.locator("h1")).to_contain_text("quote")


def test_wide_and_long_jobs_fold_what_is_done_and_keep_what_is_not(page):
    page.goto("/jobs/orders/wide")
    expect(page.locator("#standing")).to_contain_text("Waits for pack-52, pack-53, pack-54 and 5 more.")
    expect(page.locator("h2.tally")).to_have_text(re.compile(r"Steps\s+52 done\s+8 waiting\s+1 failed"))
    expect(row_of(page, "pack-20")).to_contain_text("no box is strong enough")
    expect(page.locator("#steps > li + li")).to_have_count(5 + 1 + 1 + 1 + 8)
    expect_usable(page)

    page.goto("/jobs/orders/long")
    first, last = ([f"row-{number} done" for number in range(at, at + 5)] for at in (0, 994))
    expect_rows(page, *first, "989 more 989 done", *last)
    assert len(page.request.get("/jobs/orders/long").body()) < 40_000
    page.get_by_role("link", name="989 more").click()
    expect(page.locator("#steps details")).to_have_count(999)


def test_a_running_step_is_marked_and_nobody_sees_more_than_their_scopes_allow(shop, page):
    page.goto("/jobs/orders/slow")
    expect(page.locator("#standing")).to_contain_text(f"Runs {MARKUP}.")
    assert f"It is in the step '{MARKUP}'." in printed(shop, "why", "orders/slow")
    row_of(page, MARKUP).locator("summary").click()
    (shop.installation.folder / "released").touch()
    expect(row_of(page, MARKUP).locator("pre")).to_be_visible()  # the row stays open through updates
    expect(row_of(page, MARKUP)).to_contain_text("<b>secret value</b>")
    expect(row_of(page, "login")).to_contain_text("PermissionError: <i>refused</i> for password=***")
    expect(row_of(page, "caught")).to_contain_text("a private word")
    expect(page.locator("#live :is(img, i)")).to_have_count(0)

    paths = (
        "/jobs/orders/slow",
        "/jobs/orders/slow/why",
        "/jobs/orders/wide",
        "/api/v1/jobs/orders/slow/why",
    )
    token = printed(shop, "monitor", "token", "viewer", "--scopes", "view:orders")
    with httpx.Client(
        base_url=shop.address, headers={"Authorization": f"Bearer {token}"}, timeout=SECONDS
    ) as viewer:
        seen = "".join(viewer.get(path).raise_for_status().text for path in paths)
        seen += viewer.get("/api/v1/jobs/orders/slow/steps").raise_for_status().text
    assert "PermissionError" in seen
    assert not re.search("secret value|private word|hunter2|carriers/|strong enough|box with", seen)


def test_a_value_that_looks_like_the_record_of_a_race_stays_hidden(shop):
    async def as_by_release_0_5():
        async with await Projection.connect(shop.installation.variables["TIDELOG_POSTGRES"]) as projection:
            connection = await asyncpg.connect(projection.address)
            await connection.execute("DELETE FROM tidelog.step_notes WHERE job_id = 'orders/raffle'")
            await connection.close()

    printed(shop, "enqueue", "raffle", "--queue", "orders", "--key", "raffle")
    wait_until(lambda: "Succeeded" in printed(shop, "why", "orders/raffle"))
    with ThreadPoolExecutor() as thread:
        thread.submit(asyncio.run, as_by_release_0_5()).result()
    token = printed(shop, "monitor", "token", "guest", "--scopes", "view")
    seen = httpx.get(
        f"{shop.address}/jobs/orders/raffle", headers={"Authorization": f"Bearer {token}"}, timeout=SECONDS
    ).text
    assert ('id="step-draw"' in seen, "example.org" in seen) == (True, False)
