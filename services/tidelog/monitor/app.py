"""`monitor_app`: the monitor as an ASGI application."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cache, partial
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final

from fastapi import FastAPI
from fastapi.exceptions import RequestValidationError
from fastapi.routing import APIRoute
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from tidelog.admin.check.report import Application
from tidelog.client.sentry import guard_sentry
from tidelog.encryption import Encryption
from tidelog.handler.log_records import guard_log_records
from tidelog.metrics.probes import unready_guests
from tidelog.metrics.serving import CONTENT_TYPE, latest
from tidelog.monitor import pages  # noqa: F401  they add their routes
from tidelog.monitor.api import V1
from tidelog.monitor.api.common import DEFINITIONS, DESCRIPTION
from tidelog.monitor.api.feed import Feeds
from tidelog.monitor.api.idempotency import IdempotencyKeys
from tidelog.monitor.connections import Connections
from tidelog.monitor.mcp import McpEndpoint
from tidelog.monitor.problems import problem_of
from tidelog.monitor.rendering.live import Live
from tidelog.monitor.rendering.page import ROUTES, error_response
from tidelog.monitor.security.access import Access, AccessFile, MonitorError, Scope
from tidelog.monitor.security.gate import API, Authorize, Gate, require
from tidelog.monitor.security.sessions import Sessions
from tidelog.monitor.static import serve_static
from tidelog.monitor.streams import Streams
from tidelog.settings import Settings
from tidelog_events.errors import TidelogError, install_hint
from tidelog_postgres.embedded import embedded_folder

if TYPE_CHECKING:
    from tidelog.monitor.security.jwt_verifier import JwtVerifier

__all__ = ["Access", "monitor_app"]

_logger = logging.getLogger(__name__)

_READY_SECONDS: Final = 5.0


def monitor_app(
    settings: Settings | None = None,
    *,
    authorize: Authorize | None = None,
    encryption: Encryption | None = None,
    application: Application | None = None,
) -> FastAPI:
    """The dashboard and the HTTP API as an ASGI application, to mount in your own.

    ```python
    monitor = monitor_app(authorize=who)
    app = FastAPI(lifespan=monitor.router.lifespan_context)
    app.mount("/jobs", monitor)
    ```

    It connects at the first request. The `lifespan` closes the connections.

    Args:
        settings: the installation's settings. By default they come from the environment and `tidelog.toml`,
            or from `application` if those lead to no database.
        authorize: takes the request and returns an `Access`, such as `Access.of("ann", "view requeue")`, or
            None if nobody is signed in. May be async. Without it, or if it returns None, users sign in with a
            token. For scripts with a token of your application, pass `channel="api"` too: then they need no
            CSRF token. It is called again every two seconds for each open stream.
        encryption: `app.encryption`. With it, the page of a job decrypts it for the scope `sensitive`,
            and the payloads of forms and of the API are encrypted.
        application: your `App`, for the deploy check. Its encryption is the default of `encryption`.

    Raises:
        SettingsError: a setting is wrong.
        MonitorError: the file with tokens is malformed, or a package is missing.
    """
    guard_sentry(is_encrypted=encryption is not None)
    guard_log_records()
    settings = settings or _default_settings(application)
    access_file = AccessFile(settings.monitor_access)
    access_file.rules()  # creates the file, or raises if it is malformed
    connections = Connections(settings, encryption, application)
    feeds, sessions, streams = Feeds(connections), Sessions(connections), Streams()

    @asynccontextmanager
    async def lifespan(_app: object) -> AsyncIterator[None]:
        streams.closed = asyncio.Event()  # an application's tests may start it on several event loops
        # The stack runs every callback, in reverse order, even after an error.
        async with AsyncExitStack() as stack:
            for close in (connections.close, mcp.close, feeds.close):
                stack.push_async_callback(close)
            stack.callback(streams.closed.set)
            yield

    app = FastAPI(
        title="Tidelog",
        description=DESCRIPTION,
        version=version("tidelog"),
        openapi_url=f"{API}v1/openapi.json",
        docs_url=None,  # its page loads scripts from another host
        redoc_url=None,
        redirect_slashes=False,
        lifespan=lifespan,
        exception_handlers={HTTPException: _respond, RequestValidationError: _respond},
    )
    app.include_router(V1)
    app.openapi = cache(partial(_describe, app.openapi))  # type: ignore[method-assign]
    app.state.connections = connections
    app.state.feeds = feeds
    app.state.idempotency_keys = IdempotencyKeys(connections)
    app.state.live = Live(connections)
    app.state.sessions = sessions
    app.state.streams = streams
    mcp = McpEndpoint(app)
    app.router.routes += [
        Route("/mcp", mcp, methods=["POST"]),  # GET would open a stream that never has a message
        Route("/static/{hash}/{name}", serve_static),
        Route("/healthz", _healthz),
        Route("/readyz", _readyz),
        Route("/metrics", _metrics),
        *ROUTES,
    ]
    app.add_middleware(
        Gate,
        settings=settings,
        access_file=access_file,
        sessions=sessions,
        authorize=authorize,
        jwt_verifier=_jwt_verifier(settings),
        error_response=error_response,
    )
    return app


def _default_settings(application: Application | None) -> Settings:
    """The environment comes first, because it may give the dashboard a database role of its own."""
    settings = Settings()
    folder = embedded_folder(settings.postgres)
    if application is None or {"log", "postgres"} & settings.model_fields_set or (folder and folder.exists()):
        return settings
    return getattr(application, "settings", settings)


def _jwt_verifier(settings: Settings) -> JwtVerifier | None:
    if settings.monitor_jwt_keys is None:
        return None
    try:
        from tidelog.monitor.security.jwt_verifier import JwtVerifier
    except ModuleNotFoundError as error:
        raise MonitorError(
            f"TIDELOG_MONITOR_JWT_KEYS needs {error.name}, which is not installed. {install_hint('jwt')}"
        ) from None
    return JwtVerifier(settings)


def _describe(generate: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """The description of the API, with the messages of the contract."""
    description = generate()
    description.setdefault("components", {}).setdefault("schemas", {}).update(DEFINITIONS)
    for methods in description["paths"].values():
        for operation in methods.values():
            for parameter in operation.get("parameters", ()):
                _without_null(parameter["schema"])
    return description


def _without_null(schema: dict[str, Any]) -> None:
    """FastAPI describes optional parameters as nullable, but they can only be left out."""
    choices = [each for each in schema.get("anyOf", ()) if each != {"type": "null"}]
    if len(choices) == 1:
        del schema["anyOf"]
        schema.update(choices[0])


async def _healthz(_request: Request) -> Response:
    """Whether the event loop responds."""
    return Response("ok\n", media_type="text/plain")


async def _readyz(request: Request) -> Response:
    """Whether the log and Postgres respond. Without details, because anybody may ask."""
    connections: Connections = request.app.state.connections
    if unready_guests():
        return Response("not ready\n", 503, media_type="text/plain")
    try:
        async with asyncio.timeout(_READY_SECONDS):
            await connections.respond()
    except (TidelogError, TimeoutError) as error:
        _logger.warning("Not ready: %s", error)
        return Response("not ready\n", 503, media_type="text/plain")
    return Response("ok\n", media_type="text/plain")


async def _metrics(request: Request) -> Response:
    """The metrics of this process, for Prometheus."""
    require(request, Scope.METRICS)
    return Response(await asyncio.to_thread(latest), media_type=CONTENT_TYPE)


async def _respond(request: Request, error: Exception) -> Response:
    """Give the framework's own errors the form of all others."""
    problem = problem_of(error)
    route = request.scope.get("route")
    if problem.status == 405 and isinstance(route, APIRoute):  # there is a route for each method
        methods = request.app.openapi()["paths"][route.path_format]
        allowed = [*methods, "head"] if "get" in methods else methods
        problem.headers["Allow"] = ", ".join(method.upper() for method in allowed)
    return error_response(request, problem)
