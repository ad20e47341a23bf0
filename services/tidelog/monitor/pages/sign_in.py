"""Signing in, with a token or a link, and signing out."""

import secrets
from typing import Final

from starlette.responses import RedirectResponse, Response

from tidelog.client.freshness import Writes
from tidelog.monitor.rendering.page import Page, Variables, action, local_part, page
from tidelog.monitor.security.gate import UNUSABLE, address_of, cookie_name
from tidelog.monitor.security.sessions import Sessions
from tidelog.monitor.security.signing import LINK_SECONDS, SESSION_SECONDS
from tidelog_projections.read.queries import use_link

_MAX_REMEMBERED_CHARS: Final = 2_000
"""Browsers drop cookies with more than 4,096 bytes."""


@page("/sign-in", "sign_in.html", scope=None, interval=None)
async def sign_in(page: Page) -> Variables | Response:
    """A form for a token. With the code of a link, it starts a session instead."""
    query = page.request.query_params
    wanted = local_part(query.get("next", ""))
    after = wanted or _remembered_page(page)
    if "code" not in query:
        response = page.response("sign_in.html", {"next": after, "error": None})
        if 0 < len(wanted) <= _MAX_REMEMBERED_CHARS:  # a link, which the user may fetch now, names no page
            text = page.visit.signer.sign("next", {"path": wanted}, seconds=LINK_SECONDS)
            page.set_cookie(response, _next_cookie(page), text, LINK_SECONDS)
        return response
    link = page.visit.signer.read("link", query["code"])
    if link is None or not await (await page.connections.tables(Writes.NONE)).read(use_link, link["id"]):
        if page.visit.access.session:  # for example, a second click on the same link
            return RedirectResponse(after, 303)
        error = "This link has been used, is more than ten minutes old, or comes from another folder."
        return {"next": after, "error": _refusal(page, error)}
    return await _start_session(page, after, name=link["name"], token=None)


def _next_cookie(page: Page) -> str:
    return cookie_name(page.request, page.visit.signer, "next")


def _remembered_page(page: Page) -> str:
    """The page that has recently sent the user to the sign-in, or else the front page."""
    found = page.visit.signer.read("next", page.request.cookies.get(_next_cookie(page), ""))
    return page.url("/") if found is None else str(found["path"])


def _refusal(page: Page, cause: str) -> str:
    """Count a failed sign-in, and return its message."""
    page.visit.failures.count(address_of(page.request))
    return cause if page.visit.rules.is_usable else UNUSABLE


@action("/sign-in", scope=None)
async def submit_token(page: Page) -> Response:
    """Start a session for a token."""
    after = local_part(page.visit.form.get("next", "")) or page.url("/")
    token = page.visit.rules.token(page.visit.form.get("token", "").strip())
    if token is None:
        error = _refusal(page, "This token is unknown or has expired.")
        return page.response("sign_in.html", {"next": after, "error": error}, 401)
    return await _start_session(page, after, name=token.name, token=token.sha256)


@action("/sign-out", scope=None)
async def sign_out(page: Page) -> Response:
    """End the session, so that copies of its cookie stop working too."""
    response = RedirectResponse(page.url("/sign-in"), 303)
    page.set_cookie(response, page.session_cookie, "", 0)
    if not await _end_session(page):
        page.set_notice(
            response,
            "You are signed out here. But Postgres has not stored that yet, so other monitors would still "
            "accept a copy of your cookie. The log of the monitor has the cause.",
        )
    return response


async def _end_session(page: Page) -> bool:
    """End the session of the request, if it has one. False if other monitors do not know it yet."""
    sessions: Sessions = page.request.app.state.sessions
    # Not `access.session`, which is empty if Postgres could not confirm the session.
    session = page.visit.signer.read("session", page.request.cookies.get(page.session_cookie, ""))
    return session is None or await sessions.end(session["id"])


async def _start_session(page: Page, after: str, *, name: str, token: str | None) -> Response:
    """Start a session, and lead to the page `after`."""
    # Always with a new id, so that nobody can give a user a session that they know.
    session_id = secrets.token_hex(16)
    await _end_session(page)  # nobody could sign out of the old one any more
    page.request.app.state.sessions.remember(session_id)
    fields = {"id": session_id, "name": name, "token": token}
    session = page.visit.signer.sign("session", fields, seconds=SESSION_SECONDS)
    response = RedirectResponse(after, 303)
    page.set_cookie(response, page.session_cookie, session, SESSION_SECONDS)
    if _next_cookie(page) in page.request.cookies:
        page.set_cookie(response, _next_cookie(page), "", 0)
    return response
