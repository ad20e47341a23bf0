"""The pages of a running monitor."""

import re
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from html import unescape

import httpx
import pytest
from tests.monitor.conftest import Site
from tests.providers.waiting import wait_until

from tidelog import App, Duplicate, Retry, Settings
from tidelog_events.commands import Claim


@pytest.fixture(scope="module")
def browser(site: Site) -> Iterator[httpx.Client]:
    with site.browser() as browser:
        yield browser


def form_of(page: httpx.Response, action: str, *contained: str) -> dict[str, str]:
    """The fields of the form with this action that has these texts."""
    for form in re.findall(rf'<form[^>]+/actions/{action}".*?</form>', page.text, re.DOTALL):
        if all(text in form for text in contained):
            return dict(re.findall(r'name="(\w+)" value="([^"]*)"', form))
    raise AssertionError(f"no form for {action}: {page.text}")


def submit(
    browser: httpx.Client, page: httpx.Response, action: str, *contained: str, **changes: str
) -> httpx.Response:
    """Submit that form, as a browser does."""
    form = form_of(page, action, *contained) | changes
    return browser.post(f"/actions/{action}", data=form, headers={"Referer": str(page.url)})


def test_after_an_action_the_page_shows_the_new_state_and_who_did_it(
    site: Site, browser: httpx.Client
) -> None:
    site.installation.enqueue("greet", "forms/k", {"name": "x"})
    paused = submit(browser, browser.get("/queues"), "pause_queue", "forms")
    assert "Done." in paused.text
    assert re.search(r"</strong> by \w+ \(web\)", paused.text)
    assert "Done." not in browser.get("/queues").text  # notices are shown once
    resumed = submit(browser, paused, "resume_queue", "forms")
    assert form_of(resumed, "pause_queue", "forms")


def test_the_repair_of_a_workflow_names_the_jobs_that_it_leaves(site: Site, browser: httpx.Client) -> None:
    with site.api("left", "enqueue") as api:
        for key in "abc":
            job = {"job_id": f"forms/left:{key}", "wire_name": "greet", "workflow_id": "left"}
            assert api.post("/api/v1/jobs", json=job).status_code == 201
    assert site.installation.run("workflow", "left", "--cancel", "--actor", "<ann>").exit_code == 0
    page = browser.get("/workflows/left")
    [csrf] = set(re.findall(r'name="csrf" value="([^"]*)"', page.text))
    address, referer = "/workflow-actions/repair?workflow_id=left", {"Referer": str(page.url)}
    repaired = browser.post(address, data={"csrf": csrf}, headers=referer)
    assert "forms/left:a was cancelled with the cause &#39;&lt;ann&gt;&#39;" in repaired.text
    assert "The repair has left 1 more." in repaired.text


def test_a_form_that_is_sent_again_says_that_the_job_has_ended(site: Site, browser: httpx.Client) -> None:
    site.installation.enqueue("greet", "forms/twice", {"name": "x"}, "--delay", "3600")
    page = browser.get("/jobs/forms/twice")
    assert "Cancelled." in submit(browser, page, "cancel", if_version="").text
    again = submit(browser, page, "cancel", if_version="")
    assert (again.status_code, "it has ended already" in again.text) == (200, True)
    assert re.fullmatch(r"\w+ \(web\)", site.installation.job("forms/twice")["terminal_cause"])
    assert "has changed since" in submit(browser, page, "cancel").text


