"""The HTTP API: commands with their results, guards and repeats, and what it shows to whom."""

import asyncio
import re
from collections.abc import Iterator
from typing import Any

import httpx
import orjson
import pytest
from tests.monitor.conftest import Browse, Site
from tests.providers.waiting import wait_until

from tidelog.monitor.security.access import AccessFile, Scope
from tidelog_projections.projection import Projection

LATER = {"wire_name": "later", "due_time": "2100-01-01T00:00:00Z"}


WITH_QUEUE_IN_BODY = {("post", "/api/v1/jobs")}


@pytest.fixture(scope="module")
def api(site: Site) -> Iterator[httpx.Client]:
    with site.api("bot", "all") as api:
        yield api


def enqueue(api: httpx.Client, *jobs: dict[str, Any]) -> dict[str, str]:
    """Enqueue jobs of one queue. Returns the header for requests that must see them."""
    position = ""
    for job in jobs:
        created = api.post("/api/v1/jobs", json={**LATER, **job})
        assert created.status_code == 201, created.text
        position = created.headers["tidelog-position"]
    return {"Tidelog-Position": position}


async def test_every_operation_needs_its_scope_and_no_other(browse: Browse, access_file: AccessFile) -> None:
    tokens = {scope: access_file.add_token(scope, scope, None) for scope in Scope}
    queue = access_file.add_token("queue", " ".join(f"{scope}:mail" for scope in Scope), None)
    async with browse() as client:
        paths = (await client.get("/api/v1/openapi.json")).json()["paths"]
        checked = 0
        for path, operations in paths.items():
            address = re.sub(r"{\w+}", "x", path)
            for method, operation in operations.items():
                [security] = operation["security"]
                [needed] = security.values()

                async def status(token: str | None, address: str = address, method: str = method) -> int:
                    headers = {} if token is None else {"Authorization": f"Bearer {token}"}
                    return (await client.request(method, address, headers=headers)).status_code

                assert await status(None) == 401, path
                assert await status("wrong") in {401, 429}
                for scope, token in tokens.items():
                    may = {scope} >= set(needed)
                    assert (await status(token) != 403) == may, (method, path, scope)
                # The queue "x" is not "mail". Some operations find their queue in the body.
                is_refused = bool(needed) and (method, path) not in WITH_QUEUE_IN_BODY
                assert (await status(queue) == 403) == is_refused, (method, path)
                checked += 1
    assert checked > 20


def test_a_job_is_enqueued_shown_and_cancelled_with_its_etag(site: Site, api: httpx.Client) -> None:
    created = api.post("/api/v1/jobs", json={"queue": "api", **LATER, "payload": {"n": 2**70}})
    assert (created.status_code, created.json()["result"]) == (201, "Ok")
    job_id = created.json()["job_id"]
    position = {"Tidelog-Position": created.headers["tidelog-position"]}
    shown = api.get(f"/api/v1/jobs/{job_id}", headers=position)
    assert f'"payload":{{"n":{2**70}}}' in shown.text
    assert api.get(f"/api/v1/jobs/{job_id}/payload").text == f'{{"n":{2**70}}}'
    guard = {"If-Match": shown.headers["etag"]}
    assert api.post(f"/api/v1/jobs/{job_id}/cancel", headers=guard).json()["result"] == "CancelledImmediately"
    refused = api.post(f"/api/v1/jobs/{job_id}/cancel", headers=guard)
    assert (refused.status_code, refused.json()["result"]) == (409, "Changed")
    assert refused.headers["content-type"] == "application/problem+json"
    again = api.post(f"/api/v1/jobs/{job_id}/cancel")
    assert (again.status_code, again.json()["result"]) == (409, "NotCancellable")
    assert site.installation.job(job_id)["terminal_cause"] == "bot (api)"


