"""How pages are declared and rendered. The docstring of the package has an example."""

import hashlib
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping
from inspect import isawaitable
from typing import Final, TypeAlias
from urllib.parse import quote, urlencode, urlsplit

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Route

from tidelog.admin.doctor.findings import Finding
from tidelog.client.freshness import Writes
from tidelog.explain.why.ending import cancelled_because
from tidelog.monitor.connections import Connections
from tidelog.monitor.problems import Problem
from tidelog.monitor.rendering.live import Live, event
from tidelog.monitor.security.access import Scope
from tidelog.monitor.security.error_texts import visible_errors
from tidelog.monitor.security.gate import (
    API,
    cookie_name,
    escape_dots,
    is_own_address,
    path_of,
    require,
    visit_of,
)
from tidelog.monitor.security.limits import MAX_URL_BYTES
from tidelog.monitor.security.signing import NOTICE_SECONDS
from tidelog.monitor.static import static_path
from tidelog.monitor.streams import EventStream
from tidelog.util.clock import gather, wall_clock
from tidelog.util.formatting import due_after_call, duration, plural, seconds, span
from tidelog_events.causes import CancelCause, CancelKind, is_lease_expiry
from tidelog_events.instants import SECOND, format_instant, from_seconds
from tidelog_events.jsontext import dumps, loads
from tidelog_events.limits import Rate
from tidelog_events.spellings import spell_rate
from tidelog_events.states import TERMINAL_STATES
from tidelog_postgres.errors import QueryTimeout
from tidelog_projections.read import queues
from tidelog_projections.read.inspection import RECENT_SECONDS
from tidelog_projections.tables.failures import STEP_GROUP

Variables: TypeAlias = Mapping[str, object]
"""The variables of a page's template. Awaitable ones are awaited concurrently."""

_UPDATES: Final = "_live"
"""The query parameter that asks for the live updates of a page."""
_MAX_NOTICE_CHARS: Final = 600
"""Browsers drop cookies with more than 4,096 bytes."""
_CSRF: Final = secrets.token_hex(16)
"""Stands for the CSRF token while a page is rendered: live updates are rendered once for all sessions."""
_GUARDS: Final = ("if_version", "seen")
"""The fields of a form that say which version the user saw."""

_CODE: Final = re.compile(r"`([^`\s](?:[^`]*[^`\s])?)`")
"""Code in backticks. It has no blanks at its ends, so a user's stray backtick does not pair with ours."""
_CHOICE: Final = re.compile(r"(?<=\.) (?=(?:To|If) [^`.]{1,500}: `tidelog (?!job ))")
"""Where advice gets a new paragraph: before a sentence that suggests a repair."""
_GENERATED: Final = re.compile(r"[0-9a-f]{32}")
_INSTANT: Final = re.compile(r"\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z")
_BIDI_CONTROL: Final = re.compile("[\u202a-\u202e\u2066-\u2069]")
_TEXT: Final = re.compile(r"(?<=>)[^<]+")
"""The text between two tags. Values are escaped, so they have no angle brackets."""


def _with_code(text: str) -> Markup:
    """Convert a message to HTML: `…` becomes code, and times become elements that the browser formats."""
    parts = [
        f"<code>{escape(part)}</code>"
        if number % 2
        else _INSTANT.sub(r'<time datetime="\g<0>" data-show="full">\g<0></time>', str(escape(part)))
        for number, part in enumerate(_CODE.split(text))
    ]
    return Markup("").join(map(Markup, parts))


def _short_id(job_id: str) -> str:
    """A job id without the middle of a generated key. Keys of the same moment differ at their end."""
    queue, _, key = job_id.partition("/")
    return f"{queue}/{key[:4]}…{key[-6:]}" if _GENERATED.fullmatch(key) else job_id