def test_a_form_of_an_old_page_leads_back_and_says_that_nothing_has_changed(
    site: Site, browser: httpx.Client
) -> None:
    site.installation.enqueue("greet", "forms/old", {"name": "x"}, "--delay", "3600")
    page = browser.get("/jobs/forms/old")
    again = submit(browser, page, "cancel", csrf="of another session")
    assert (again.url.path, "Nothing has changed: the page was too old" in again.text) == (
        page.url.path,
        True,
    )
    wrong = submit(browser, page, "cancel", **{"wrong" * 1_000: ""})
    assert "Invalid command: wrongwrong" in wrong.text
    assert len(wrong.history[0].headers["set-cookie"]) < 4_096  # browsers drop longer ones
    with httpx.Client(base_url=site.address, headers=browser.headers, follow_redirects=True) as stranger:
        refused = submit(stranger, page, "cancel")
        update = stranger.get("/queues?_live=1").text
        assert update.startswith("retry: 10000\nevent: unavailable\ndata: Sign in"), update
        part = stranger.get("/jobs/forms/old/why", headers={"HX-Request-Type": "partial"}).text
        assert part == "<p>Sign in with the scope <code>view</code>.</p>"
        sent = {"Referer": str(page.url), "HX-Request": "true"}
        assert stranger.post("/bulk/cancel", headers=sent).headers["HX-Redirect"] == page.url.path
    assert (refused.url.path, "Sign in with the scope <code>cancel" in refused.text) == ("/sign-in", True)
    assert site.installation.job("forms/old")["state"] == "Scheduled"


def test_the_page_of_a_job_links_to_its_trace(site: Site, browser: httpx.Client) -> None:
    trace = "4bf92f3577b34da6a3ce929d0e0e4736"
    job = {"wire_name": "greet", "payload": {"name": "x"}, "job_id": "forms/traced"}
    with site.api("tracer", "enqueue") as api:
        sent = api.post("/api/v1/jobs", json={**job, "trace_context": f"00-{trace}-00f067aa0ba902b7-01"})
    assert sent.is_success, sent.text
    assert site.installation.job("forms/traced")["trace_context"]
    page = browser.get("/jobs/forms/traced")
    assert f'<a href="https://traces.example/{trace}">{trace}</a>' in page.text


def test_the_form_for_dead_letters_names_an_unknown_observer(browser):
    page = browser.get("/queues/waiting")
    form = {"csrf": csrf_of(page), "observer": "none"}
    assert (
        "There is no observer"
        in browser.post("/system/redrive", data=form, headers={"Referer": str(page.url)}).text
    )


def test_metrics_need_their_scope(site: Site) -> None:
    with site.api("prometheus", "metrics") as prometheus, site.api("ann", "view") as ann:
        metrics = prometheus.get("/metrics").text
        assert "tidelog_engine_partitions 3.0" in metrics
        assert 'role="up"' in metrics
        assert ann.get("/metrics").status_code == 403


def test_all_jobs_of_a_list_are_cancelled_in_steps_that_can_be_stopped(
    site: Site, browser: httpx.Client
) -> None:
    later = {"wire_name": "greet", "due_time": "2100-01-01T00:00:00Z"}
    with site.api("many", "enqueue") as api:
        for queue, number in (("others", 1), ("many", 2_000)):
            jobs = [{**later, "job_id": f"{queue}/{key}"} for key in range(number)]
            done = api.post("/api/v1/jobs", json=jobs)
            assert done.is_success, done.text
    wait_until(lambda: "2,000" in browser.get("/jobs?queue=many").text)
    listed = browser.get("/jobs?queue=many&tab=later")
    [address] = re.findall(r'href="(/bulk/cancel[^"]+)"', listed.text)
    page = browser.get(unescape(address))
    assert "Cancel 2,000 jobs?" in page.text
    for stop, said in (
        ({}, "500 of 2,000 jobs cancelled …"),
        ({"stop": "on"}, "500 of 2,000 jobs cancelled."),
        ({"stop": "on", "continue": ""}, "1,000 of 2,000 jobs cancelled …"),
        ({}, "1,500 of 2,000 jobs cancelled …"),
        ({}, "2,000 jobs cancelled."),
    ):
        fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', page.text))
        page = browser.post(page.url, data={**fields, **stop})
        assert said in page.text
    assert "<button" not in page.text.partition("<main")[2]  # it would begin again
    assert site.installation.job("many/0")["state"] == "Cancelled"
    assert site.installation.job("others/0")["state"] == "Scheduled"
    assert "affect all jobs" in browser.get("/bulk/cancel?at=1").text


