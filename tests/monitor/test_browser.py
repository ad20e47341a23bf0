"""The dashboard in Chromium, with the data of `tidelog demo --incident`."""

import asyncio
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import asyncpg
import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import BrowserContext, Page, Route, expect
from tests.cli.running import Installation
from tests.monitor.chromium import confirm, launched
from tests.providers.waiting import wait_until

PAGES: Final = {
    "/": None,
    "/jobs": None,
    "/jobs?state=DeadLettered&queue=mail": "/jobs/",
    "/failures": "/bulk/",
    "/upcoming": None,
    "/queues": "/queues/",
    "/job-types": "/job-types/",
    "/schedules": "/schedules/",
    "/workflows": "/workflows/",
    "/workers": "/workers/",
    "/system": None,
    "/check": None,
    "/audit": None,
    "/search?q=mail": None,
}
"""The main pages. From some, a link with this start leads to a page of another kind."""
ALIKE: Final = {"exclude": [["tbody tr:nth-child(n+4)"], ["svg a:nth-child(n+4)"]]}
"""Further rows and bars, which have the same markup as the first ones."""
VIOLATIONS: Final = """
async context => (await axe.run(context, {resultTypes: ["violations"]})).violations.flatMap(
  rule => rule.nodes.map(node => `${rule.id}: ${node.html} ${node.failureSummary}`)
)
"""