def _limit(detail: bytes) -> str:
    """What a setting was set to, or the name of a signal, as the audit has it."""
    match loads(detail):
        case {"fair": bool(fair)}:
            return "on" if fair else "off"
        case {"until": str(until)}:
            return until
        case {"name": str(name)}:
            return name
        case {"limit": int() | None as limit, "rate": rate, "weight": int(weight)}:
            return f"limit {limit or 'none'}, rate {_limit(dumps(rate)) if rate else 'none'}, weight {weight}"
        case {"limit": int(limit), "window_seconds": int() | float() as window, "burst": int(burst)}:
            return spell_rate(Rate(limit, from_seconds(window), burst))
        case {"limit": int(limit)}:
            return f"{limit:,}"
        case _:
            return "no limit"


def _form_id(path: str, query: Mapping[str, object], label: str, fields: Mapping[str, object]) -> str:
    """An id that stands for the action of a form, whichever version of its subject the page shows."""
    lasting = {name: value for name, value in fields.items() if name not in _GUARDS}
    return f"form-{hashlib.sha256(ascii((path, query, label, lasting)).encode()).hexdigest()[:12]}"


def _cause(text: str | None) -> str:
    """Why a job ended, in words."""
    because = cancelled_because(text or "")
    return text or "" if because is None else because[0].upper() + because[1:]


_LATE: Final = Markup(
    "<p>It took too long to read {}. Reload the page. If that does not help, check the load of Postgres, and"
    " whether another session holds a lock.</p>"
)


_BEHIND: Final = Markup(
    '<p class="problem">Nothing is here yet, but Postgres is {} behind the log, so there may be more. If that'
    " lasts, check that a projector runs: <code>tidelog doctor</code>.</p>"
)


def _show_bidi_controls(html: str) -> str:
    """Write the characters that reverse the text after them as escapes. Attributes keep their values."""
    if _BIDI_CONTROL.search(html) is None:
        return html
    return _TEXT.sub(lambda text: _BIDI_CONTROL.sub(lambda found: ascii(found[0])[1:-1], text[0]), html)


def _part(name: str, caller: Callable[[], Markup]) -> Markup:
    """A part of a page. If its query took too long, the page says so there, and shows everything else."""
    try:
        return caller()
    except QueryTimeout:
        return _LATE.format(name)