def test_only_the_jobs_of_the_question_are_cancelled(site, browser):
    def enqueue(api, keys):
        jobs = [{"wire_name": "w", "job_id": f"asked/{key}"} for key in keys]
        return {"Tidelog-Position": api.post("/api/v1/jobs", json=jobs).headers["tidelog-position"]}

    with site.api("asked", "all") as api:
        api.get("/api/v1/me", headers=enqueue(api, range(10)))
        question = browser.get("/bulk/cancel?queue=asked&at=1")
        assert "Cancel 10 jobs?" in question.text
        for key in range(3):
            api.post(f"/api/v1/jobs/asked/{key}/cancel")
        api.get("/api/v1/me", headers=enqueue(api, range(10, 15)))
        fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', question.text))
        assert "form is damaged" in browser.post(question.url, data={**fields, "snapshot": ""}).text
        result = " ".join(browser.post(question.url, data=fields).text.split())
        assert "7 jobs cancelled. 3 had changed in the meantime" in result
        assert "5 jobs in the list arrived or changed after the question, and were not touched" in result

        tried = api.post("/api/v1/bulk/cancel?queue=asked&dry_run=true").json()
        enqueue(api, [15])
        done = api.post(
            "/api/v1/bulk/cancel", params={"queue": "asked", "snapshot": tried["snapshot"]}
        ).json()
        assert (tried["matched"], done["done"], done["newer"]) == (5, 5, 1)
    assert site.installation.job("asked/15")["state"] == "Scheduled"


def test_ticked_jobs_are_left_alone_if_they_have_changed(site: Site, browser: httpx.Client) -> None:
    for key in ("a", "b"):
        site.installation.enqueue("greet", f"ticked/{key}", {"name": "x"}, "--delay", "3600")
    listed = browser.get("/jobs?queue=ticked")
    ticked = re.findall(r'name="job" form="ticked" value="([^"]+)"', listed.text)
    assert site.installation.run("cancel", "ticked/a", "--actor", "ann").exit_code == 0
    form = {"csrf": csrf_of(listed), "job": ticked}
    result = browser.post("/ticked/cancel", data=form, headers={"Referer": str(listed.url)}).text
    assert "1 job cancelled. 1 had changed, so nothing happened to it." in result
    assert site.installation.job("ticked/a")["terminal_cause"] == "ann"


@pytest.mark.parametrize("front", ["ticked", "page", "api"])
def test_a_cancel_releases_none_of_its_jobs(site: Site, browser: httpx.Client, front: str) -> None:
    queue, enqueue = f"unreleased-{front}", site.installation.enqueue
    enqueue("later", f"{queue}/head", None, "--order-key", "k", "--delay", "3600")
    enqueue("later", f"{queue}/next", None, "--order-key", "k", "--delay", "60")
    enqueue("later", f"{queue}/child", None, "--parent", f"{queue}/next", "--mode", "OnAnyTerminal")
    site.installation.job(f"{queue}/child")
    listed = browser.get(f"/jobs?queue={queue}" if front == "ticked" else f"/bulk/cancel?queue={queue}&at=1")
    if front == "ticked":
        ticked = re.findall(r'name="job" form="ticked" value="([^"]+)"', listed.text)
        browser.post("/ticked/cancel", data={"csrf": csrf_of(listed), "job": ticked})
    elif front == "page":
        fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', listed.text))
        browser.post(listed.url, data=fields)
    else:
        with site.api(queue, "cancel") as api:
            query = {"queue": queue, "limit": 1}
            while after := api.post("/api/v1/bulk/cancel", params=query).json()["after"]:
                query["after"] = after
    for key in ("head", "next", "child"):
        assert site.installation.events(f"{queue}/{key}") == ["enqueued", "cancelled"]