def test_a_repeated_request_enqueues_once(api: httpx.Client) -> None:
    headers = {"Idempotency-Key": "order 42"}
    first, second = (
        api.post("/api/v1/jobs", json={**LATER, "payload": 1}, headers=headers) for _ in range(2)
    )
    assert first.json()["job_id"] == second.json()["job_id"]
    assert second.status_code == 201
    for change in ({"payload": 2}, {"queue": "elsewhere"}, {"job_id": "default/chosen"}):
        other = api.post("/api/v1/jobs", json={**LATER, "payload": 1, **change}, headers=headers)
        assert (other.status_code, other.json()["result"]) == (422, "Duplicate"), change
    assert (
        api.post("/api/v1/jobs", json=[{**LATER, "queue": "elsewhere"}], headers=headers).status_code == 422
    )

    headers = {"Idempotency-Key": "corrected"}
    rejected = api.post("/api/v1/jobs", json={**LATER, "parents": ["default/none"]}, headers=headers)
    assert rejected.json()["result"] == "UnknownParent"
    assert api.post("/api/v1/jobs", json={**LATER, "queue": "elsewhere"}, headers=headers).status_code == 201


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "said"),
    [
        ("POST", "/jobs", {"wire_name": "w", "colour": 1}, 422, "colour is an unknown field"),
        ("POST", "/jobs", {"wire_name": "w", "actor": "eve"}, 422, "actor is an unknown field"),
        ("POST", "/jobs", {"wire_name": "w", "tags": ["a", 1]}, 422, "tags[1]"),
        ("POST", "/jobs", {"wire_name": "w", "parents": ["default/none"]}, 422, "default/none"),
        ("POST", "/jobs", {"wire_name": "w", "payload": "x" * 70_000}, 413, "65536"),
        ("POST", "/jobs", [1], 422, "object"),
        ("POST", "/jobs/api/none/cancel", {"job_id": "api/other"}, 422, "job_id is an unknown field"),
        ("GET", "/jobs/api/none", None, 404, "There is no job api/none"),
        ("GET", "/jobs/api/none/history", None, 404, "There is no job api/none"),
        ("POST", "/bulk/purge?queue=api", {"state": ["DeadLettered"]}, 422, "takes no body"),
        ("GET", "/queues?size=3", None, 422, "no query parameter 'size'"),
        ("GET", "/schedules/api/none", None, 404, "There is no schedule api/none"),
        ("PUT", "/schedules/api/s", {"cron": "99 * * * *", "wire_name": "w"}, 422, "minute"),
        ("POST", "/schedules/api/none/trigger", None, 404, "api/none does not exist"),
        ("PATCH", "/queues/api", {}, 422, "concurrency_limit"),
        ("PATCH", "/queues/api", {"paused": True, "key_limit": 0}, 422, "at least 1"),
        ("POST", "/observers/none/redrive", None, 404, "There is no observer 'none'"),
        ("DELETE", "/jobs", None, 405, "does not support the method"),
        ("GET", "/none", None, 404, "nothing at this address"),
    ],
)
def test_problems_say_what_is_wrong(
    api: httpx.Client, method: str, path: str, body: Any, status: int, said: str
) -> None:
    answer = api.request(method, f"/api/v1{path}", json=body)
    problem = answer.json()
    assert (answer.status_code, answer.headers["content-type"]) == (status, "application/problem+json")
    assert said in problem["detail"]
    assert problem["status"] == status


def test_bodies_must_be_json(api: httpx.Client) -> None:
    for content, kind, status in (("{", "application/json", 400), ("{}", "text/plain", 415)):
        answer = api.post("/api/v1/jobs", content=content, headers={"Content-Type": kind})
        assert answer.status_code == status


def test_queues_are_changed_by_the_fields_that_they_show(api: httpx.Client) -> None:
    changes = {"paused": True, "concurrency_limit": 3, "rate_limit": 100, "rate_window": 60}
    done = api.patch("/api/v1/queues/changed", json=changes)
    position = {"Tidelog-Position": done.headers["tidelog-position"]}
    queues = api.get("/api/v1/queues", headers=position).json()["queues"]
    [queue] = [queue for queue in queues if queue["queue"] == "changed"]
    assert changes.items() <= queue.items()
    assert queue["paused_by"] == "bot (api)"


@pytest.mark.parametrize(
    ("body", "stored"),
    [
        ({"rate": "100/min"}, [100, 60, 7]),
        ({"rate_limit": 100, "rate_window": 60}, [100, 60, 7]),
        ({"rate": "0.5/s"}, [1, 2, 1]),
        ({"rate": "100/min burst 10"}, [100, 60, 10]),
        ({"rate": None, "paused": True}, [None, None, None]),
    ],
    ids=str,
)
def test_a_rate_has_the_spelling_of_the_code(api: httpx.Client, body: dict, stored: list) -> None:
    done = api.patch("/api/v1/queues/spelt", json=body)
    position = {"Tidelog-Position": done.headers["tidelog-position"]}
    queue = api.get("/api/v1/queues/spelt", headers=position).json()
    assert [queue[name] for name in ("rate_limit", "rate_window", "rate_burst")] == stored
    for wrong in ({"rate": "100"}, {"key_rate": "0/s"}, {"rate": "1/s", "rate_limit": 1}):
        assert api.patch("/api/v1/queues/spelt", json=wrong).status_code == 422


