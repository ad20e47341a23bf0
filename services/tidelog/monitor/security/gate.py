"""The middleware that checks each request's host, user, CSRF token and size, and adds security headers."""

import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from inspect import isawaitable
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, Final, NoReturn, TypeAlias
from urllib.parse import urlsplit

from starlette.convertors import PathConvertor, register_url_convertor
from starlette.datastructures import ImmutableMultiDict, MutableHeaders
from starlette.requests import Request

from tidelog.monitor.metrics import RequestMetrics
from tidelog.monitor.problems import Problem, problem_of
from tidelog.monitor.security.access import ALL, NOTHING, Access, AccessFile, AccessRules, Scope
from tidelog.monitor.security.limits import (
    MAX_FORM_BYTES,
    FailedSignIns,
    LimitedBody,
    check_head,
    parse_form,
    read_body,
    replay,
)
from tidelog.monitor.security.proxies import last_value, only_value
from tidelog.monitor.security.signing import Signer
from tidelog_postgres.unrecorded import unrecorded

if TYPE_CHECKING:
    from starlette.responses import Response
    from starlette.types import ASGIApp, Message, Receive, Send
    from starlette.types import Scope as ASGIScope

    from tidelog.monitor.security.jwt_verifier import JwtVerifier
    from tidelog.monitor.security.sessions import Sessions
    from tidelog.settings import Settings

Authorize: TypeAlias = Callable[[Request], Awaitable[Access | None] | Access | None]
"""Returns who sends a request. None means that nobody is signed in."""

API: Final = "/api/"
CALLER: Final = "tidelog.caller"
"""The key in the ASGI scope for the `Access` of the user, if `tools.py` sends the request in-process."""
_LOCAL_HOSTS: Final = frozenset({"127.0.0.1", "localhost", "::1"})
UNUSABLE: Final = "The access file of the monitor is invalid or gone, so it accepts nobody. See its log."
_PROBES: Final = frozenset({"/healthz", "/readyz"})
"""Orchestrators ask for these by address, not by name."""
_DOTS: Final = r"(?=~*\.{1,2}(/|$))"
"""The place before a name that is `.` or `..`, even if the name itself begins with `~`."""
_SAFE_METHODS: Final = frozenset({"GET", "OPTIONS"})
_FORM: Final = "application/x-www-form-urlencoded"
_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self' data:; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}


class _TextConvertor(PathConvertor):
    """Matches any string in a path. The convertor `path` ends at a line break."""

    regex = "(?s:.*)"


register_url_convertor("tidelog_text", _TextConvertor())  # all applications of a process share the names


@dataclass(slots=True)
class Visit:
    """What the gate has found out about a request.

    Attributes:
        access: who sends it, and what they may do.
        rules: the access file at this moment.
        failures: counts wrong tokens.
        identify: finds `access` again, for responses that last. Raises `Problem`.
        form: the fields of a submitted form.
    """

    access: Access
    rules: AccessRules
    failures: FailedSignIns
    identify: Callable[[], Awaitable[Access]]
    form: ImmutableMultiDict[str, str] = field(default_factory=ImmutableMultiDict)

    @property
    def signer(self) -> Signer:
        """Signs and reads sessions, links and CSRF tokens."""
        return Signer(self.rules.secret)


def visit_of(request: Request) -> Visit:
    """What the gate has found out about a request."""
    visit: Visit = request.scope["tidelog.visit"]
    return visit