PHONE: Final = {"width": 360, "height": 740}


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The sign-in link of a running demonstration."""
    folder: Path = tmp_path_factory.mktemp("incident")
    real = f"embedded:{folder}/real"
    installation = Installation(folder).having(monitor_access=f"{folder}/monitor.toml", log=real)
    with installation.start("demo", "--incident") as process:
        postgres = process.expect("Projector started", seconds=100).rpartition("Postgres: ")[2]
        assert not (folder / "real").exists(), "the demonstration has used the installation of the settings"
        asyncio.run(add_schedules(postgres.strip().removesuffix(".")))
        port = process.expect("Dashboard: ").split()[1].rpartition(":")[2]
        yield installation.run("monitor", "link", "--port", port).stdout.strip()
        process.signal(signal.SIGTERM)
        process.end()


async def add_schedules(postgres: str) -> None:
    """Add 5,000 schedules with long names to the tables."""
    connection = await asyncpg.connect(postgres)
    try:
        known = "SELECT count(*) FROM tidelog.schedules WHERE queue = 'reports'"
        async with asyncio.timeout(60):
            while not await connection.fetchval(known):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        await connection.execute(
            "CREATE TEMPORARY TABLE copies AS SELECT s.* FROM tidelog.schedules s, generate_series(1, 5000)"
            " WHERE schedule_id = 'reports/stock';"
            "UPDATE copies SET schedule_id = 'reports/customer_' || md5(ctid::text) || '_nightly',"
            " wire_name = 'example.billing.tasks.send_reminder_of_an_unpaid_invoice_to_customer';"
            "INSERT INTO tidelog.schedules SELECT * FROM copies"
        )
    finally:
        await connection.close()


@pytest.fixture(scope="module")
def signed_in(chromium, demo: str) -> Iterator[BrowserContext]:
    """A browser that has signed in with the link."""
    with launched(chromium) as browser:
        context = browser.new_context(base_url=demo.partition("/sign-in")[0])
        page = context.new_page()
        page.goto(demo)
        page.close()
        yield context


@pytest.fixture
def page(signed_in: BrowserContext) -> Iterator[Page]:
    """A new tab. Errors in the browser, such as violations of the security policy, fail the test."""
    page = signed_in.new_page()
    problems: list[str] = []
    page.on("console", lambda message: problems.append(message.text) if message.type == "error" else None)
    page.on("pageerror", lambda error: problems.append(str(error)))
    yield page
    page.close()
    assert not problems


def expect_updates(page: Page) -> None:
    """Wait until the page has changed twice."""
    page.evaluate(
        "document.addEventListener('htmx:sse:after:message', event => {"
        " if (!event.detail.message.event) document.documentElement.dataset.updates += '!'; })"
    )
    expect(page.locator("html")).to_have_attribute("data-updates", re.compile("!!"))


@pytest.mark.timeout(400)  # on a busy machine; a quiet one needs half a minute
@pytest.mark.long
def test_every_page_is_accessible_fits_on_screens_and_reports_no_error(page: Page) -> None:
    pages = dict(PAGES)
    page.add_init_script(AXE_SCRIPT)
    while pages:
        path, start = pages.popitem()
        page.set_viewport_size({"width": 1280, "height": 800})
        page.emulate_media(color_scheme="light")
        page.goto(path)
        expect(page.locator("#live h1")).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), path
        if start is not None:
            pages[page.locator(f"main a[href^='{start}']").first.get_attribute("href") or ""] = None
        assert page.locator("#pages [aria-current]").count() == (not path.startswith("/search")), path
        assert page.evaluate(VIOLATIONS, ALIKE) == [], path
        page.set_viewport_size(PHONE)  # type: ignore[arg-type]
        page.emulate_media(color_scheme="dark")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), path
        assert page.evaluate(VIOLATIONS, ALIKE) == [], f"{path}, dark, on a phone"


def test_the_bars_of_a_simulation_are_readable_on_a_phone(page: Page) -> None:
    page.set_viewport_size(PHONE)  # type: ignore[arg-type]
    page.goto("/queues/billing")
    page.get_by_role("button", name="Simulate").click()
    bars = page.locator("#what-if-answer svg").first.bounding_box(timeout=60_000)
    assert bars is not None
    assert bars["width"] > PHONE["width"] / 2
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_a_phone_has_the_main_pages_at_the_bottom_and_the_others_one_step_away(page: Page) -> None:
    page.set_viewport_size(PHONE)  # type: ignore[arg-type]
    page.goto("/jobs")
    links = page.get_by_role("navigation", name="Pages").get_by_role("link")
    assert [name.split()[0] for name in links.all_inner_texts()] == [
        "Now",
        "Jobs",
        "Failures",
        "Queues",
        "More",
    ]
    links.last.click()
    links.filter(has_text="Workers").click()
    expect(page.get_by_role("heading", name="Workers")).to_be_in_viewport()
    expect(links).to_have_count(5)


def test_exact_times_are_one_key_or_tap_away(page: Page) -> None:
    page.set_viewport_size(PHONE)  # type: ignore[arg-type]
    page.goto("/jobs?state=DeadLettered")
    time, switch = page.locator("tbody time").first, page.get_by_role("button", name="Exact times")
    expect(time).to_have_text(re.compile("ago$"))
    switch.press("Enter")
    expect(time).to_have_text(re.compile(r"20\d\d.*:\d\d:\d\d.*UTC"))
    page.reload()
    expect(time).to_have_text(re.compile(r"20\d\d"))
    switch.click()
    expect(time).to_have_text(re.compile("ago$"))
    page.locator("tbody a").first.click()  # a job's own page has both
    expect(page.locator("dl").last).to_contain_text(
        re.compile(r"Enqueued\s*.*20\d\d.*:\d\d:\d\d.*UTC, .* ago")
    )


def test_exact_times_leave_room_for_the_reason_of_a_failure(page: Page) -> None:
    page.set_viewport_size({"width": 1280, "height": 800})
    page.goto("/failures")
    switch = page.get_by_role("button", name="Exact times")
    switch.click()
    expect(page.locator("tbody time").first).to_have_text(re.compile(r"20\d\d"))
    reason = page.locator("tbody .error").first.bounding_box()
    switch.click()  # the choice outlasts the tab
    assert reason is not None
    assert reason["width"] >= 200


def test_live_updates_begin_even_if_a_script_comes_late(page: Page) -> None:
    def delay(route: Route) -> None:
        time.sleep(0.2)  # a slow network
        route.continue_()

    page.route("**/hx-sse.min.js", delay)
    page.goto("/queues")
    expect(page.locator("#freshness")).to_have_text("Live")


def test_live_updates_leave_what_the_user_is_doing(page: Page) -> None:
    page.goto("/queues/billing")
    page.get_by_text("Numbers").click()
    page.get_by_role("textbox", name="Rate", exact=True).first.fill("77")
    expect_updates(page)
    expect(page.locator("#numbers")).to_have_attribute("open", "")
    expect(page.get_by_role("textbox", name="Rate", exact=True).first).to_have_value("77")
    expect(page.get_by_role("textbox", name="Rate", exact=True).first).to_be_focused()
    hour_ago = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - 3_600))
    page.goto(f"/jobs?tab=ended&queue=images&until={hour_ago}")  # there are no new rows
    page.locator("tbody tr").first.hover()
    expect_updates(page)
    expect(page.locator("#waiting")).to_be_hidden()


def test_rows_stay_where_they_are_while_somebody_reads_them(page: Page) -> None:
    page.goto("/jobs?tab=ended&queue=images")  # a job that is due later would stay the first one
    rows = page.locator("tbody tr")
    read_ids = "rows => rows.map(row => row.id)"
    ticked = page.locator(f"[id='{rows.nth(30).get_attribute('id')}']").get_by_role("checkbox")
    ticked.check()
    before = rows.evaluate_all(read_ids)  # until the tick, new rows may come
    position = page.evaluate("scrollY")
    new = page.locator("#waiting")
    expect(new).to_have_text(re.compile(r"^\d+ new jobs?$"), timeout=30_000)
    assert rows.evaluate_all(read_ids) == before
    assert page.evaluate("scrollY") == position > 0
    expect(ticked).to_be_checked()
    new.click()
    expect(new).to_be_hidden()
    expect(rows.first).not_to_have_attribute("id", before[0])
    assert page.evaluate("scrollY") == 0


def test_one_of_5000_schedules_is_found_by_keyboard(page: Page) -> None:
    page.goto("/schedules")
    for key in ("Tab", "Enter", "Tab"):  # skips the navigation
        page.keyboard.press(key)
    page.keyboard.type("sle \n")
    expect(page.locator("tbody tr")).to_have_count(1)
    expect(page.locator("#freshness")).to_have_text("Live")  # the first update keeps the search
    expect(page.locator("tbody tr")).to_have_count(1)
    page.locator("tbody a").first.press("Enter")
    expect(page.get_by_role("heading", name="mail/newsletter")).to_be_visible()


def test_back_returns_to_the_same_part_of_the_list(page: Page) -> None:
    page.goto(
        "/jobs?tab=due&queue=billing&wire_name=send-invoice&since=2020-01-01T00:00:00Z&until=2100-01-01T00:00:00Z"
    )
    for _ in range(2):
        page.goto(page.get_by_role("link", name="More").get_attribute("href") or "")
    address = page.url
    assert "after=" in address
    page.set_viewport_size({"width": 1280, "height": 400})  # there may be only twenty jobs
    page.locator("tbody").get_by_role("checkbox").nth(10).check()
    position = page.evaluate("scrollY")
    page.get_by_role("button", name="Cancel").click()
    confirm(page)
    expect(page.locator("#notice")).to_have_text("1 job cancelled.")
    assert page.url == address
    page.go_back()
    expect(page.locator("#notice")).to_be_empty()
    assert page.url == address
    wait_until(lambda: page.evaluate("scrollY") == position)


def test_a_double_click_does_not_press_the_button_of_the_next_page(page: Page) -> None:
    sent: list[str] = []
    page.on("request", lambda request: sent.append(request.url) if request.method == "POST" else None)
    page.goto("/queues/images")
    page.get_by_role("button", name="Pause").click()
    resume = page.get_by_role("button", name="Resume", exact=True)  # a problem may offer "Resume images"
    resume.hover()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    resume.click()
    expect(page.get_by_role("button", name="Pause")).to_be_visible()
    assert [address.rpartition("/")[2] for address in sent] == ["pause_queue", "resume_queue"]


def test_a_job_says_why_it_waits_and_can_be_cancelled_by_keyboard(page: Page) -> None:
    page.goto("/jobs?tab=due&queue=billing")
    page.locator("tbody a").last.press("Enter")
    expect(page.locator("#why")).to_contain_text("concurrency limit")
    expect(page.get_by_role("link", name="Change the limits")).to_have_attribute(
        "href", "/queues/billing#limits"
    )
    page.get_by_role("button", name="Cancel").press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("Cancel this job?")
    page.get_by_role("dialog").get_by_role("button", name="Cancel").press("Enter")
    expect(page.locator("#notice")).to_have_text("Cancelled.")
    expect(page.locator(".head .state")).to_have_text("Cancelled")
    page.get_by_role("button", name="Cancel").press("Enter")
    expect(page.locator("#notice")).to_have_text("It has ended.")


def test_what_failed_for_one_reason_is_requeued_and_nothing_else(page: Page) -> None:
    page.goto("/")
    row = page.get_by_role("row").filter(has_text="smtp.example did not respond")
    number = int(row.get_by_role("cell").first.inner_text())
    row.get_by_role("link", name="Requeue all").click()
    expect(page.get_by_role("heading")).to_have_text(f"Requeue {number} jobs?")
    page.get_by_role("button", name="Requeue").press("Enter")
    expect(page.get_by_role("status").last).to_contain_text(f"{number} jobs requeued.")
    page.get_by_role("link", name="what became of them").click()
    expect(page.locator("tbody tr").first).to_contain_text("Succeeded", timeout=30_000)
    page.goto("/failures")
    expect(page.get_by_text("smtp.example did not respond")).to_have_count(0)
    reason = page.get_by_role("row").filter(has_text="KeyError: 'vat_id'").locator("details")
    example = reason.get_attribute("hx-get") or ""
    other_tab = page.context.new_page()
    other_tab.goto(example)
    other_tab.get_by_role("button", name="Requeue").click()
    expect(other_tab.locator("#notice")).to_have_text("Requeued.")
    other_tab.close()
    expect(reason).not_to_have_attribute("hx-get", example)
    reason.locator("summary").click()
    expect(reason.locator("pre")).to_contain_text("shop.py")
    expect_updates(page)
    expect(reason.locator("pre")).to_be_visible()


def test_what_is_due_and_what_will_run_tonight_is_one_list(page: Page) -> None:
    page.goto("/upcoming")
    due = page.locator("tr[id^='due-']")
    expect(due.first).to_be_hidden()
    page.get_by_text("Due now").click()
    expect(due.first).to_contain_text(re.compile("The queue is at its limit|No worker serves the queue"))
    expect(due.first).to_be_visible()
    page.get_by_label("Queue").select_option("images")
    page.get_by_role("button", name="Show").click()
    nightly = page.get_by_role("row").filter(has_text="images/clean-up")
    expect(nightly).to_have_count(1)
    expect(nightly).to_contain_text(re.compile(r"\d:15.{0,3} UTC"))
    page.get_by_role("link", name="7 days").click()
    expect(nightly).to_have_count(7)


def test_a_late_job_links_to_the_jobs_that_held_it_up(page: Page) -> None:
    page.goto("/jobs/billing/invoice-acme")
    held = page.get_by_role("listitem").filter(has_text="held by billing/")
    expect(held.get_by_role("link").first).to_have_attribute(
        "href", re.compile("^/jobs/billing/"), timeout=30_000
    )


def test_a_broken_workflow_is_repaired(page: Page) -> None:
    page.goto("/workflows")
    page.locator("tbody a").first.click()
    page.get_by_role("button", name="Repair").click()
    page.get_by_role("dialog").get_by_role("button", name="Repair").click()
    expect(page.locator("#notice")).to_contain_text("1 job requeued, 2 wait for them again.")