def test_schedules_are_put_triggered_once_and_removed(api: httpx.Client) -> None:
    address = "/api/v1/schedules/api/nightly"
    put = api.put(address, json={"cron": "0 3 * * *", "wire_name": "greet", "payload": {"name": "x"}})
    position = {"Tidelog-Position": put.headers["tidelog-position"]}
    assert api.get(address, headers=position).json()["payload"] == {"name": "x"}
    assert api.get(address).json()["catch_up"] == "Coalesce"
    assert [tick[11:] for tick in api.get(f"{address}/next?n=2").json()["next"]] == ["03:00:00Z"] * 2
    key = {"Idempotency-Key": "now"}
    triggered = {api.post(f"{address}/trigger", headers=key).json()["job_id"] for _ in range(2)}
    assert len(triggered) == 1
    removed = api.delete(address)
    position = {"Tidelog-Position": removed.headers["tidelog-position"]}
    assert api.get(address, headers=position).status_code == 404


def test_a_user_without_sensitive_sees_sizes_instead_of_values(site: Site, api: httpx.Client) -> None:
    site.installation.enqueue("greet", "greetings/secret", {"name": "top secret"})
    site.installation.ended("greetings/secret")
    site.installation.enqueue("greet", "greetings/fails", {"name": "\x1b[31mred"}, "--max-attempts", "1")
    site.installation.ended("greetings/fails")
    with site.api("viewer", "view") as viewer:
        job = viewer.get("/api/v1/jobs/greetings/secret").json()
        assert (job["payload"], job["output"]) == (None, None)
        assert job["hidden"] == {"payload": 21, "output": 18}
        assert viewer.get("/api/v1/jobs/greetings/secret/payload").status_code == 403
        steps = viewer.get("/api/v1/jobs/greetings/fails/history").json()["transitions"]
        assert steps[-1]["failure_detail"] is None
        assert steps[-1]["hidden"]["failure_detail"] > 100
    steps = api.get("/api/v1/jobs/greetings/fails/history").json()["transitions"]
    assert "shop.py" in steps[-1]["failure_detail"]


def test_a_token_for_one_queue_shows_nothing_of_others(site: Site, api: httpx.Client) -> None:
    enqueue(api, {"job_id": "hidden/parent"})
    position = enqueue(api, {"job_id": "shown/child", "parents": ["hidden/parent"], "due_time": None})
    with site.api("limited", "view:shown enqueue:shown") as limited:
        assert limited.get("/api/v1/jobs/shown/child", headers=position).json()["parents"] == []
        assert "hidden" not in limited.get("/api/v1/jobs/shown/child/why").text
        [waited] = limited.get("/api/v1/jobs/shown/child/timeline").json()["before"]
        assert (waited["phrase"], waited["jobs"], waited["job_count"]) == ("waiting for its parents", [], 0)
        assert api.get("/api/v1/jobs/shown/child/timeline").json()["before"][0]["jobs"] == ["hidden/parent"]
        assert limited.get("/api/v1/jobs/shown/none/timeline").status_code == 404
        assert limited.get("/api/v1/jobs/hidden/parent/timeline").status_code == 403
        for path in ("/jobs/hidden/parent", "/queues", "/workers", "/schedules", "/schedules?queue=hidden"):
            assert limited.get(f"/api/v1{path}").status_code == 403, path
        for path in (
            "/audit",
            "/audit?target=hidden/parent",
            "/failures",
            "/upcoming",
            "/events",
            "/workflows/w",
        ):
            assert limited.get(f"/api/v1{path}").status_code == 403, path
        assert limited.get("/api/v1/jobs/shown/child/graph").json() == {"parents": [], "children": []}
        assert "hidden/parent" not in limited.get("/jobs/shown/child").text
        assert limited.get("/", headers={"Accept": "text/html"}).headers["Location"] == "/queues"
        forbidden = limited.get("/failures", headers={"Accept": "text/html"})
        assert (forbidden.status_code, 'href="/queues"' in forbidden.text.partition("<main")[2]) == (
            403,
            True,
        )
        assert set(re.findall(r'"/queues/(\w+)"', limited.get("/queues").text)) == {"shown"}
        assert limited.get("/api/v1/schedules?queue=shown").status_code == 200
        for job, status in ((LATER, 403), ({**LATER, "queue": "shown"}, 201)):
            assert limited.post("/api/v1/jobs", json=job).status_code == status
        spying = {**LATER, "queue": "shown", "parents": ["hidden/parent"]}
        assert limited.post("/api/v1/jobs", json=spying).status_code == 403


