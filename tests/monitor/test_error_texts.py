"""What each user sees of errors that were stored with their secrets, as earlier releases did."""

import asyncio
import re
from contextlib import asynccontextmanager
from dataclasses import replace
from html import unescape

import httpx
import pytest
import uvicorn
from mcp import Client
from tests.cli.running import SECONDS
from tests.log.conformance.cluster import poll_members_until
from tests.monitor.test_any_job import browse
from tests.monitor.test_assistants import call
from tests.projections.story import Story, batch_of, records_of
from tests.providers.waiting import until

from tidelog.cli.admin import initialise
from tidelog.log.topics import letters_partition
from tidelog.monitor.app import monitor_app
from tidelog.monitor.rendering.page import ROUTES
from tidelog.monitor.security.access import Access, Grants
from tidelog.monitor.security.error_texts import visible_error
from tidelog.monitor.tools import mcp_server
from tidelog.observer.dead_letters import DeadLetter
from tidelog.runtime.connections import open_log
from tidelog.settings import Settings
from tidelog.util.clock import wall_clock
from tidelog.util.shell import suggest
from tidelog_events.instants import SECOND, format_instant
from tidelog_projections.projection import Projection

ERROR = "shop.Refused: firstline token=hunter\nsecondline"
DETAIL = f"{ERROR}\n  File\n\nLog of the attempt:\nINFO shop: <secondline>"


async def fill(settings):
    """Put the error into every place that can have one."""
    story = Story()
    story.state.now = wall_clock()
    story.do("put_schedule", schedule_id="q/often", cron="0 0 * * *", wire_name="work")
    story.do("trigger_schedule", schedule_id="q/often")
    [scheduled] = story.state.jobs
    for key in ("dead", "retries", "unroutable", "returned", "runs", *range(20)):
        story.enqueue(f"q/{key}", workflow_id="w")
    story.enqueue("q/child", parents=["q/dead"], mode="OnAnyTerminal", workflow_id="w")
    story.claim("q", max_jobs=50)
    for job_id in (scheduled, "q/dead", *(f"q/{number}" for number in range(20))):
        story.report(job_id, "Failure", error=ERROR, failure_detail=DETAIL, next_due=None)
    story.report("q/retries", "Failure", error=ERROR, next_due=format_instant(wall_clock() + 3_600 * SECOND))
    story.report("q/unroutable", "Unroutable", reason=ERROR)
    story.report("q/returned", "Returned", reason=ERROR, next_due="2100-01-01T00:00:00Z")
    lease = {"job_id": "q/runs", "attempt": 1, "progress": {"done": 1, "message": ERROR}}
    story.do("heartbeat", worker_id="worker-1", leases=[lease], lease_seconds=600)
    story.do("purge", job_id="q/0")
    await initialise(settings)
    async with await Projection.connect(settings.postgres, archive=True) as projection:
        await projection.apply(batch_of(story.events))
    topics = settings.topics
    letter = DeadLetter("watch", b"{}", 0, 0, 0, ERROR, ERROR, 1, wall_clock())
    async with open_log(settings) as log:
        records = [*records_of(story.events, topics), letter.record(letters_partition(topics))]
        await (await log.producer()).append(records, timeout=SECONDS)
        member = await log.join(topics.observer_group("watch"), topics.transitions)
        await poll_members_until(lambda: bool(member.assignment), member)
        await member.commit({0: 1}, timeout=SECONDS, notes={0: f"try 1 of event 0-1 failed: {ERROR}"})
        await member.close()
    streamed = [event for event in story.events if event.TYPE != "worker_joined"]
    return [job_id.partition("/")[2] for job_id in story.state.jobs if not job_id[2:].isdigit()], len(
        streamed
    )


@asynccontextmanager
async def serving(app):
    """A client of a real server, since streams need one."""
    server = uvicorn.Server(uvicorn.Config(app, port=0, log_config=None))
    running = asyncio.create_task(server.serve())
    await until(lambda: server.started)
    port = server.servers[0].sockets[0].getsockname()[1]
    try:
        async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=SECONDS) as client:
            yield client
    finally:
        server.should_exit = True
        await running


async def first_lines(client, address, count, **headers):
    found = []
    async with client.stream("GET", address, headers=headers) as response:
        async for line in response.aiter_lines():
            found += [line] * line.startswith("data:")
            if len(found) >= count:
                break
    return "\n".join(found)


