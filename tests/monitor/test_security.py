"""Hostile texts and requests: nothing of them becomes markup, an error, or an answer to somebody else."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator

import httpx
import pytest
from starlette.requests import Request
from starlette.types import Message
from tests.monitor.conftest import Browse, Site

from tidelog.monitor.connections import Connections
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.page import ROUTES
from tidelog.monitor.security import limits
from tidelog.monitor.security.access import AccessFile, Scope

MARKUP = "<img src=x onerror=alert(1)>\"'"
SQL = "'; DROP TABLE tidelog.jobs; --\0%\\"
PRIVATE = "for-your-eyes-only"


@pytest.fixture(scope="module")
def pages(site: Site) -> list[str]:
    """The addresses of all pages, with a job, a schedule and a workflow that have markup in every text."""
    with site.api("writer", "all") as api:
        schedule = {"cron": "0 0 1 1 *", "wire_name": MARKUP, "payload": PRIVATE + MARKUP, "tags": [MARKUP]}
        assert api.put("/api/v1/schedules/markup/s", json=schedule).status_code == 200
        texts = {
            "wire_name": MARKUP,
            "payload": PRIVATE + MARKUP,
            "tags": [{MARKUP: MARKUP}],
            "concurrency_key": MARKUP,
        }
        job = {"job_id": "markup/k", "workflow_id": MARKUP, "due_time": "2100-01-01T00:00:00Z", **texts}
        done = api.post("/api/v1/jobs", json=job)
        position = {"Tidelog-Position": done.headers["tidelog-position"]}
        assert api.get("/api/v1/jobs/markup/k", headers=position).status_code == 200
    names = {"queue": "markup", "key": "k", "name": "s", "workflow_id": MARKUP}
    return [
        re.sub(r"{(\w+)(:\w+)?}", lambda match: names.get(match[1], "none"), route.path)
        for route in ROUTES
        if "GET" in (route.methods or ())
    ]


def test_texts_of_jobs_and_users_are_never_markup(site: Site, pages: list[str]) -> None:
    names = ("wire_name", "tag", "q", "search", "actor", "target", "next", "code")
    with site.browser() as browser:
        for address in pages:
            own = ("since", "limit", "rate") if address.endswith("/what-if") else names  # it ignores others
            query = dict.fromkeys(own, MARKUP)
            for parameters in ({}, query, {**query, "queue": "markup", "at": "1"}, dict.fromkeys(own, SQL)):
                page = browser.get(address, params=parameters)
                assert page.status_code < 500, (address, page.text)
                assert "<img" not in page.text, address


def test_a_user_with_view_alone_can_open_every_page_and_gets_no_button(site: Site, pages: list[str]) -> None:
    with httpx.Client(
        base_url=site.address, headers={"Sec-Fetch-Site": "same-origin", "Accept": "text/html"}
    ) as browser:
        signed_in = browser.post("/sign-in", data={"token": site.token("looker", "view")})
        assert signed_in.status_code == 303
        for address in pages:
            page = browser.get(address)
            expected = {403} if address.startswith("/bulk/") else {200, 303, 404}
            assert page.status_code in expected, (address, page.text)
            assert PRIVATE not in page.text, address
            assert not re.findall(r'method="post" action="(?!/sign-)[^"]+"', page.text), address


def test_the_api_takes_any_text_and_shows_payloads_only_to_those_who_may_see_them(
    site: Site, pages: list[str]
) -> None:
    assert pages  # the job and the schedule exist
    names = {"{queue}": "markup", "{key}": "k", "{name}": "s"}
    with site.api("reader", "view") as reader:
        paths = reader.get("/api/v1/openapi.json").json()["paths"]
        for path, operations in paths.items():
            if "get" not in operations or path == "/api/v1/events":  # it does not end
                continue
            address = re.sub(r"{\w+}", lambda match: names.get(match[0], "none"), path)
            texts = {
                each["name"]: SQL
                for each in operations["get"].get("parameters", ())
                if each["in"] == "query" and each["schema"].get("type") == "string"
            }
            for query in ({}, texts):
                answer = reader.get(address, params=query)
                assert answer.status_code < 500, (address, query, answer.text)
                assert PRIVATE not in answer.text, address
        assert reader.get("/api/v1/jobs?queue=markup&fields=payload").status_code == 403


def test_a_user_of_one_queue_sees_no_other_on_any_page(site: Site, pages: list[str]) -> None:
    others = {"job_id": "hidden/first"}, {"job_id": "markup/child", "parents": ["hidden/first", "markup/k"]}
    later = {"wire_name": "greet", "due_time": "2100-01-01T00:00:00Z"}
    with site.api("hidden", "all") as api:
        _, done = (api.post("/api/v1/jobs", json={**later, **job}) for job in others)
    with site.api("of-one-queue", " ".join(f"{scope}:markup" for scope in Scope)) as limited:
        limited.headers["Tidelog-Position"] = done.headers["tidelog-position"]
        assert limited.get("/api/v1/jobs/markup/child").status_code == 200
        seen = set()
        for address in [*pages, "/jobs/markup/child", "/jobs/markup/child/why"]:
            queries = ("", "queue=markup", "queue=markup&queue=")
            for query in queries[-1:] if address.endswith("/what-if") else queries:  # each starts a process
                page = limited.get(f"{address}{'&' if '?' in address else '?'}{query}")
                assert page.status_code < 500, address
                assert "hidden" not in re.sub(r'type="hidden"|\bhidden\b(?!/|<)', "", page.text), address
                seen |= {address} if page.status_code == 200 else set()
        assert {"/jobs", "/upcoming", "/schedules", "/queues/markup", "/jobs/markup/child"} <= seen


async def test_every_page_and_action_needs_its_scope(browse: Browse, access_file: AccessFile) -> None:
    tokens = {scope: access_file.add_token(scope, scope, None) for scope in Scope}
    async with browse() as client:
        for route in ROUTES:
            [method] = (route.methods or set()) - {"HEAD"}
            needed: Scope | None = route.scope  # type: ignore[attr-defined]
            address = re.sub(r"{\w+(:\w+)?}", "x", route.path)
            if needed is None:
                continue
            assert (await client.request(method, address)).status_code in {401, 403}, address

            for scope, token in tokens.items():
                answer = await client.request(method, address, headers={"Authorization": f"Bearer {token}"})
                is_enough = scope is needed and (method, address[:6]) != ("GET", "/bulk/")  # shows jobs, too
                assert (answer.status_code != 403) == is_enough, (method, address, scope)


async def test_no_response_and_no_log_has_a_password_or_a_stack_trace(
    browse: Browse, access_file: AccessFile, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("TIDELOG_POSTGRES", f"postgresql://ann:{PRIVATE}@127.0.0.1:1/jobs")
    token = access_file.add_token("bot", "all", None)
    async with browse(postgres=None) as client:
        client.headers["Authorization"] = f"Bearer {token}"
        for address in ("/api/v1/queues", "/api/v1/problems", "/metrics", "/readyz"):
            answer = await client.get(address)
            assert PRIVATE not in answer.text, address
        assert PRIVATE not in caplog.text
        assert token not in caplog.text

        monkeypatch.setattr(Connections, "tables", lambda *_: 1 / 0)
        for accepted in ("application/json", "text/html"):
            broken = await client.get("/queues", headers={"Accept": accepted})
            assert broken.status_code == 500
            assert "ZeroDivisionError" not in broken.text
            number = re.search(r"under ([0-9a-f]{12})", broken.text)
            assert number is not None
            assert number[1] in caplog.text  # beside the stack trace


async def test_requests_that_are_too_large_or_too_slow_are_refused(
    browse: Browse, access_file: AccessFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slow() -> AsyncIterator[bytes]:
        yield b"["
        await asyncio.Event().wait()

    async with browse() as client:
        address = "/api/v1/jobs"
        assert (await client.post(address, content=b"x" * 10_000_000)).status_code == 413
        client.headers["Authorization"] = f"Bearer {access_file.add_token('bot', 'all', None)}"
        client.headers["Content-Type"] = "application/json"
        large = await client.post(address, content=b"[" + b" " * limits.MAX_BODY_BYTES)
        assert large.status_code == 413
        deep = await client.post(
            address, content=b'{"wire_name": "w", "payload": ' + b"[" * 600 + b"]" * 600 + b"}"
        )
        assert (deep.status_code, "512" in deep.json()["detail"]) == (422, True)
        many = await client.get("/api/v1/queues?" + "a&" * 32_000)
        assert many.status_code == 414
        monkeypatch.setattr(limits, "_BODY_SECONDS", 0.01)
        assert (await client.post(address, content=slow())).status_code == 408


async def test_a_form_is_refused_if_the_connection_ended_early() -> None:
    """Without its last fields, it may mean more jobs."""
    messages: Iterator[Message] = iter(
        [{"type": "http.request", "body": b"queue=a", "more_body": True}, {"type": "http.disconnect"}]
    )

    async def receive() -> Message:
        return next(messages)

    request = Request({"type": "http", "headers": []}, limits.LimitedBody(receive))
    with pytest.raises(Problem, match="before the body was complete"):
        await limits.read_body(request, 1_000)