def test_names_that_look_like_relative_paths_have_an_address(api: httpx.Client) -> None:
    position = enqueue(api, {"job_id": "../.."})
    assert api.get("/api/v1/jobs/~../~..", headers=position).json()["job_id"] == "../.."
    assert api.post("/api/v1/jobs/~../~../cancel").json()["result"] == "CancelledImmediately"
    assert api.get("/api/v1/queues/~..").json()["queue"] == ".."


def test_a_job_names_those_that_it_waits_for_and_that_wait_for_it(api: httpx.Client) -> None:
    enqueue(api, {"job_id": "graph/parent", "due_time": "2100-01-01T00:00:00Z"})
    position = enqueue(api, {"job_id": "graph/child", "parents": ["graph/parent"]})
    for job_id, relation, other in (("parent", "children", "child"), ("child", "parents", "parent")):
        found = api.get(f"/api/v1/jobs/graph/{job_id}/graph", headers=position).json()[relation]
        assert [related["job_id"] for related in found] == [f"graph/{other}"]


def test_the_state_of_the_installation(site: Site, api: httpx.Client) -> None:
    assert api.get("/api/v1/me").json()["actor"] == "bot (api)"
    assert {finding["check"] for finding in api.get("/api/v1/problems").json()["findings"]} >= {
        "log",
        "queues",
    }
    # The observers and the worker may join after the dashboard has started.
    wait_until(
        lambda: "watch" in {each["observer"] for each in api.get("/api/v1/observers").json()["observers"]}
    )
    wait_until(lambda: api.get("/api/v1/workers").json()["workers"])
    [worker] = api.get("/api/v1/workers").json()["workers"]
    assert (worker["slots"], "greetings" in worker["queues"]) == (10, True)
    partitions = api.get("/api/v1/partitions").json()["partitions"]
    assert [each["partition"] for each in partitions] == [0, 1, 2]
    assert all(each["engine"] and each["projector"] for each in partitions)
    assert httpx.get(f"{site.address}/readyz").text == "ok\n"


def test_head_has_the_response_of_get_without_the_body(api: httpx.Client) -> None:
    for path in ("/api/v1/me", "/sign-in", "/api/v1/none"):
        head, get = api.head(path), api.get(path)
        length = "content-length"
        assert (head.status_code, head.headers[length]) == (get.status_code, get.headers[length])
        assert head.content == b""
    for stream in ("/api/v1/events", "/queues?_live=1"):  # they end, or the next request would wait
        assert api.head(stream).headers["content-type"].startswith("text/event-stream")


def test_events_are_streamed_and_continue_after_the_last_one(site: Site, api: httpx.Client) -> None:
    def next_event(client: httpx.Client, query: str, last: str | None, **job: Any) -> tuple[str, Any]:
        """Connect, enqueue a job if there is one, and return the next event with its id."""
        headers = {} if last is None else {"Last-Event-ID": last}
        with client.stream("GET", f"/api/v1/events{query}", headers=headers, timeout=20) as stream:
            lines = stream.iter_lines()
            position = next(lines)  # connected
            assert "\ntidelog_monitor_streams 0.0" not in api.get("/metrics").text
            if job:
                assert api.post("/api/v1/jobs", json={**LATER, **job}).status_code == 201
            for line in lines:
                if line.startswith("id: "):
                    position = line
                elif line.startswith("data: "):
                    return position.removeprefix("id: "), orjson.loads(line.removeprefix("data: "))
        raise AssertionError("the stream ended")

    only = "?type=enqueued&queue=streams-1"
    first, event = next_event(api, only, None, queue="streams-1", payload=7)
    assert (event["type"], event["queue"], event["payload"]) == ("enqueued", "streams-1", 7)
    missed = api.post("/api/v1/jobs", json={**LATER, "queue": "streams-1"}).json()["job_id"]
    _, event = next_event(api, only, first)
    assert event["job_id"] == missed
    with site.api("streamer", "view:streams-1") as limited:
        assert limited.get("/api/v1/events").status_code == 403
        _, event = next_event(limited, only, None, queue="streams-1", payload=7)
        assert (event["payload"], event["hidden"]) == (None, {"payload": 1})
    assert api.get("/api/v1/events", headers={"Last-Event-ID": "x"}).status_code == 422