class Gate:
    """ASGI middleware around the whole monitor. Puts a `Visit` into the scope of each request."""

    def __init__(
        self,
        app: ASGIApp,
        *,
        settings: Settings,
        access_file: AccessFile,
        sessions: Sessions,
        authorize: Authorize | None,
        jwt_verifier: JwtVerifier | None,
        error_response: Callable[[Request, Problem], Response],
    ) -> None:
        self._app = app
        self._settings = settings
        self._file = access_file
        self._authorize = authorize
        self._sessions = sessions
        self._hosts = {*settings.monitor_hosts, *_LOCAL_HOSTS} if settings.monitor_hosts else set()
        self._error_response = error_response
        self._proxies = [ip_network(text) for text in settings.monitor_trusted_proxies]
        self._failures = FailedSignIns()
        self._jwt_verifier = jwt_verifier

    async def __call__(self, scope: ASGIScope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            if scope["type"] == "websocket":  # there are none
                await send({"type": "websocket.close", "code": 1000})
            else:
                await self._app(scope, receive, send)
            return
        received, scope = scope, dict(scope)
        if scope["path"].endswith("/sign-in"):
            # The server's access log shows the query, and the code of a link stays valid if Postgres is down.
            received["query_string"] = b""
        is_head = scope["method"] == "HEAD"
        if is_head:  # the same as GET without the body
            scope["method"] = "GET"
        metrics = RequestMetrics()
        is_started = is_ended = False

        async def send_with_headers(message: Message) -> None:
            nonlocal is_started, is_ended
            if message["type"] == "http.response.start":
                is_started = True
                headers = MutableHeaders(scope=message)
                for name, value in _HEADERS.items():
                    headers.setdefault(name, value)
                metrics.respond(message["status"], headers)
            elif is_ended:
                return
            elif is_head:  # end the response here: the server then reports a disconnect, which stops a stream
                is_ended, message = True, {"type": "http.response.body"}
            await send(message)

        try:
            check_head(scope)
            self._remove_proxy(scope)
            body: Receive = LimitedBody(receive)
            request, rules = Request(scope, body), self._file.rules()
            access = await self._access(request, rules)
            visit = Visit(access, rules, self._failures, partial(self._access_now, request))
            scope["tidelog.visit"] = visit
            if request.method not in _SAFE_METHODS and access.channel == "web":
                visit.form, body = await _read_form(request, visit)
            with unrecorded():  # the bodies of requests have payloads
                await self._app(scope, body, send_with_headers)
        except Exception as error:
            if is_started:
                raise
            response = self._error_response(Request(scope), problem_of(error))
            await response(scope, receive, send_with_headers)
        finally:
            metrics.end(scope)

    def _remove_proxy(self, scope: ASGIScope) -> None:
        """Restore what the client sent: scheme, host, address, and the path below a proxy's prefix."""
        if self._is_proxy(scope):
            headers = MutableHeaders(raw=list(scope["headers"]))
            scope["scheme"] = last_value(headers, "x-forwarded-proto") or scope["scheme"]
            scope["client"] = (last_value(headers, "x-forwarded-for") or scope["client"][0], 0)
            headers["host"] = last_value(headers, "x-forwarded-host") or headers.get("host", "")
            scope["headers"] = headers.raw
            scope["tidelog.proxy"] = True
        scope["path"] = re.sub(rf"(?<=/)~{_DOTS}", "", scope["path"])  # the inverse of `escape_dots`
        prefix = self._settings.monitor_prefix
        if prefix and not scope.get("root_path"):
            # Some proxies remove the prefix, others do not.
            scope["root_path"] = prefix
            if not f"{scope['path']}/".startswith(f"{prefix}/"):
                scope["path"] = prefix + scope["path"]

    def _is_proxy(self, scope: ASGIScope) -> bool:
        try:
            peer = ip_address(scope["client"][0])
        except TypeError, ValueError:  # a Unix socket, or a test
            return False
        return any(peer in network for network in self._proxies)

    def _check_host(self, request: Request) -> None:
        """Reject other names than those of `monitor_hosts`, if that is set."""
        if self._hosts and path_of(request) not in _PROBES and _host(request) not in self._hosts:
            raise Problem(
                421,
                f"This monitor does not serve the host {request.headers.get('host', '')[:200]!r}. To allow "
                "it, add its name to TIDELOG_MONITOR_HOSTS.",
            )

    # Who sends the request

    async def _access_now(self, request: Request) -> Access:
        return await self._access(request, self._file.rules())

    async def _access(self, request: Request, rules: AccessRules) -> Access:
        found: Access | None = request.scope.get(CALLER)
        if found is None:
            self._check_host(request)
            found = await self._signed_in(request, rules)
        if found is None:
            found = Access("anonymous", NOTHING, is_signed_in=False)
        if self._settings.monitor_sensitive:
            return found
        return replace(found, grants=found.grants.without(Scope.SENSITIVE), sees_messages=False)

    async def _signed_in(self, request: Request, rules: AccessRules) -> Access | None:
        if self._authorize is not None:
            answer = self._authorize(request)
            found = await answer if isawaitable(answer) else answer
            if found is not None:
                return found
        if text := _bearer(request):
            token = rules.token(text)
            if token is None:
                self._failures.count(address_of(request))
                detail = "This token is unknown or has expired." if rules.is_usable else UNUSABLE
                raise Problem(401, detail, headers={"WWW-Authenticate": "Bearer"})
            return Access(token.name, token.grants, "api")
        if (named := await self._named_by_proxy(request)) is not None:
            if not rules.is_usable:  # the default may be more than the file gave them
                raise Problem(401, UNUSABLE)
            user, groups = named
            return Access(user, rules.grants_of(user, groups))
        signer = Signer(rules.secret)
        cookie = request.cookies.get(cookie_name(request, signer, "session"), "")
        session = signer.read("session", cookie)
        if session is None or not await self._sessions.is_valid(session["id"]):
            return None
        if session["token"] is None:
            return Access(session["name"], ALL, session=session["id"])
        # The scopes are those of the token now. Without the token the session has ended.
        token = rules.tokens.get(session["token"])
        if token is None or not token.is_valid():
            return None
        return Access(token.name, token.grants, session=session["id"])

    async def _named_by_proxy(self, request: Request) -> tuple[str, list[str]] | None:
        """The user and the groups that a sign-in proxy names."""
        sent = only_value(request.headers, self._settings.monitor_user_header or "")
        if not sent:
            return None
        if self._jwt_verifier is not None:
            return await self._jwt_verifier.read(sent)
        if not request.scope.get("tidelog.proxy"):
            return None
        groups = only_value(request.headers, self._settings.monitor_groups_header).split(",")
        return sent, [group.strip() for group in groups]


async def _read_form(request: Request, visit: Visit) -> tuple[ImmutableMultiDict[str, str], Receive]:
    """The fields of a form, if any, and the body for the application.

    Raises `Problem` unless a page of this monitor has sent the request.
    """
    access = visit.access
    site = request.headers.get("sec-fetch-site")
    origin = request.headers.get("origin")
    if site is None and origin is not None:  # browsers omit the other header without TLS
        site = "same-origin" if is_own_address(request, origin) else "cross-site"
    if site != "same-origin" and (site is not None or access.is_signed_in):
        raise Problem(403, "This request did not come from a page of the monitor.")
    media_type = request.headers.get("content-type", _FORM).partition(";")[0].strip().lower()
    if media_type not in {_FORM, "application/json"}:
        raise Problem(415, f"The body must be {_FORM} or application/json.")
    form: list[tuple[str, str]] = []
    body = request.receive
    if media_type == _FORM:
        text = await read_body(request, MAX_FORM_BYTES)
        form, body = parse_form(text), replay(text, body)
    token = request.headers.get("x-csrf-token") or dict(form).get("csrf", "")
    # The form may date from before a sign-in in another tab. It has a credential, and uses no session.
    needs_token = access.is_signed_in and path_of(request) != "/sign-in"
    if needs_token and not visit.signer.is_csrf_token(access.owner, token):
        raise Problem(
            403, "Nothing has changed: the page was too old, or you have signed in again. Repeat the action."
        )
    return ImmutableMultiDict([field for field in form if field[0] != "csrf"]), body


def require(
    request: Request,
    scope: Scope | None,
    *,
    has_queue_filter: bool = False,
    handler_checks_queues: bool = False,
) -> None:
    """Raise `Problem` unless the user has a scope for the queue in the path, or else for all queues.

    Args:
        request: the request.
        scope: the scope that is needed. None allows everybody.
        has_queue_filter: whether the query parameter `queue` limits the response to that queue. Then the
            scope is needed only for that one.
        handler_checks_queues: whether the handler checks the queues in the body or in the response. Then the
            scope for any queue is enough here.
    """
    access = visit_of(request).access
    queues = [request.path_params["queue"]] if "queue" in request.path_params else []
    if has_queue_filter:
        queues += request.query_params.getlist("queue")
    if scope is None or (handler_checks_queues and scope in dict(access.grants.scopes)):
        return
    if not all(access.allows(scope, queue or None) for queue in queues or [None]):  # "" means all queues
        refuse(access, scope, [*filter(None, queues)], has_queue_filter=has_queue_filter)


def refuse(
    access: Access, scope: Scope, queues: Sequence[str], *, has_queue_filter: bool = False
) -> NoReturn:
    """Raise the `Problem` of a missing scope."""
    if not access.is_signed_in:
        raise Problem(401, f"Sign in with the scope `{scope}`.", headers={"WWW-Authenticate": "Bearer"})
    where = f"the queue {', '.join(queues)}" if queues else "all queues"
    has_some = not queues and has_queue_filter and scope in dict(access.grants.scopes)
    hint = " Or name a queue: `?queue=…`." if has_some else ""
    raise Problem(403, access.refusal(scope, where) + hint)


def path_of(request: Request) -> str:
    """The path below the prefix of a proxy, or of the application that mounts the monitor."""
    path: str = request.scope["path"]
    return path.removeprefix(request.scope.get("root_path", ""))


def address_of(request: Request) -> str:
    """The address of the client."""
    return request.client.host if request.client else ""


def cookie_name(request: Request, signer: Signer, purpose: str) -> str:
    """The name of a cookie. Browsers accept the prefix only for a whole host, with TLS."""
    is_whole_host = request.scope.get("scheme") == "https" and not request.scope.get("root_path")
    return f"{'__Host-' if is_whole_host else ''}tidelog-{purpose}-{signer.installation}"


def _bearer(request: Request) -> str:
    """The token in the `Authorization` header."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def escape_dots(path: str) -> str:
    """Write the names `.` and `..` in a path as `~.` and `~..`, because clients would remove them."""
    return re.sub(rf"(?<=/){_DOTS}", "~", path)


def is_own_address(request: Request, address: str) -> bool:
    """Whether an `Origin` or `Referer` has the host and port to which the request was sent."""
    try:
        return urlsplit(address).netloc == request.headers.get("host")
    except ValueError:
        return False


def _host(request: Request) -> str:
    """The host name in the `Host` header, without the port."""
    try:
        return urlsplit(f"//{request.headers.get('host', '')}").hostname or ""
    except ValueError:
        return ""