def test_a_ticked_job_that_has_changed_is_not_started_by_the_other_cancels(site: Site, browser: httpx.Client):
    enqueue = site.installation.enqueue
    enqueue("later", "awaited/other", None, "--delay", "3600")
    enqueue("later", "awaited/first", None, "--delay", "3600")
    enqueue("later", "awaited/second", None, "--parent", "awaited/first")
    enqueue("later", "awaited/third", None, "--parent", "awaited/second", "--mode", "OnAnyTerminal")
    site.installation.job("awaited/third")
    listed = browser.get("/jobs?queue=awaited")
    ticked = re.findall(r'name="job" form="ticked" value="([^"]+)"', listed.text)
    ticked = ["999 awaited/third" if each.endswith("third") else each for each in ticked]
    answer = browser.post(
        "/ticked/cancel", data={"csrf": csrf_of(listed), "job": ticked}, follow_redirects=True
    )
    for key in ("first", "second", "third"):
        assert site.installation.events(f"awaited/{key}") == ["enqueued"]
    assert "1 job cancelled. 1 had changed" in answer.text
    assert "The cancel left out 2 jobs that a changed job waits for." in answer.text


def csrf_of(page: httpx.Response) -> str:
    found = re.search(r'name="csrf" value="([^"]+)"', page.text)
    assert found is not None
    return found[1]


def test_open_pages_get_changes_at_once(site: Site, browser: httpx.Client) -> None:
    with browser.stream("GET", "/queues?_live=1", timeout=20) as stream:
        lines = stream.iter_lines()
        assert stream.headers["content-type"].startswith("text/event-stream")
        assert stream.headers["x-accel-buffering"] == "no"
        assert "queue-streamed" not in next_message(lines)
        site.installation.enqueue("greet", "streamed/k", {"name": "x"})
        while "queue-streamed" not in (message := next_message(lines)):  # others may change too
            pass
        assert "<html" not in message
        # The form in the update belongs to this session.
        assert form_of(browser.get("/queues"), "pause_queue", "streamed")["csrf"] in message


def test_the_front_page_names_problems_and_what_to_do(browser: httpx.Client) -> None:
    with browser.stream("GET", "/?_live=1", timeout=30) as stream:
        lines = stream.iter_lines()
        while not re.search(r"wait in paused queues: .*waiting \(1\)", message := next_message(lines)):
            pass
    assert re.search(r"<strong>\d+ due jobs? in \d+ paused queues?</strong>", message)
    assert re.search("Resume waiting|Choose one to resume", message)
    assert re.search(r'<data id="problems" value="\d+"', message)
    queue = browser.get("/queues/waiting")
    assert "<title>(" in queue.text
    assert form_of(browser.get("/jobs/waiting/late/why"), "resume_queue")["queue"] == "waiting"
    for seen, value in (("none", "5"), ("5", "3")):
        form = {"csrf": form_of(queue, "resume_queue")["csrf"], "seen": seen, "value": value}
        headers = {"Referer": str(queue.url)}
        limited = browser.post("/queues/waiting/limits/limit", data=form, headers=headers).text
    assert "0 of 3" in limited
    assert "Limit changed from 5 to 3 by" in limited


def next_message(lines: Iterator[str]) -> str:
    """The next event that changes the page."""
    found = []
    for line in lines:
        if line.startswith("data: "):
            found.append(line.removeprefix("data: "))
        elif not line and found:
            return "\n".join(found)
    raise AssertionError("the stream ended")


def test_the_monitor_does_not_start_where_everybody_could_see_all_jobs(site: Site) -> None:
    other = site.installation.having(monitor_access=f"{site.installation.folder}/other.toml")
    refused = other.run("monitor", "--host", "0.0.0.0", "--port", "0")  # noqa: S104  it does not listen
    assert refused.exit_code == 2
    for way in ("tidelog monitor token", "TIDELOG_MONITOR_USER_HEADER", "127.0.0.1"):
        assert way in refused.stderr
    taken = site.installation.run("monitor", "--port", site.address.rpartition(":")[2])
    assert taken.exit_code == 2
    assert "Address already in use" in taken.stderr