def test_jobs_are_listed_by_filters_page_by_page(api: httpx.Client) -> None:
    tags = [{"customer": "42"}, "a=b", {"k=e": "y=z"}]
    listed = [{"job_id": f"listed/{n}", "payload": "x" * 50_000, "tags": tags} for n in range(3)]
    position = enqueue(api, *listed)
    found, address = [], "/api/v1/jobs?queue=listed&tag=customer%3D42&state=Scheduled&order=earliest&limit=2"
    while address:
        page = api.get(address, headers=position)
        assert len(page.content) < 5_000
        found += [job["job_id"] for job in page.json()["jobs"]]
        address = page.links.get("next", {}).get("url", "")
    assert found == ["listed/0", "listed/1", "listed/2"]
    for none in (
        "tag=customer%3D43",
        "since=2100-01-02T00:00:00Z",
        "state=Leased",
        "workflow_id=w",
        "retrying=true",
    ):
        assert api.get(f"/api/v1/jobs?queue=listed&{none}").json() == {"jobs": [], "after": None}
    for tag in ("a=b", "k=e=y=z"):
        assert len(api.get("/api/v1/jobs", params={"queue": "listed", "tag": tag}).json()["jobs"]) == 3
    for wrong in (
        "state=Done",
        "limit=0",
        "limit=501",
        "since=yesterday",
        "order=payload;--",
        "fields=payload;--",
    ):
        assert api.get(f"/api/v1/jobs?{wrong}").status_code == 422, wrong
    assert api.get("/api/v1/jobs?after=x").status_code == 404
    next_century = "&until=2100-01-02T00:00:00Z"
    for query, number, has_more in (
        ("", 0, False),
        (next_century, 3, False),
        (f"{next_century}&limit=2", 2, True),
    ):
        upcoming = api.get(f"/api/v1/upcoming?queue=listed{query}").json()
        assert (upcoming["due"], len(upcoming["later"]), upcoming["has_more"]) == ([], number, has_more)


def test_payloads_are_listed_on_request_at_most_100_at_once(api: httpx.Client) -> None:
    done = api.post("/api/v1/jobs", json=[{**LATER, "queue": "carried", "payload": {"n": 2**70}}] * 101)
    position = {"Tidelog-Position": done.headers["tidelog-position"]}
    page = api.get("/api/v1/jobs?queue=carried&limit=500&fields=payload&fields=output", headers=position)
    assert len(page.json()["jobs"]) == 100
    assert page.text.count(f'"payload":{{"n":{2**70}}},"output":null') == 100
    [last] = api.get(page.links["next"]["url"]).json()["jobs"]
    assert last["payload"] == {"n": 2**70}


def test_an_array_of_jobs_is_enqueued_completely_or_not_at_all(api: httpx.Client) -> None:
    jobs = [{**LATER, "queue": "arrays-1"}, {**LATER, "queue": "arrays-2"}]
    headers = {"Idempotency-Key": "both"}
    first, second = (api.post("/api/v1/jobs", json=jobs, headers=headers) for _ in range(2))
    assert [reply["result"] for reply in first.json()["replies"]] == ["Ok", "Ok"]
    assert [reply["job_id"] for reply in second.json()["replies"]] == [
        reply["job_id"] for reply in first.json()["replies"]
    ]
    position = {"Tidelog-Position": first.headers["tidelog-position"]}
    for job in jobs:
        assert len(api.get(f"/api/v1/jobs?queue={job['queue']}", headers=position).json()["jobs"]) == 1
    refused = api.post("/api/v1/jobs", json=[{**LATER, "job_id": "arrays-1/none"}, {"wire_name": 1}])
    assert refused.status_code == 422
    assert api.get("/api/v1/jobs/arrays-1/none").status_code == 404


