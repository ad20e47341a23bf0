"""A job with steps in a real installation, as the dashboard, the API and the command line show it."""

from tests.monitor.conftest import Site
from tests.monitor.test_pages import submit
from tests.providers.waiting import wait_until

JOB = "greetings/order"
API = f"/api/v1/jobs/{JOB}"


def test_an_order_waits_fails_and_runs_again_from_a_step(site: Site) -> None:
    tidelog = site.installation

    def until(code: str, attempt: int) -> None:
        wait_until(lambda: tidelog.job(JOB)["attempt"] == attempt)
        wait_until(lambda: tidelog.json("why", JOB)["reasons"][0]["code"] == code)

    def recorded() -> list[tuple[str, object]]:
        return [(step["name"], step["value"]) for step in tidelog.json("steps", JOB)["steps"]]

    tidelog.enqueue("order", JOB, {})
    for attempt, code in enumerate(["snoozed", "sleeping"], 1):
        until(code, attempt)
        assert tidelog.run("reschedule", JOB).exit_code == 0
    until("awaiting_signal", 3)
    assert f"`tidelog signal-job {JOB} '<ok>' --payload JSON`" in tidelog.run("why", JOB).stdout

    with site.browser() as browser, site.api("steps", "view enqueue") as api:
        page = browser.get(f"/jobs/{JOB}")
        assert page.text.count("Began a wait") == 3
        assert ("card-1" in page.text, 'id="step-charge"' in page.text) == (True, True)
        assert "card-1" not in api.get(f"/jobs/{JOB}").text
        hidden = api.get(f"{API}/steps").json()["steps"][0]
        assert (hidden["name"], hidden["value"], hidden["hidden"]) == ("charge", None, {"value": 8})

        assert "Done." in submit(browser, page, "signal_job", name="<ok>", payload="false").text
        until("ended", 4)
        timeline = api.get(f"{API}/timeline").json()
        assert timeline == tidelog.json("why", JOB)["timeline"]
        phrases = {part["phrase"] for part in timeline["after"]}
        assert phrases >= {"running 4 attempts", "in 1 snooze", "waiting for the signal '<ok>'"}
        bar = browser.get(f"/jobs/{JOB}/why-late").text
        assert ("&lt;ok&gt;" in bar, '<rect class="sleeping"' in bar) == (True, True)
        late = api.post("/api/v1/jobs/greetings/none/signal", json={"name": "other"})
        assert (late.status_code, late.json()["result"]) == (409, "NotWaiting")
        assert api.post(f"{API}/signal", json={"name": "other"}).status_code == 200
        wait_until(lambda: recorded()[-1] == ("other", None))
        assert tidelog.job(JOB)["state"] == "DeadLettered"
        submit(browser, browser.get(f"/jobs/{JOB}"), "requeue", 'value="nap"')
        until("snoozed", 1)
        assert tidelog.run("reschedule", JOB).exit_code == 0
        until("sleeping", 2)
        assert recorded()[0] == ("charge", "card-1")

        assert api.post(f"{API}/signal", json={"name": "large", "payload": "x" * 65_536}).status_code == 413
        assert api.post(f"{API}/signal", json={"name": "<ok>", "payload": False}).status_code == 200
    again = tidelog.run("signal-job", JOB, "<ok>", "--payload", "true")
    assert (again.exit_code, again.stdout) == (1, "Duplicate\n")
    assert tidelog.run("reschedule", JOB).exit_code == 0
    until("ended", 3)
    assert tidelog.run("requeue", JOB, "--from-step", "unknown").stdout == "NotRequeueable\n"
    assert tidelog.run("requeue", "--queue", "greetings", "--fresh").exit_code == 2
    assert tidelog.run("cancel", JOB, "--fresh").exit_code == 2
    assert tidelog.run("requeue", JOB, "--fresh", "--retry-failed").exit_code == 2
    assert tidelog.run("requeue", JOB, "--fresh").exit_code == 0
    until("snoozed", 1)
    assert recorded() == [("charge", "card-1")]
    assert tidelog.run("steps", "greetings/none").exit_code == 1


def test_each_wait_side_by_side_is_shown_and_the_advice_after_a_timeout_works(site: Site) -> None:
    tidelog, job = site.installation, "greetings/review"

    def awaited() -> list[str]:
        reasons = tidelog.json("why", job)["reasons"]
        return [each["details"]["name"] for each in reasons if each["code"] == "awaiting_signal"]

    tidelog.enqueue("review", job, {})
    wait_until(lambda: awaited() == ["legal", "finance"])
    with site.browser() as browser:
        page = browser.get(f"/jobs/{job}")
        assert page.text.count("Send the signal <bdi>") == 2
        assert "Done." in submit(browser, page, "signal_job", 'value="finance"').text
    wait_until(lambda: awaited() == ["legal"])
    assert tidelog.run("signal-job", job, "legal").exit_code == 0
    wait_until(lambda: tidelog.job(job)["state"] == "DeadLettered")
    assert f"`tidelog requeue {job} --from-step board`" in tidelog.run("why", job).stdout
    assert tidelog.run("requeue", job, "--from-step", "board").exit_code == 0
    wait_until(lambda: awaited() == ["board"])
    assert tidelog.run("signal-job", job, "board").exit_code == 0
    wait_until(lambda: tidelog.job(job)["state"] == "Succeeded")


def test_jobs_from_the_api_and_the_command_line_get_the_policy_of_their_handler(site: Site) -> None:
    tidelog = site.installation
    with site.api("policies", "enqueue") as api:
        for key, retry in (("http", {}), ("named", {"retry": {"max_attempts": 10}})):
            job = {"job_id": f"greetings/{key}", "wire_name": "review", **retry}
            assert api.post("/api/v1/jobs", json=job).is_success
    tidelog.enqueue("review", "greetings/typed", {})
    for key, max_attempts in (("http", 1), ("typed", 1), ("named", 10)):
        wait_until(lambda key=key: tidelog.job(f"greetings/{key}")["wait"] is not None)
        assert tidelog.job(f"greetings/{key}")["retry"]["max_attempts"] == max_attempts
        assert tidelog.run("cancel", f"greetings/{key}").exit_code == 0
