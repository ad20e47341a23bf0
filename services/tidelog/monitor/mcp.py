"""Serves the MCP tools over HTTP, at `/mcp`."""

import asyncio
from typing import TYPE_CHECKING

from starlette.requests import Request

from tidelog.monitor.api.bodies import MAX_COMMAND_BYTES, check_size
from tidelog.monitor.problems import Problem
from tidelog.monitor.security.access import NOTHING, Scope
from tidelog.monitor.security.gate import refuse, visit_of
from tidelog.monitor.security.limits import read_body, replay
from tidelog.util.clock import cancel_and_wait
from tidelog_events.errors import install_hint

if TYPE_CHECKING:
    from fastapi import FastAPI
    from mcp.server.streamable_http_manager import StreamableHTTPSessionManager
    from starlette.types import Receive, Send
    from starlette.types import Scope as ASGIScope


class McpEndpoint:
    """An ASGI application. It starts at its first request: the package `mcp` takes a second to load."""

    def __init__(self, app: FastAPI) -> None:
        self._app = app
        self._starting = asyncio.Lock()
        self._manager: StreamableHTTPSessionManager | None = None
        self._task: asyncio.Task[None] | None = None

    async def __call__(self, scope: ASGIScope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        access = visit_of(request).access
        if access.grants == NOTHING:
            refuse(access, Scope.VIEW, ())
        body = await read_body(request, MAX_COMMAND_BYTES)
        check_size(body)
        async with self._starting:
            if self._manager is None:
                self._manager = await self._start()
        await self._manager.handle_request(scope, replay(body, receive), send)

    async def _start(self) -> StreamableHTTPSessionManager:
        try:
            manager = await asyncio.to_thread(self._load)
        except ModuleNotFoundError as error:
            if error.name not in {"mcp", "mcp_types"}:
                raise
            raise Problem(404, f"Assistants need the package mcp. {install_hint('mcp')}") from None
        started = asyncio.Event()

        async def run() -> None:
            async with manager.run():  # must end in the task that started it
                started.set()
                await asyncio.Event().wait()

        self._task = asyncio.create_task(run())
        await started.wait()
        return manager

    def _load(self) -> StreamableHTTPSessionManager:
        from mcp.server.streamable_http_manager import StreamableHTTPSessionManager

        from tidelog.monitor.tools import mcp_server

        # Without sessions, each request has the permissions of its own token, at any replica.
        return StreamableHTTPSessionManager(mcp_server(self._app), json_response=True, stateless=True)

    async def close(self) -> None:
        """Stop the MCP server, if it was started."""
        await cancel_and_wait(self._task)