def test_jobs_are_rerun_once_from_the_api_their_page_and_a_list(site: Site, browser: httpx.Client) -> None:
    greet = {"wire_name": "greet", "tags": ["again"]}
    jobs = [{**greet, "job_id": f"greetings/again-{key}", "payload": {"name": key}} for key in "abcd"]
    with site.api("rerunner", "rerun:greetings") as api, site.api("others", "requeue enqueue") as others:
        assert others.post("/api/v1/jobs", json=jobs).is_success
        wait_until(lambda: len(browser.get("/api/v1/jobs?tag=again&state=Succeeded").json()["jobs"]) == 4)
        address = "/api/v1/jobs/greetings/again-a/rerun"
        first, second, missing = (api.post(each) for each in (address, address, address.replace("-a", "")))
        statuses = [each.status_code for each in (others.post(address), first, second, missing)]
        assert statuses == [403, 201, 409, 404]
        assert site.installation.ended(first.json()["job_id"])["output"] == "hello a"

        page = browser.get("/jobs/greetings/again-b")
        [address] = re.findall(r'action="([^"]+/rerun)"', page.text)
        form = {"data": {"csrf": csrf_of(page)}, "headers": {"Referer": str(page.url)}}
        copy = browser.post(address, **form)
        assert "This is the copy of greetings/again-b." in copy.text
        assert "has a copy already" in browser.post(address, **form).text
        site.installation.ended(copy.url.path.removeprefix("/jobs/"))

        form["data"]["job"] = [
            f"{site.installation.job(each)['version']} {each}"
            for each in ("greetings/again-b", "greetings/again-c")
        ]
        assert "1 job rerun. 1 had a copy already." in browser.post("/ticked/rerun", **form).text
        done = api.post("/api/v1/bulk/rerun?queue=greetings&tag=again").json()
        assert done["done"] == 1
        assert api.post("/api/v1/bulk/rerun?queue=greetings&tag=again&generation=2").json()["done"] == 4

    [address] = re.findall(r'href="(/bulk/rerun[^"]+)"', browser.get("/jobs?tag=again").text)
    question = browser.get(unescape(address))
    fields = dict(re.findall(r'name="(\w+)" value="([^"]*)"', question.text))
    assert re.search(r"\b4 jobs rerun\.", browser.post(question.url, data=fields | {"generation": "3"}).text)


@pytest.mark.parametrize("front", ["api", "page", "ticked"])
def test_copies_keep_the_order_of_their_key(site: Site, browser: httpx.Client, front: str) -> None:
    """The jobs are cancelled in two groups, each as large as a request. The page sends 500 in one."""
    count, queue = 510 if front == "page" else 20, f"line-{front}"
    cut = count - 10
    jobs = [
        {"wire_name": "greet", "job_id": f"{queue}/{number:03}", "order_key": "k", "payload": {}}
        for number in range(count)
    ]

    def listed(*states: str) -> list[dict]:
        found, after = [], {}
        while True:
            page = browser.get(
                "/api/v1/jobs", params={"queue": queue, "state": states, "limit": 500, **after}
            ).json()
            found += page["jobs"]
            if not page["after"]:
                return found
            after = {"after": page["after"]}

    with site.api(queue, "enqueue cancel rerun") as api:
        for part in (jobs[:cut], jobs[cut:]):
            assert api.post("/api/v1/jobs", json=part).is_success
            wait_until(lambda part=part: len(listed("Scheduled", "AwaitingParent")) == len(part))
            assert api.post(f"/api/v1/bulk/cancel?queue={queue}").is_success
        wait_until(lambda: len(listed("Cancelled")) == count)
        query = {"queue": queue, "state": "Cancelled", "oldest_first": True, "limit": 10}
        while front == "api" and (after := api.post("/api/v1/bulk/rerun", params=query).json()["after"]):
            query |= {"after": after, "limit": 500}
    page = browser.get(f"/jobs?queue={queue}&state=Cancelled")
    if front == "ticked":
        form = {
            "csrf": csrf_of(page),
            "job": re.findall(r'name="job" form="ticked" value="([^"]+)"', page.text),
        }
        browser.post("/ticked/rerun", data=form, headers={"Referer": str(page.url)})
    elif front == "page":
        page = browser.get(unescape(re.findall(r'href="(/bulk/rerun[^"]+)"', page.text)[0]))
        url = page.url
        for _ in range(2):
            page = browser.post(url, data=dict(re.findall(r'name="(\w+)" value="([^"]*)"', page.text)))
    wait_until(lambda: len(listed("Scheduled", "AwaitingParent")) == count)
    copies = sorted(listed("Scheduled", "AwaitingParent"), key=lambda job: job["enqueue_sequence"])
    assert [job["tags"] for job in copies] == [[{"rerun_of": f"{number:03}"}] for number in range(count)]


