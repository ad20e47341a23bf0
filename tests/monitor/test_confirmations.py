"""In Chromium, an action is the one that the user saw, on the version that the user saw."""

import json
from typing import Any

import pytest
from playwright.sync_api import Page, Route, expect
from tests.monitor.chromium import confirm
from tests.monitor.conftest import Site
from tests.providers.waiting import wait_until

NEVER = "2100-01-01T00:00:00Z"
CHANGED = "Nothing was done, because the job has changed since you saw it. This is its state now."


def enqueue(site: Site, wire_name: str, job_id: str, payload: object = None, *options: str) -> None:
    queue, _, key = job_id.partition("/")
    site.run("enqueue", wire_name, "--queue", queue, "--key", key, "--payload", json.dumps(payload), *options)
    job(site, job_id)


def job(site: Site, job_id: str) -> dict[str, Any]:
    return json.loads(site.run("job", job_id, "--json"))


def fail(site: Site, job_id: str) -> None:
    """Enqueue a job that is dead-lettered at each run."""
    enqueue(site, "greet", job_id, {"name": "\x1b[31mred"}, "--max-attempts", "1")
    wait_until(lambda: job(site, job_id)["state"] == "DeadLettered")


def fail_again(site: Site, job_id: str) -> None:
    site.run("requeue", job_id)
    wait_until(lambda: job(site, job_id)["state"] == "DeadLettered")


def test_a_job_that_ends_under_an_open_question_is_left_alone(site: Site, tab: Page) -> None:
    site.run("pause", "naps")
    enqueue(site, "nap", "naps/asked", {"marker": "asked", "seconds": 0})
    tab.goto("/jobs/naps/asked")
    tab.get_by_role("button", name="Cancel").click()
    expect(tab.get_by_role("dialog").get_by_role("button")).to_have_text(["No, go back", "Yes, cancel"])
    site.run("resume", "naps")
    expect(tab.locator(".head .state")).to_have_text("Succeeded")
    confirm(tab)
    expect(tab.locator("#notice")).to_have_text(CHANGED)
    assert "rerun" not in site.run("jobs", "--queue", "naps", "--json")


def test_a_job_that_keeps_changing_can_be_stopped(site: Site, tab: Page) -> None:
    enqueue(site, "greet", "greetings/restless", {"name": "\x1b[31mred"}, "--max-attempts", "25")

    def hurry() -> int:
        with site.installation.start("reschedule", "greetings/restless") as process:
            process.end()  # it is refused if the job's own retry has just begun
        return job(site, "greetings/restless")["attempt"]

    wait_until(lambda: hurry() > 2)
    tab.goto("/jobs/greetings/restless")
    tab.get_by_role("button", name="Stop in any state").click()
    asked_at = job(site, "greetings/restless")["attempt"]
    wait_until(lambda: hurry() > asked_at)
    confirm(tab)
    wait_until(lambda: job(site, "greetings/restless")["state"] == "Cancelled")


def test_a_rerun_is_for_the_version_of_its_question(site: Site, tab: Page) -> None:
    fail(site, "greetings/copied")
    tab.goto("/jobs/greetings/copied")
    tab.get_by_role("button", name="Rerun").click()
    fail_again(site, "greetings/copied")
    confirm(tab)
    expect(tab.locator("#notice")).to_have_text(CHANGED)

    tab.get_by_role("button", name="Rerun").click()
    tab.keyboard.press("Enter")  # the harmless answer has the focus
    expect(tab.get_by_role("dialog")).to_have_count(0)
    tab.get_by_role("button", name="Rerun").click()
    confirm(tab)
    expect(tab.locator("#notice")).to_have_text("This is the copy of greetings/copied.")


def test_a_tick_keeps_its_version_and_enter_asks_first(site: Site, tab: Page) -> None:
    fail(site, "greetings/ticked")
    tab.goto("/jobs?queue=greetings&tab=failed")
    box = tab.get_by_role("checkbox", name="greetings/ticked")
    box.check()
    ended = tab.locator("[id='job-greetings/ticked'] time")
    first_end = ended.get_attribute("datetime") or ""
    fail_again(site, "greetings/ticked")
    expect(ended).not_to_have_attribute("datetime", first_end)
    box.press("Enter")
    expect(tab.get_by_role("dialog")).to_contain_text("1 ticked job?")
    tab.keyboard.press("Escape")
    tab.get_by_role("button", name="Requeue jobs").click()
    confirm(tab)
    expect(tab.locator("#notice")).to_have_text("0 jobs requeued. 1 had changed, so nothing happened to it.")