@pytest.mark.parametrize("case", ["generated", "chosen", "forgotten"])
def test_another_array_under_a_used_key_is_refused(site: Site, api: httpx.Client, case: str) -> None:
    def post(payload: int) -> httpx.Response:
        ids = [{"job_id": f"default/reused-{number}"} if case == "chosen" else {} for number in range(2)]
        jobs = [{**LATER, "payload": payload, **each} for each in ids]
        return api.post("/api/v1/jobs", json=jobs, headers={"Idempotency-Key": case})

    async def forget_keys() -> None:
        async with await Projection.connect(site.installation.variables["TIDELOG_POSTGRES"]) as projection:
            await projection.postgres.run(lambda c: c.execute("DELETE FROM tidelog.idempotency_keys"))

    first = post(1)
    if case == "forgotten":  # as after a day
        asyncio.run(forget_keys())
    other = post(2)
    assert (other.status_code, other.json()["result"]) == (422, "Duplicate")
    again = post(1)
    assert (first.status_code, again.status_code) == (200, 200)
    assert [reply["result"] for reply in again.json()["replies"]] == ["Ok", "Ok"]


def test_an_array_with_existing_jobs_is_no_reuse_of_its_key(api: httpx.Client) -> None:
    old, new = ({**LATER, "job_id": f"default/existing-{number}"} for number in range(2))
    assert api.post("/api/v1/jobs", json=old).status_code == 201
    for jobs, results in [([old], ["Duplicate"])] * 2 + [([old, new], ["Duplicate", "Ok"])] * 2:
        response = api.post("/api/v1/jobs", json=jobs, headers={"Idempotency-Key": "existing"})
        assert [reply["result"] for reply in response.json()["replies"]] == results


def test_no_bulk_action_drops_a_filter(site: Site, api: httpx.Client) -> None:
    enqueue(api, {"queue": "kept", "tags": ["a"]})
    path = "/bulk/cancel?queue=kept"
    assert api.post(f"/api/v1{path}&dry_run=true").json()["matched"] == 1
    with site.browser() as browser:
        for name in (
            "queue",
            "wire_name",
            "concurrency_key",
            "workflow_id",
            "member_of",
            "schedule_id",
            "worker_id",
            "failure_group",
        ):
            twice = f"{path}&{name}=a&{name}=b"
            for refused in (api.post(f"/api/v1{twice}"), browser.get(f"{twice}&at=1")):
                assert (refused.status_code, name in refused.text) == (422, True)
            assert api.post(f"/api/v1{path}&{name}=").status_code == 422
        for lost in ("workflow_id=", "since=", "tab=faild", "tab=due&tab=all", "arguments=a&arguments="):
            assert browser.get(f"{path}&at=1&{lost}").status_code == 422
        assert "Cancel 1 job?" in browser.get(f"{path}&at=1&tab=all&wire_name=&tag=&arguments=").text
    assert len(api.get("/api/v1/jobs?queue=other&queue=kept").json()["jobs"]) == 1
    assert api.post(f"/api/v1{path}&tag=").status_code == 422
    assert api.post(f"/api/v1{path}&tag=a&tag=b").json()["matched"] == 0
    assert api.post(f"/api/v1{path}&queue=kept&any_tag=a&any_tag=b").json()["done"] == 1


def test_all_jobs_of_a_list_are_cancelled_in_steps(site: Site, api: httpx.Client) -> None:
    enqueue(api, *[{"queue": "bulk"}] * 3)
    assert api.post("/api/v1/bulk/cancel").status_code == 422  # without a filter
    tried = api.post("/api/v1/bulk/cancel?queue=bulk&dry_run=true").json()
    assert (tried["matched"], tried["done"]) == (3, 0)
    first = api.post("/api/v1/bulk/cancel?queue=bulk&limit=2").json()
    assert (first["done"], first["after"] is None) == (2, False)
    rest = {"queue": "bulk", "after": first["after"], "bulk_id": first["bulk_id"]}
    second = api.post("/api/v1/bulk/cancel", params=rest).json()
    assert (second["done"], second["after"]) == (1, None)
    site.installation.ended(f"bulk/{api.get('/api/v1/jobs?queue=bulk').json()['jobs'][0]['job_id'][5:]}")
    changes = api.get("/api/v1/audit", params={"bulk": first["bulk_id"]}).json()["entries"]
    assert {entry["actor"] for entry in changes} == {"bot (api)"}
    assert len(changes) == 3
    with site.api("mail-only", "cancel:mail") as limited:
        assert limited.post("/api/v1/bulk/cancel?queue=bulk").status_code == 403
        assert limited.post("/api/v1/bulk/cancel?state=Scheduled").status_code == 403