def test_a_job_that_has_not_run_shows_whose_retry_policy_applies(site: Site) -> None:
    with site.browser() as browser:
        for key, options, shown in (
            ("open", (), "as its handler declares, or 10 attempts"),
            ("named", ("--max-attempts", "10"), "10 attempts"),
        ):
            site.installation.run("enqueue", "work", "--queue", "policies", "--key", key, *options)
            wait_until(lambda key=key: browser.get(f"/jobs/policies/{key}").status_code == 200)
            assert f"<dt>Retries</dt><dd>{shown}</dd>" in browser.get(f"/jobs/policies/{key}").text
            site.installation.run("cancel", f"policies/{key}")


def test_the_dead_letter_of_a_lost_worker_names_the_setting(site: Site, browser: httpx.Client) -> None:
    address = site.installation.variables["TIDELOG_POSTGRES"]
    with closing(App(Settings(postgres=address)).sync_client()) as client:
        job_id = client.enqueue("greet", queue="abandoned", retry=Retry(1))
        client.execute(Claim(worker_id="gone", queue="abandoned", lease_seconds=1))
        assert client.wait(job_id, 60).state == "DeadLettered"
        assert "Retry(1, max_expiries=3)" in browser.get(f"/jobs/{job_id}").text
        client.purge(job_id)


@pytest.mark.parametrize("front", ["ticked", "api", "cli"])
def test_a_purge_of_many_jobs_keeps_the_keys_of_those_that_succeeded(
    site: Site, browser: httpx.Client, front: str
) -> None:
    address, tag = site.installation.variables["TIDELOG_POSTGRES"], f"cleanup-{front}"
    with closing(App(Settings(postgres=address)).sync_client()) as client:
        job = partial(client.enqueue, "greet", {"name": "Ann"}, queue="greetings", on_duplicate="raise")
        done, dropped = job(key=f"{tag}-done", tags=[tag]), job(key=f"{tag}-dropped", tags=[tag], delay=3_600)
        client.cancel(dropped)
        ended = [client.wait(job_id, 60) for job_id in (done, dropped)]
        assert [each.state for each in ended] == ["Succeeded", "Cancelled"]
        csrf = csrf_of(browser.get("/jobs", params={"tag": tag}))
        if front == "ticked":
            ticked = [f"{each.version} {each.job_id}" for each in ended]
            browser.post("/ticked/purge", data={"csrf": csrf, "job": ticked})
        elif front == "api":
            browser.post("/api/v1/bulk/purge", params={"tag": tag}, headers={"X-CSRF-Token": csrf})
        else:
            site.installation.run("purge", "--tag", tag)
        with pytest.raises(Duplicate, match="was purged"):
            job(key=f"{tag}-done")
        client.cancel(job(key=f"{tag}-dropped", delay=3_600))


def test_the_queues_of_a_worker_have_pages_before_their_first_job(browser: httpx.Client) -> None:
    wait_until(lambda: "Queue hangs</h1>" in browser.get("/queues/hangs").text)
    assert browser.get("/queues/misspelt").status_code == 404