def test_the_forms_of_signals_follow_the_job_and_keep_what_was_typed(site: Site, tab: Page) -> None:
    enqueue(site, "review", "greetings/forms", {})
    tab.goto("/jobs/greetings/forms")
    forms = tab.locator("[id^=signal-]")
    expect(forms.locator("bdi")).to_have_text(["legal", "finance"])
    forms.last.get_by_label("Payload").fill("12")
    site.run("signal-job", "greetings/forms", "legal")
    expect(forms.locator("bdi")).to_have_text(["finance"])
    expect(forms.get_by_label("Payload")).to_have_value("12")
    forms.get_by_role("button").click()
    expect(tab.get_by_role("dialog")).to_contain_text("Send the signal finance? Only the first signal counts")
    confirm(tab)
    expect(tab.locator("#notice")).to_have_text("Done.")


def test_a_signal_that_does_not_fit_its_type_is_refused(site: Site, tab: Page) -> None:
    enqueue(site, "order", "greetings/approval", {})
    tab.goto("/jobs/greetings/approval")
    for reason in ("has snoozed", "sleeps in"):
        wait_until(lambda: reason in site.run("why", "greetings/approval"))  # noqa: B023  it is called at once
        site.run("reschedule", "greetings/approval")
    expect(tab.locator("[id^=signal-]")).to_contain_text("The handler expects the type bool.")
    for payload, answer in (("approved", "is not JSON"), ('"approved"', "does not fit"), ("true", "Done.")):
        tab.get_by_label("Payload").press_sequentially(payload)
        tab.keyboard.press("Enter")
        confirm(tab)
        expect(tab.locator("#notice")).to_contain_text(answer)
    expect(tab.locator(".head .state")).to_have_text("Succeeded")


def ask_to_cancel(site: Site, tab: Page, queue: str, count: int) -> None:
    jobs = [{"wire_name": "w", "job_id": f"{queue}/{key}", "due_time": NEVER} for key in range(count)]
    with site.api(queue, "enqueue") as api:
        api.post("/api/v1/jobs", json=jobs).raise_for_status()
    site.run("queues")  # waits for the tables
    tab.goto(f"/bulk/cancel?queue={queue}&at=1")


@pytest.mark.parametrize("count", [31, 701], ids=["one request", "several"])
def test_a_bulk_action_reports_its_total_after_a_reload(site: Site, tab: Page, count: int) -> None:
    ask_to_cancel(site, tab, f"reloaded-{count}", count)
    site.run("cancel", f"reloaded-{count}/0")
    tab.get_by_role("button", name=f"Cancel {count} jobs").click()
    said = f"{count - 1} jobs cancelled. 1 had changed in the meantime, so nothing happened to them."
    expect(tab.locator("#progress p").first).to_have_text(said)
    tab.reload()
    expect(tab.locator("#progress p").first).to_have_text(said)


def test_a_bulk_action_continues_after_a_lost_response(site: Site, tab: Page) -> None:
    def lose_response(route: Route) -> None:
        fault = next(faults, None) if "hx-request" in route.request.headers else None
        if fault is None:
            route.continue_()
            return
        route.fetch(headers={**route.request.headers, "sec-fetch-site": "same-origin"})
        fault(route)

    faults = iter([Route.abort, lambda route: route.fulfill(status=502, body="Bad Gateway")])
    ask_to_cancel(site, tab, "interrupted", 2_600)
    tab.route("**/bulk/cancel*", lose_response)
    tab.get_by_role("button", name="Cancel 2,600 jobs").click()
    for _ in range(2):
        expect(tab.get_by_text("The monitor did not answer")).to_be_visible()
        expect(tab.locator("#progress")).not_to_contain_text("had changed")
        with tab.expect_navigation():
            tab.get_by_role("button", name="Continue").click()
    expect(tab.locator("#progress p").first).to_have_text("2,600 jobs cancelled.")


def test_running_jobs_are_reported_as_asked_to_stop(site: Site, tab: Page) -> None:
    for front in ("ticked", "all"):
        enqueue(site, "nap", f"naps/{front}", {"marker": front, "seconds": 600}, "--tag", f"stop-{front}")
        tab.goto(f"/jobs?tag=stop-{front}&tab=running")
        expect(tab.locator("tbody tr")).to_have_count(1)
        if front == "ticked":
            tab.get_by_role("checkbox").last.check()
            tab.get_by_role("button", name="Cancel jobs").click()
            confirm(tab)
        else:
            tab.get_by_role("link", name="Cancel …").click()
            tab.get_by_role("button", name="Cancel 1 job").click()
        expect(tab.locator("body")).to_contain_text("0 jobs cancelled, and 1 asked to stop.")
