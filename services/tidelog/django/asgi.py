"""Mounts the dashboard in a project's ASGI application, with Django's users and permissions."""

from __future__ import annotations  # `inspect.signature` would fail at the imports for type checkers

from contextlib import suppress
from importlib import import_module
from io import BytesIO
from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.contrib import auth
from django.core.exceptions import DisallowedHost, ImproperlyConfigured
from django.core.handlers.asgi import ASGIRequest
from django.db import connections
from django.http import HttpRequest
from django.urls import NoReverseMatch, get_script_prefix, reverse

from tidelog.django.project import project_app
from tidelog.monitor.security.access import Access, Grants, Scope
from tidelog_events.errors import install_hint

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import ASGIApp, Receive, Send
    from starlette.types import Scope as ASGIScope


def with_dashboard(application: ASGIApp, path: str = "/jobs/") -> ASGIApp:
    """An ASGI application that serves the dashboard and the HTTP API at `path`, and all else with Django's.

    Users sign in with Django's session. Each scope is a permission, such as `tidelog.view`. Scripts use the
    monitor's tokens. Django's middleware does not run for these requests.

    Raises:
        ImproperlyConfigured: the extra `monitor` is not installed, or the path is `/`.
    """
    try:
        from starlette.responses import PlainTextResponse, RedirectResponse

        from tidelog.monitor.app import monitor_app
    except ModuleNotFoundError as error:
        raise ImproperlyConfigured(f"The dashboard needs {error.name}. {install_hint('monitor')}") from None
    prefix = f"/{path.strip('/')}"
    if prefix == "/":
        raise ImproperlyConfigured('The dashboard needs a path of its own, such as "/jobs/".')
    app = project_app()
    monitor = monitor_app(app.settings, authorize=_authorize, encryption=app.encryption, application=app)
    if apps.is_installed("django.contrib.admin"):
        _link_from_admin(prefix)

    async def choose(scope: ASGIScope, root: str) -> ASGIApp:
        request = ASGIRequest(scope, BytesIO())
        try:
            request.get_host()
        except DisallowedHost:
            return PlainTextResponse("This host is not in ALLOWED_HOSTS.", 400)
        if scope["path"] == root:
            return RedirectResponse(request.get_full_path(force_append_slash=True), 302)
        is_browser = (
            "text/html" in request.headers.get("accept", "") and "authorization" not in request.headers
        )
        if is_browser and request.method == "GET" and await _access(request.COOKIES) is None:
            return RedirectResponse(await sync_to_async(_login_url)(request.get_full_path()), 302)
        return monitor

    async def route(scope: ASGIScope, receive: Receive, send: Send) -> None:
        root = scope.get("root_path", "") + prefix
        if scope["type"] == "lifespan":  # Django has none
            await monitor(scope, receive, send)
        elif scope["type"] == "http" and f"{scope['path']}/".startswith(f"{root}/"):
            await (await choose(scope, root))({**scope, "root_path": root}, receive, send)
        else:
            await application(scope, receive, send)

    return route


def _link_from_admin(prefix: str) -> None:
    """Add the dashboard to the list of apps in the admin site. A `ModelAdmin` would need pages of its own."""
    from django.contrib.admin import site

    list_apps = site.get_app_list

    def get_app_list(request: HttpRequest, *args: Any, **options: Any) -> list[dict[str, Any]]:
        listed: list[dict[str, Any]] = list_apps(request, *args, **options)
        if any((*args, *options.values())) or not request.user.has_perm(f"tidelog.{Scope.VIEW}"):
            return listed
        url = f"{get_script_prefix().rstrip('/')}{prefix}/"
        link = {"name": "Dashboard", "object_name": "Dashboard", "admin_url": url, "view_only": True}
        link |= {"model": apps.get_model("tidelog.Dashboard"), "perms": {"view": True}, "add_url": None}
        entry = {"name": "Tidelog", "app_label": "tidelog", "app_url": url, "has_module_perms": True}
        return [*listed, entry | {"models": [link]}]

    site.get_app_list = get_app_list


async def _authorize(request: Request) -> Access | None:
    return await _access(request.cookies)


async def _access(cookies: dict[str, str]) -> Access | None:
    key = cookies.get(settings.SESSION_COOKIE_NAME)
    # Not in the shared thread, where one slow query of the project would delay all of the dashboard.
    found: Access | None = await sync_to_async(_read_access, thread_sensitive=False)(key) if key else None
    return found


def _read_access(session_key: str) -> Access | None:
    request = HttpRequest()
    request.session = import_module(settings.SESSION_ENGINE).SessionStore(session_key)
    # Django would give the session a new key if it was signed with one of SECRET_KEY_FALLBACKS. Prevent that,
    # because only Django's middleware can send the new cookie.
    request.session.cycle_key = lambda: None
    try:
        user = auth.get_user(request)
        if not (user.is_authenticated and user.is_active):
            return None
        scopes = [scope for scope in Scope if user.has_perm(f"tidelog.{scope}")]
        advice = "An administrator can grant it, as the Django permission `tidelog.{scope}`."
        return Access(user.get_username(), Grants.parse(" ".join(scopes)), advice=advice)
    finally:
        connections.close_all()  # no request of Django ends in this thread


def _login_url(then: str) -> str:
    """The project's page to sign in. Without `LOGIN_URL`, that of the admin site, if there is one."""
    from django.contrib.auth.views import redirect_to_login  # it needs the models

    login = None
    if not settings.is_overridden("LOGIN_URL"):
        with suppress(NoReverseMatch):
            login = reverse("admin:login")
    return str(redirect_to_login(then, login).url)
