"""In Chromium, searches take what people paste, and pages open where the user needs them."""

import re

import pytest
from playwright.sync_api import Page, expect
from tests.monitor.chromium import confirm
from tests.monitor.conftest import Site
from tests.monitor.test_confirmations import NEVER, enqueue, job
from tests.providers.waiting import wait_until

PHONE = {"width": 375, "height": 700}


def search(tab: Page, label: str, text: str) -> None:
    field = tab.get_by_label(label, exact=True).first
    field.fill(text)
    with tab.expect_navigation():
        field.press("Enter")


def test_searches_take_what_people_paste(site: Site, tab: Page) -> None:
    options = ("--queue", "pasted", "--delay", "1d", "--payload")
    job_id = site.run("enqueue", "bill", *options, '{"order": 1017, "to": {"name": "Ann Lee"}}')
    site.run("enqueue", "bill", *options, '{"order": 10170, "note": "a = b"}')
    site.run("queues")  # waits for the tables
    tab.goto("/jobs")
    for label, text in (("Queue", "pasted "), ("Type", " bill ")):
        search(tab, label, text)
        expect(tab.locator("tbody tr")).to_have_count(2)
    for text in (
        "order = 1017",
        '"order": 1017,',
        '{"order":1017,"to":{"name":"Ann Lee"}}',
        'name="ann lee"',
    ):
        search(tab, "Arguments", text)
        assert [row.get_attribute("id") for row in tab.locator("tbody tr").all()] == [f"job-{job_id}"], text
    short_id = tab.locator("tbody a").inner_text()
    assert "…" in short_id
    search(tab, "Arguments", '"a = b"')
    expect(tab.locator("tbody tr")).to_have_count(1)
    tab.get_by_role("searchbox", name="Search").fill(short_id)
    tab.keyboard.press("Enter")
    expect(tab.locator("#job-id")).to_have_text(job_id)

    site.run("cancel", job_id)
    tab.goto("/jobs/?queue=pasted")
    tab.get_by_role("link", name="Cancelled").click()
    expect(tab.locator("tbody .state")).to_have_text(["Cancelled"])


def test_the_audit_names_a_signal_and_has_filters(site: Site, tab: Page) -> None:
    enqueue(site, "review", "greetings/audited", {})
    tab.goto("/jobs?queue=greetings")
    expect(tab.locator("[id='job-greetings/audited']")).to_contain_text("waits for a signal")
    site.run("signal-job", "greetings/audited", "legal", "--actor", "bo")
    wait_until(
        lambda: re.findall(r"signal-job \S+ (\w+)", site.run("why", "greetings/audited")) == ["finance"]
    )
    tab.goto("/jobs/greetings/audited")
    tab.get_by_role("button", name="Pause").click()
    user = tab.locator(".user").inner_text()
    tab.get_by_role("link", name="Who changed this job").click()
    actions = tab.locator("tbody td:nth-child(3)")
    expect(actions).to_have_text(["Pause job", "Signal job: legal"])
    search(tab, "Who", user)
    expect(actions).to_have_text(["Pause job"])
    tab.get_by_label("Action").select_option("signal_job")
    search(tab, "Who", "")
    expect(actions).to_have_text(["Signal job: legal"])


def test_removing_a_schedule_leads_to_the_others_of_its_queue(site: Site, tab: Page) -> None:
    with site.api("planner", "schedules") as api:
        for name in ("planned/a", "planned/b", "unplanned/b"):
            api.put(
                f"/api/v1/schedules/{name}", json={"cron": "0 0 1 1 *", "wire_name": "w"}
            ).raise_for_status()
    site.run("queues")
    tab.goto("/schedules/planned/a")
    tab.get_by_role("button", name="Remove").click()
    confirm(tab)
    expect(tab.locator("#notice")).to_have_text("The schedule was removed.")
    search(tab, "Name", "b ")
    expect(tab.locator("tbody th")).to_have_text(["planned/b"])


