"""The MCP tools, in this process and over HTTP."""

import asyncio
from pathlib import Path

import httpx
import orjson
from mcp import Client
from mcp_types import TextContent
from tests.monitor.conftest import Site

from tidelog.monitor.app import monitor_app
from tidelog.monitor.security.access import Access, Grants
from tidelog.monitor.tools import MAX_REPLY_BYTES, mcp_server
from tidelog.settings import Settings


async def call(client: Client, name: str, **arguments: object) -> str:
    """The text that a tool returns."""
    result = await client.call_tool(name, arguments)
    [content] = result.content
    assert isinstance(content, TextContent)
    return f"error: {content.text}" if result.is_error else content.text


async def look_and_cancel(settings: Settings, job_id: str) -> None:
    app = monitor_app(settings)
    async with app.router.lifespan_context(app):
        async with Client(mcp_server(app, Access("ann", Grants.parse("view")))) as client:
            tools = {tool.name: tool for tool in (await client.list_tools()).tools}
            assert all(tool.annotations and tool.annotations.read_only_hint for tool in tools.values())
            assert {"job", "why", "timeline", "queues", "problems"} <= tools.keys()
            assert tools["job"].input_schema["required"] == ["job_id"]
            assert '"hidden":{"payload":' in await call(client, "job", job_id=job_id)
            assert job_id in await call(client, "jobs", queue="assistants", wire_name=None, after=None)
            assert "error: There is no tool 'cancel'" in await call(client, "cancel", job_id=job_id)
        async with Client(mcp_server(app, Access("ann", Grants.parse("all")))) as client:
            shown = await call(client, "job", job_id=job_id)
            assert MAX_REPLY_BYTES < len(shown) < MAX_REPLY_BYTES + 100
            assert "left out" in shown
            assert "has changed since" in await call(client, "cancel", job_id=job_id, if_version=-5)
            tried = orjson.loads(await call(client, "cancel_jobs", queue="assistants", dry_run=True))
            assert "CancelledImmediately" in await call(client, "cancel", job_id=job_id)
            later = {"queue": "assistants", "wire_name": "greet", "due_time": "2100-01-01T00:00:00Z"}
            await call(client, "enqueue", **later)
            done = orjson.loads(
                await call(client, "cancel_jobs", queue="assistants", snapshot=tried["snapshot"])
            )
            assert (tried["matched"], done["done"], done["changed"], done["newer"]) == (1, 0, 1, 1)
            assert "error" in await call(client, "cancel", job_id="assistants/../../queues")


async def test_a_misspelt_filter_is_refused(tmp_path: Path) -> None:
    """Without it, the tool would delete all jobs that have ended."""
    app = monitor_app(Settings(monitor_access=f"{tmp_path}/monitor.toml"))
    async with Client(mcp_server(app, Access("ann", Grants.parse("all")))) as client:
        refused = await call(client, "purge_jobs", queue="mail", states=["DeadLettered"])
        tools = {tool.name: tool.annotations for tool in (await client.list_tools()).tools}
    assert {name for name, hints in tools.items() if hints.destructive_hint} == {
        *("cancel", "cancel_jobs", "cancel_workflow", "purge", "purge_jobs", "remove_schedule"),
        *("change_queue", "enqueue", "put_schedule", "reschedule"),  # they may replace something
        *("rerun", "rerun_jobs"),  # they repeat work that was done
        *("skip", "pause_schedule", "resume_schedule"),  # they leave work out, or start it again
    }
    assert refused.startswith("error: There is no parameter 'states'. `purge_jobs` takes after, any_tag, ")


async def test_a_filter_that_would_be_dropped_is_refused(tmp_path: Path) -> None:
    app = monitor_app(
        Settings(postgres=f"embedded:{tmp_path}/none", monitor_access=f"{tmp_path}/monitor.toml")
    )
    async with Client(mcp_server(app, Access("ann", Grants.parse("all")))) as client:
        assert "error: `tag` is an empty list" in await call(client, "cancel_jobs", queue="mail", tag=[])
        assert "`wire_name` has several values" in await call(client, "purge_jobs", wire_name=["a", "b"])


async def test_an_installation_that_hides_payloads_hides_them_from_assistants(tmp_path: Path) -> None:
    settings = Settings(monitor_access=f"{tmp_path}/monitor.toml", monitor_sensitive=False)
    async with Client(mcp_server(monitor_app(settings), Access("ann", Grants.parse("all")))) as client:
        assert '"scopes":"view enqueue ' in await call(client, "me")


def test_an_assistant_uses_the_tools_of_its_scopes(site: Site) -> None:
    installation = site.installation
    installation.enqueue("greet", "assistants/k", {"name": "x" * 60_000}, "--delay", "3600")
    settings = Settings(
        postgres=installation.variables["TIDELOG_POSTGRES"],
        monitor_access=installation.variables["TIDELOG_MONITOR_ACCESS"],
    )
    asyncio.run(look_and_cancel(settings, "assistants/k"))
    assert installation.job("assistants/k")["terminal_cause"] == "ann (mcp)"


def test_the_tools_over_http_take_tokens(site: Site) -> None:
    def request(client: httpx.Client, method: str, **parameters: object) -> httpx.Response:
        return client.post(
            "/mcp",
            json={"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters},
            headers={"Accept": "application/json, text/event-stream", "MCP-Protocol-Version": "2025-06-18"},
            timeout=30,
        )

    with site.api("assistant", "view queues:assistants") as client:
        tools = {tool["name"] for tool in request(client, "tools/list").json()["result"]["tools"]}
        assert {"queues", "change_queue"} <= tools
        assert not tools & {"cancel", "enqueue"}
        paused = request(
            client, "tools/call", name="change_queue", arguments={"queue": "assistants", "paused": True}
        )
        assert '"result":"Ok"' in paused.json()["result"]["content"][0]["text"]
        refused = request(
            client, "tools/call", name="change_queue", arguments={"queue": "other", "paused": True}
        )
        assert refused.json()["result"]["isError"]
        client.headers["Authorization"] = "Bearer wrong"
        assert request(client, "tools/list").status_code == 401