def test_a_queue_tells_autoscalers_its_demand(api: httpx.Client) -> None:
    assert api.get("/api/v1/queues/never/load").status_code == 404
    enqueue(api, *[{"queue": "scaled", "due_time": None}] * 3)
    for limit, demand in ((None, 3), (2, 2)):
        done = api.patch("/api/v1/queues/scaled", json={"concurrency_limit": limit})
        position = {"Tidelog-Position": done.headers["tidelog-position"]}
        load = api.get("/api/v1/queues/scaled/load", headers=position).json()
        assert (load["demand"], load["due"], load["running"]) == (demand, 3, 0)
        assert load["oldest_due_seconds"] > 0
    done = api.patch("/api/v1/queues/scaled", json={"rate_limit": 10, "rate_window": 3600})
    position = {"Tidelog-Position": done.headers["tidelog-position"]}
    assert api.get("/api/v1/queues/scaled/load", headers=position).json()["demand"] == 1
    assert api.get("/api/v1/queues/scaled").json()["due"] == 3
    # Of each key, one job can run; a paused one cannot.
    keyed = [{"queue": "keyed", "due_time": None, "concurrency_key": key} for key in "aab"]
    enqueue(api, *keyed, {"queue": "keyed", "due_time": None, "job_id": "keyed/paused"})
    api.post("/api/v1/jobs/keyed/paused/pause")
    for limit, demand in ((None, 3), (1, 2)):
        done = api.patch("/api/v1/queues/keyed", json={"key_limit": limit})
        position = {"Tidelog-Position": done.headers["tidelog-position"]}
        load = api.get("/api/v1/queues/keyed/load", headers=position).json()
        assert (load["demand"], load["due"]) == (demand, 4)


def test_what_failed_who_changed_it_and_when(site: Site, api: httpx.Client) -> None:
    site.installation.enqueue("greet", "greetings/broken", {"name": "\x1b[31mred"}, "--max-attempts", "1")
    site.installation.ended("greetings/broken")
    groups = api.get("/api/v1/failures?queue=greetings").json()["failures"]
    assert any("ValueError" in group["error"] for group in groups)
    [group] = {group["failure_group"] for group in groups}
    jobs = api.get(f"/api/v1/jobs?failure_group={group}").json()["jobs"]
    assert "greetings/broken" in {job["job_id"] for job in jobs}
    done = api.post("/api/v1/jobs/greetings/broken/purge")
    position = {"Tidelog-Position": done.headers["tidelog-position"]}
    [entry] = api.get("/api/v1/audit?target=greetings/broken", headers=position).json()["entries"]
    assert (entry["action"], entry["actor"], entry["result"]) == ("purge", "bot (api)", "Purged")
    windows = api.get("/api/v1/statistics?by=queue&queue=greetings").json()["windows"]
    assert sum(window["dead_lettered"] for window in windows) >= 1
    assert windows[0]["run_p95"] > 0
    assert api.get("/api/v1/statistics?since=2020-01-01T00:00:00Z&step=60").status_code == 200


def test_a_workflow_is_shown_cancelled_and_repaired(api: httpx.Client) -> None:
    first = {"job_id": "flows/w:a", "workflow_id": "w"}
    position = enqueue(api, first, {**first, "job_id": "flows/w:b", "parents": ["flows/w:a"]})
    steps = api.get("/api/v1/workflows/w", headers=position).json()["steps"]
    assert steps["b"]["parents"] == ["flows/w:a"]
    assert sorted(api.post("/api/v1/workflows/w/cancel").json()["cancelled"]) == ["flows/w:a", "flows/w:b"]
    reason = "was cancelled with the cause 'bot (api)', which no repair takes back."
    left = {"flows/w:a": reason, "flows/w:b": reason}
    assert api.post("/api/v1/workflows/w/repair").json() == {"requeued": [], "revived": [], "left": left}
    assert api.get("/api/v1/workflows/none").status_code == 404
