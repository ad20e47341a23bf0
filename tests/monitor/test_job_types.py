"""Scopes that are limited to job types, on every way to create or start a job."""

import pytest
from tests.monitor.conftest import Site

from tidelog.monitor.security.access import Grants, MonitorError, Scope

LATER = {"queue": "typed", "due_time": "2100-01-01T00:00:00Z"}


def test_each_job_type_stays_with_its_queues():
    grants = Grants.parse("enqueue:send-*@mail,shop.tasks:bill@*") | Grants.parse("enqueue:reports")
    assert Grants.parse(str(grants)) == grants
    allowed = {
        (queue, wire_name)
        for queue in ("mail", "reports", "other")
        for wire_name in ("send-news", "shop.tasks:bill", None)
        if grants.allows_job_type(Scope.ENQUEUE, queue, wire_name)
    }
    assert allowed == {
        *(("mail", wire_name) for wire_name in ("send-news", "shop.tasks:bill")),
        *(("reports", wire_name) for wire_name in ("send-news", "shop.tasks:bill", None)),
        ("other", "shop.tasks:bill"),
    }
    for wrong in ("view:send@mail", "all:send@mail", "enqueue:send@", "enqueue:@mail"):
        with pytest.raises(MonitorError):
            Grants.parse(wrong)


def test_a_token_creates_and_starts_only_jobs_of_its_types(site: Site):
    def schedule(wire_name):
        return {"cron": "0 0 1 1 *", "wire_name": wire_name}

    with site.api("untyped", "all") as api:
        assert api.put("/api/v1/schedules/typed/refund", json=schedule("refund")).is_success
        batch = {**LATER, "job_id": "typed/refund", "wire_name": "refund", "batch": True}
        assert api.post("/api/v1/jobs", json=batch).is_success
    with site.api("typed", "enqueue:send-*@typed schedules:send-*@typed") as api:
        for name, is_allowed in (("send-news", True), ("refund", False)):
            job = {**LATER, "wire_name": name}
            answers = [
                api.post("/api/v1/jobs", json={**job, "job_id": f"typed/{name}", "batch": True}),
                api.post(f"/api/v1/jobs/typed/{name}/close"),
                api.post("/api/v1/jobs", json=[{**LATER, "wire_name": "send-news"}, job]),
                api.put("/api/v1/schedules/typed/new", json=schedule(name)),
                api.put(f"/api/v1/schedules/typed/{name}", json=schedule("send-news")),
                api.post(f"/api/v1/schedules/typed/{name}/trigger"),
                api.delete(f"/api/v1/schedules/typed/{name}"),
            ]
            for answer in answers:
                assert answer.is_success if is_allowed else answer.status_code == 403, answer.text
                assert is_allowed or "for the job type 'refund' in the queue typed" in answer.text
            for tool, arguments in (
                ("enqueue", job),
                ("put_schedule", {"schedule_id": "typed/tool", **schedule(name)}),
            ):
                call = {"name": tool, "arguments": arguments}
                result = api.post(
                    "/mcp",
                    json={"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": call},
                    headers={"Accept": "application/json", "MCP-Protocol-Version": "2025-06-18"},
                ).json()["result"]
                assert result["isError"] != is_allowed, result
        assert api.post("/api/v1/queues/typed/signal", json={"key": "k"}).status_code == 403
        assert api.post("/api/v1/jobs", json={"wire_name": "send-news"}).status_code == 403  # another queue