_environment: Final = Environment(
    loader=PackageLoader("tidelog.monitor"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_environment.filters |= {
    "cause": _cause,
    "choices": _CHOICE.split,
    "code": _with_code,
    "duration": duration,
    "iso": format_instant,
    "limit": _limit,
    "plural": plural,
    "short_id": _short_id,
    "span": span,
    "seconds": seconds,
}
_environment.globals |= {
    "part": _part,
    "form_id": _form_id,
    "due_after_call": due_after_call,
    "recent_micros": RECENT_SECONDS * SECOND,
}
_environment.tests["step_group"] = lambda group: group.startswith(STEP_GROUP)
_environment.tests["ended"] = TERMINAL_STATES.__contains__
_environment.tests["lease_expiry"] = is_lease_expiry
_environment.tests["parent_failure"] = lambda text: CancelCause.parse(text).kind is CancelKind.PARENT_FAILURE


class Page:
    """A request for a page. Templates have it as `page`.

    Attributes:
        request: has `path_params` and `query_params`.
        visit: who asks, and the fields of a submitted form.
        connections: to Postgres, the log and engines.
        notice: the result of the last action, to show once.
        is_live: whether the browser shall ask for live updates.
        is_update: whether this is one of them. Then only the content is rendered.
    """

    def __init__(self, request: Request, *, is_live: bool = False, is_update: bool = False) -> None:
        self.request = request
        self.visit = visit_of(request)
        self.connections: Connections = request.app.state.connections
        self.is_live = is_live
        self.is_update = is_update
        self.notice: str | None = None
        self._has_empty_state = False
        self._seconds_behind = 0

    @property
    def section(self) -> str:
        """The path of the main page to which this page belongs."""
        first = path_of(self.request).removeprefix("/").partition("/")[0]
        return "/jobs" if first == "bulk" else f"/{first}"

    @property
    def user(self) -> str | None:
        """The user's name, or None if nobody is signed in."""
        access = self.visit.access
        return access.name if access.is_signed_in else None

    @property
    def csrf(self) -> str:
        """The value of the hidden field `csrf`, which each form needs."""
        return _CSRF

    @property
    def problems(self) -> list[Finding] | None:
        """What is wrong now, the worst first. None if it is not known yet, or hidden from this user."""
        found = self.connections.problems() if self.allows(Scope.VIEW) else None
        return visible_errors(self.visit.access, found)

    def allows(self, scope: str, queue: str | None = None) -> bool:
        """Whether the user may do something in a queue, or in all queues if it is None."""
        return self.visit.access.allows(scope, queue)

    def url(self, path: str, /, **query: object) -> str:
        """The address of a page, below the prefix of a proxy. Parameters that are None are left out."""
        given = {name: value for name, value in query.items() if value is not None}
        address = self.request.scope.get("root_path", "") + quote(escape_dots(path), safe="/:@+=-._~")
        return f"{address}?{urlencode(given, doseq=True)}" if given else address

    def here(self, /, **changes: object) -> str:
        """The address of this page with other query parameters. None removes one."""
        query: dict[str, list[str]] = {}
        for name, value in self.request.query_params.multi_items():
            if name != _UPDATES:
                query.setdefault(name, []).append(value)
        return self.url(path_of(self.request), **{**query, **changes})

    @property
    def updates(self) -> str:
        """The address of the live updates of this page."""
        return self.here(**{_UPDATES: 1})

    @property
    def sign_in(self) -> str:
        """The address of the sign-in page. It leads back here, unless the address would be too long."""
        address = self.url("/sign-in", next=self.here())
        return address if len(address) <= MAX_URL_BYTES else self.url("/sign-in")

    def static(self, name: str) -> str:
        """The address of a static file."""
        return self.url(static_path(name))

    def render(self, template: str, variables: Variables) -> str:
        """Render a template, with the errors in its variables as the user may see them."""
        access, queue = self.visit.access, self.request.path_params.get("queue")
        shown = {name: visible_errors(access, value, queue) for name, value in variables.items()}
        return _show_bidi_controls(_environment.get_template(template).render(page=self, **shown))

    def empty_state(self, caller: Callable[[], Markup]) -> Markup:
        """For `{% call %}` around the text for an empty list, which may be wrong if Postgres is behind."""
        self._has_empty_state = True
        text = _BEHIND.format(seconds(self._seconds_behind)) if self._seconds_behind else caller()
        return Markup('<div class="card empty">{}</div>').format(text)

    async def render_with_lag(self, template: str, variables: Variables) -> str:
        """Render a template. If it has an `empty_state`, ask the log how far Postgres is behind."""
        self._seconds_behind = 0
        html = self.render(template, variables)
        if self._has_empty_state:
            self._has_empty_state = False
            self._seconds_behind = await self.connections.seconds_behind()
        return self.render(template, variables) if self._seconds_behind else html

    def finish(self, html: str) -> str:
        """Insert the session's CSRF token."""
        return html.replace(_CSRF, self.visit.signer.csrf_token(self.visit.access.owner))

    def response(self, template: str, variables: Variables, status: int = 200) -> Response:
        """The page as a response."""
        return HTMLResponse(self.finish(self.render(template, variables)), status)

    async def take_notice(self) -> None:
        """Find the notice of the last action, and wait until Postgres shows its effect."""
        notice = self.visit.signer.read("notice", self.request.cookies.get(self.notice_cookie, ""))
        if notice is not None:
            self.notice = notice["text"]
            if notice["position"] and not await self.connections.can_show(dict([notice["position"]])):
                self.notice += " This page will show it in a moment."
            self.connections.look_again()

    def back(self, notice: str, position: tuple[int, int] | None = None) -> Response:
        """Return to the page whose form was submitted, and show a notice there.

        Args:
            notice: what has happened.
            position: partition and sequence of the reply to a command. The page waits for them.
        """
        response = RedirectResponse(local_part(self.request.headers.get("referer", "")) or self.url("/"), 303)
        self.set_notice(response, notice, position)
        return response

    def set_notice(self, response: Response, notice: str, position: tuple[int, int] | None = None) -> None:
        """Show a notice on the page to which a response leads. Arguments as for `back`."""
        fields = {"text": notice[:_MAX_NOTICE_CHARS], "position": position}
        text = self.visit.signer.sign("notice", fields, seconds=NOTICE_SECONDS)
        self.set_cookie(response, self.notice_cookie, text, NOTICE_SECONDS)

    def set_cookie(self, response: Response, name: str, value: str, seconds: int) -> None:
        """Set a cookie that only this monitor gets. Without a value, delete it."""
        response.set_cookie(
            name,
            value,
            max_age=seconds if value else 0,
            path=self.request.scope.get("root_path") or "/",
            secure=self.request.scope.get("scheme") == "https",
            httponly=True,
            samesite="lax",  # a link from another site must open its page; the gate guards each change
        )

    @property
    def session_cookie(self) -> str:
        """The name of the cookie with the session."""
        return cookie_name(self.request, self.visit.signer, "session")

    @property
    def notice_cookie(self) -> str:
        """The name of the cookie with the result of the last action."""
        return cookie_name(self.request, self.visit.signer, "notice")


async def _read(variable: object) -> object:
    """A variable of a template. If its query takes too long, using it in the template raises the error."""
    if not isawaitable(variable):
        return variable
    try:
        return await variable
    except QueryTimeout as error:
        late = error
        return StrictUndefined(exc=lambda _message: late)  # type: ignore[arg-type]  # Jinja expects a class


PageHandler: TypeAlias = Callable[[Page], Awaitable[Variables | Response]]


ActionHandler: TypeAlias = Callable[[Page], Awaitable[Response]]

ROUTES: Final[list[Route]] = []
"""All pages and actions."""


def page(
    path: str,
    template: str,
    *,
    scope: Scope | None = Scope.VIEW,
    has_queue_filter: bool = False,
    handler_checks_queues: bool = False,
    interval: float | None = 1.0,
) -> Callable[[PageHandler], PageHandler]:
    """Declare a page. Its handler returns the variables of the template, or a response.

    Args:
        path: the route, such as `/queues/{queue}`.
        template: a file in `templates`. It extends `layout.html`, or is a fragment that another page loads
            with `hx-get`.
        scope: what the user needs; None for a page that everybody may see. It applies to the queue in the
            path. Without one, the scope must be granted for all queues.
        has_queue_filter: whether the page shows nothing of other queues if there is a `queue` in the query.
            Then the scope applies to that one.
        handler_checks_queues: whether the handler itself leaves out the queues without the scope.
        interval: the minimum number of seconds between two live updates. None disables them.
    """

    def declare(handler: PageHandler) -> PageHandler:
        async def read(page: Page) -> Variables | Response:
            found = await handler(page)
            if isinstance(found, Response):
                return found
            return dict(zip(found, await gather(map(_read, found.values())), strict=True))

        async def respond(request: Request) -> Response:
            if has_queue_filter and scope is Scope.VIEW and (narrowed := await _to_own_queue(Page(request))):
                return narrowed
            require(
                request, scope, has_queue_filter=has_queue_filter, handler_checks_queues=handler_checks_queues
            )
            if interval is not None and _UPDATES in request.query_params:
                return _stream(request, read, template, interval)
            page = Page(request, is_live=interval is not None)
            await page.take_notice()
            found = await read(page)
            if isinstance(found, Response):
                response = found
            else:
                response = HTMLResponse(page.finish(await page.render_with_lag(template, found)))
            if page.notice is not None:
                page.set_cookie(response, page.notice_cookie, "", 0)
            return response

        _add_route(path, respond, scope, "GET")
        return handler

    return declare


async def _to_own_queue(page: Page) -> Response | None:
    """Lead a browser whose user may view only some queues from a list of all queues to that of one."""
    patterns = page.visit.access.grants.queues(Scope.VIEW)
    if page.visit.access.channel != "web" or any(page.request.query_params.getlist("queue")):
        return None
    if not patterns or page.allows(Scope.VIEW):
        return None
    names = [pattern for pattern in patterns if "*" not in pattern]
    if not names:
        projection = await page.connections.tables(Writes.NONE)
        found = await projection.read(queues.busiest, wall_clock(), limit=1, patterns=patterns)
        names = [load.settings.queue for load in found.loads]
    return RedirectResponse(page.here(queue=names[0]) if names else page.url("/queues"), 303)


def action(
    path: str, *, scope: Scope | None, has_queue_filter: bool = False
) -> Callable[[ActionHandler], ActionHandler]:
    """Declare what a submitted form does. Its handler mostly returns `page.back(…)`."""

    def declare(handler: ActionHandler) -> ActionHandler:
        async def respond(request: Request) -> Response:
            require(request, scope, has_queue_filter=has_queue_filter)
            return await handler(Page(request))

        _add_route(path, respond, scope, "POST")
        return handler

    return declare


def _add_route(
    path: str, respond: Callable[[Request], Awaitable[Response]], scope: Scope | None, method: str
) -> None:
    route = Route(path, respond, methods=[method])
    route.scope = scope  # type: ignore[attr-defined]  # for the test that tries each route with each scope
    ROUTES.append(route)


def _stream(request: Request, handler: PageHandler, template: str, interval: float) -> Response:
    """The live updates of a page."""
    page = Page(request, is_update=True)
    live: Live = request.app.state.live
    access = page.visit.access

    async def render() -> str:
        found = await handler(page)
        return "" if isinstance(found, Response) else await page.render_with_lag(template, found)

    events = live.stream((page.here(), access.grants), access.owner, render, page.finish, interval=interval)
    return EventStream(request, events)


def local_part(address: str) -> str:
    """The path and query of an address, without the host, which may be another web site's."""
    try:
        parts = urlsplit(address)
    except ValueError:
        return ""
    path = quote(parts.path, safe="/:@+=-._~%").lstrip("/")
    return f"/{path}{'?' if parts.query else ''}{parts.query}" if address else ""


def _way_around(page: Page, problem: Problem) -> str | None:
    """Where to lead a browser instead of showing a problem."""
    path = path_of(page.request)
    if problem.status == 401:
        return page.sign_in
    if problem.status == 403 and path == "/" and page.visit.access.grants.queues(Scope.VIEW):
        return page.url("/queues")
    if problem.status == 404 and path.endswith("/") and path != "/":
        return local_part(f"{page.url('/' + path.strip('/'))}?{page.request.url.query}")
    return None


def error_response(request: Request, problem: Problem) -> Response:
    """An error as a problem document, or as a page for browsers."""
    is_for_people = "text/html" in request.headers.get("accept", "") and "tidelog.visit" in request.scope
    if not is_for_people or path_of(request).startswith(API):
        return problem.response()
    page = Page(request)
    if _UPDATES in request.query_params:
        # The browser asks again, perhaps for days: a tab stays open when its session has expired.
        text = b"retry: 10000\n" + event(problem.detail, name="unavailable")
        return Response(text, media_type="text/event-stream")
    if request.headers.get("hx-request-type") == "partial":  # for a part of a page
        return HTMLResponse(f"<p>{_with_code(problem.detail)}</p>", problem.status)
    if request.method == "GET" and (address := _way_around(page, problem)):
        return RedirectResponse(address, 303)
    if request.method == "POST" and is_own_address(request, request.headers.get("referer", "")):
        back = page.back(problem.detail)  # reloading a page at this address would send the form again
        if "hx-request" in request.headers:  # htmx shall open the page, not insert a part of it
            back.status_code = problem.status
            back.headers["HX-Redirect"] = back.headers["Location"]
        return back
    response = page.response("error.html", {"problem": problem}, problem.status)
    response.headers.update(problem.headers)
    return response
