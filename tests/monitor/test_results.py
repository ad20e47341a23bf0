"""Waiting for the result of a job over HTTP."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from tests.monitor.conftest import Site


def test_a_request_waits_for_a_result_within_the_rights_of_its_token(site: Site) -> None:
    address = "/api/v1/jobs/greetings/awaited"
    with (
        site.api("await-all", "all") as api,
        site.api("await-view", "view:greetings") as viewer,
        site.api("await-revoked", "all") as revoked,
        ThreadPoolExecutor() as threads,
    ):
        job = {"job_id": "greetings/awaited", "wire_name": "greet", "payload": {"name": "ann"}}
        assert api.post("/api/v1/jobs", json=job | {"due_time": "2100-01-01T00:00:00Z"}).is_success
        assert viewer.get("/api/v1/jobs/waiting/late?wait=50").status_code == 403
        assert viewer.get("/api/v1/jobs/greetings/absent?wait=50").status_code == 404
        assert viewer.get(f"{address}?wait=51").status_code == 422

        requests = [threads.submit(user.get, f"{address}?wait=50") for user in (api, viewer, revoked)]
        assert viewer.get(f"{address}?wait=1").json()["state"] == "Scheduled"
        assert not any(request.done() for request in requests)
        tokens = site.installation.folder / "monitor.toml"
        tokens.write_text(re.sub(r"\[tokens.await-revoked][^[]*", "", tokens.read_text()))
        assert api.post(f"{address}/reschedule", json={"due_time": "2000-01-01T00:00:00Z"}).is_success
        read, viewed, refused = (request.result() for request in requests)
    assert (read.json()["state"], read.json()["output"]) == ("Succeeded", "hello ann")
    assert (viewed.json()["state"], viewed.json()["output"]) == ("Succeeded", None)
    assert refused.status_code == 401


def test_the_result_of_a_job_that_has_ended_needs_no_room_among_the_streams(site: Site) -> None:
    with site.api("await-many", "all") as api, ExitStack() as streams:
        job_id = api.post("/api/v1/jobs", json={"wire_name": "greet", "payload": {"name": "bo"}}).json()[
            "job_id"
        ]
        assert api.get(f"/api/v1/jobs/{job_id}?wait=50").json()["output"] == "hello bo"
        while streams.enter_context(api.stream("GET", "/api/v1/events")).is_success:
            pass
        assert api.get(f"/api/v1/jobs/{job_id}?wait=50").json()["output"] == "hello bo"


def test_a_request_for_a_replaced_change_waits_for_the_job_that_covers_it(site: Site) -> None:
    debounce = {"key": "greeting", "quiet_seconds": 3_600, "at_most_seconds": 3_600}
    first, last = (f"/api/v1/jobs/greetings/change-{name}" for name in ("ann", "cy"))
    with site.api("await-change", "all") as api:
        for name in ("ann", "bo", "cy"):
            job = {"job_id": f"greetings/change-{name}", "wire_name": "greet", "payload": {"name": name}}
            assert api.post("/api/v1/jobs", json=job | {"debounce": debounce}).is_success
        assert api.get(f"{first}?wait=1").json()["job_id"] == "greetings/change-cy"
        assert api.post(f"{last}/reschedule", json={"due_time": "2000-01-01T00:00:00Z"}).is_success
        assert api.get(f"{first}?wait=50").json()["output"] == "hello cy"
        assert api.get(first).json()["state"] == "Cancelled"