async def everything(settings, scopes, keys, events, without=frozenset()):
    """What each page, route, stream and tool shows."""
    app = monitor_app(settings, authorize=lambda _: Access.of("ann", scopes))
    paths = {route.path for route in ROUTES if "GET" in route.methods}
    paths |= {path for path, methods in app.openapi()["paths"].items() if "get" in methods}
    values = {"queue": "q", "name": "often", "workflow_id": "w", "worker_id": "worker-1"}
    addresses = {
        re.sub(r"{(\w+)(:\w+)?}", lambda match: (values | {"key": key}).get(match[1], "x"), path)  # noqa: B023
        for path in paths - {"/api/v1/events"}
        for key in (*keys, "0")
    }
    async with serving(app) as client:
        [group] = (await client.get("/api/v1/failures")).json()["failures"]
        addresses |= {
            f"/jobs?failure_group={group['failure_group']}",
            "/failures?state=retrying",
            "/search?q=q/d",
        }
        shown = {"problems": (await client.get("/api/v1/problems")).text}  # pages show them from now on
        shown |= {address: (await client.get(address)).text for address in sorted(addresses - without)}
        dialog = f"/bulk/purge?failure_group={group['failure_group']}&at={wall_clock()}"
        shown["dialog"] = (await client.get(dialog)).text
        shown["events"] = await first_lines(client, "/api/v1/events", events, **{"Last-Event-ID": "0-0"})
        shown["live"] = await first_lines(client, "/jobs?_live=1", 60)
        async with Client(mcp_server(app, Access("ann", Grants.parse(scopes)))) as assistant:
            shown["tool"] = await call(assistant, "why", job_id="q/dead")
    return shown


async def test_users_see_the_whole_error_its_redacted_first_line_or_its_class(postgres_dsn, tmp_path):
    options = {"postgres": postgres_dsn, "partitions": 1, "monitor_access": f"{tmp_path}/monitor.toml"}
    settings = Settings(**options)
    stored = await fill(settings)

    def having(shown, word):
        return {address for address, text in shown.items() if word in text}

    whole = await everything(settings, "all", *stored)
    places = having(whole, "shop.Refused")
    assert {"/", "/system", "/failures", "/workflows/w", "/schedules/q/often", "/jobs/q/0"} <= places
    assert '<td class="error">try 1 of event 0-1 failed: shop.Refused' in whole["/system"]
    assert "The log still keeps their events" in whole["dialog"]
    assert {"problems", "events", "live", "tool", "/api/v1/observers", "/api/v1/upcoming"} <= places
    assert {"/jobs/q/dead", "/api/v1/jobs/q/runs", "events", "tool"} <= having(whole, "secondline")
    assert "File</pre>" in whole["/jobs/q/dead"]
    assert "<summary>Log</summary><pre>INFO shop: &lt;secondline&gt;</pre>" in whole["/jobs/q/dead"]

    simulations = {address for address in whole if address.endswith("/what-if")}  # each starts a process
    assert having(whole, "firstline").isdisjoint(simulations)

    viewed = await everything(settings, "view cancel sensitive:other", *stored, simulations)
    assert having(viewed, "shop.Refused: firstline token=***") >= places
    assert having(viewed, "hunter") | having(viewed, "secondline") == set()

    closed = await everything(Settings(**options, monitor_sensitive=False), "all", *stored, simulations)
    of_progress = {f"{root}/jobs/q/runs{page}" for root in ("", "/api/v1") for page in ("", "/why")}
    assert having(closed, "shop.Refused") >= places - of_progress
    assert having(closed, "firstline") | having(closed, "hunter") | having(closed, "secondline") == set()


@pytest.mark.parametrize(
    ("stored", "first_line", "kind"),
    [
        ("jwt.InvalidToken: it has expired\nat noon", "jwt.InvalidToken: it has expired", "jwt.InvalidToken"),
        ("Password: hunter2", "Password: ***", "Password"),
        ("\ncannot reach db://u:hunter2@db", "cannot reach db://u:***@db", "(hidden)"),
        ("hunter2", "hunter2", "(hidden)"),
        ("Lease expired on attempt 1.", "Lease expired on attempt 1.", "Lease expired"),
    ],
)
def test_errors_of_any_form(stored, first_line, kind):
    viewer = Access.of("ann", "view")
    assert visible_error(viewer, stored, "q") == first_line
    assert visible_error(replace(viewer, sees_messages=False), stored, "q") == kind


async def test_a_backtick_of_a_user_does_not_break_a_suggested_command(postgres_dsn, tmp_path):
    settings = Settings(postgres=postgres_dsn, partitions=1, monitor_access=f"{tmp_path}/monitor.toml")
    await initialise(settings)
    story = Story()
    story.enqueue("q/waits", signal={"key": "it`s; <b>"})
    async with await Projection.connect(postgres_dsn) as projection:
        await projection.apply(batch_of(story.events))
    async with browse(monitor_app(settings, authorize=lambda _: Access.of("ann", "view"))) as browser:
        page = (await browser.get("/jobs/q/waits/why")).text
    assert suggest("signal", "it`s; <b>", queue="q").strip("`") in map(
        unescape, re.findall("<code>(.*?)</code>", page)
    )