def step(workflow_id: str, number: int, *parents: int, fails: bool = False) -> dict[str, object]:
    return {
        "job_id": f"greetings/{workflow_id}:a-long-common-start-{number}",
        "wire_name": "greet",
        "payload": {"name": "\x1b[31mred" if fails else "x"},
        "retry": {"max_attempts": 1},
        "workflow_id": workflow_id,
        "parents": [f"greetings/{workflow_id}:a-long-common-start-{each}" for each in parents],
    }


def start(site: Site, jobs: list[dict[str, object]]) -> None:
    with site.api(str(jobs[0]["workflow_id"]), "enqueue") as api:
        api.post("/api/v1/jobs", json=jobs).raise_for_status()
    wait_until(lambda: job(site, str(jobs[-1]["job_id"]))["terminal_at"])


def test_a_long_chain_opens_at_its_failure(site: Site, tab: Page) -> None:
    start(site, [step("chain", 0), *(step("chain", n, n - 1, fails=n == 105) for n in range(1, 120))])
    tab.set_viewport_size(PHONE)  # type: ignore[arg-type]
    tab.goto("/workflows/chain")
    failed = tab.locator(".node.DeadLettered")
    frame, node = tab.locator(".graph").bounding_box(), failed.bounding_box()
    assert frame["x"] < node["x"] < node["x"] + node["width"] < frame["x"] + frame["width"]
    expect(failed.locator(".end")).to_have_text(re.compile("-105$"))
    assert tab.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_each_failure_among_many_parts_is_counted_and_listed(site: Site, tab: Page) -> None:
    start(site, [step("parts", number, fails=number in (1, 249)) for number in range(250)])
    tab.goto("/workflows/parts")
    expect(tab.locator(".node text")).to_have_text("2 dead-lettered")
    expect(tab.locator("[data-rows=jobs] tbody tr")).to_have_count(2)


def test_repair_is_offered_as_long_as_it_would_do_something(site: Site, tab: Page) -> None:
    start(site, [step("half", 0, fails=True), step("half", 1, 0), step("half", 2, 1)])
    site.run("pause", "greetings")
    try:
        site.run("requeue", "greetings/half:a-long-common-start-0")
        site.run("queues")
        tab.goto("/workflows/half")
        tab.get_by_role("button", name="Repair").click()
        confirm(tab)
        expect(tab.locator("#notice")).to_contain_text("0 jobs requeued, 2 wait for them again.")
        expect(tab.get_by_role("button", name="Repair")).to_have_attribute("aria-disabled", "true")
    finally:
        site.run("resume", "greetings")


@pytest.mark.timeout(200)
def test_what_if_compares_two_simulations_and_keeps_no_old_answer(site: Site, tab: Page) -> None:
    with site.api("simulated", "enqueue") as api:
        jobs = [{"wire_name": "w", "queue": "simulated", "concurrency_key": "k" * 250} for _ in range(3)]
        api.post("/api/v1/jobs", json=[*jobs, {**jobs[0], "due_time": NEVER}]).raise_for_status()
    site.run("queues")
    tab.set_viewport_size(PHONE)  # type: ignore[arg-type]
    tab.goto("/queues/simulated")
    tab.get_by_role("button", name="Simulate").click()
    answer = tab.locator("#what-if-answer")
    cells = answer.get_by_role("row").filter(has_text="longest").locator(".number")
    expect(cells).to_have_count(3)
    recorded, unchanged, simulated = cells.all_inner_texts()
    assert recorded != unchanged == simulated
    assert tab.evaluate("document.documentElement.scrollWidth <= innerWidth")
    expect(answer).not_to_contain_text("before this period")
    tab.route("**/what-if*", lambda route: route.abort())
    tab.get_by_role("button", name="Simulate").click()
    expect(answer).to_have_text("The monitor did not answer. Try again.")
    with site.browser() as browser:
        assert "3 jobs that had been due before" in browser.get("/queues/simulated/what-if?since=1s").text
