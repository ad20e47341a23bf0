"""Signing in, with a token or a link, and signing out."""

from __future__ import annotations

import secrets

from starlette.responses import RedirectResponse, Response

from tidelog.monitor.rendering.page import Page, Variables, action, local_part, page
from tidelog.monitor.security.gate import address_of
from tidelog.monitor.security.sessions import Sessions
from tidelog.monitor.security.signing import SESSION_SECONDS
from tidelog_projections.read.queries import use_link


@page("/sign-in", "sign_in.html", scope=None, interval=None)
async def sign_in(page: Page) -> Variables | Response:
    """A form for a token. With the code of a link, it starts a session instead."""
    query = page.request.query_params
    after = local_part(query.get("next", "")) or page.url("/")
    if "code" not in query:
        return {"next": after, "error": None, "is_done": False}
    link = page.visit.signer.read("link", query["code"])
    if link is None or not await (await page.connections.projection()).read(use_link, link["id"]):
        page.visit.failures.count(address_of(page.request))
        error = "This link has been used, is more than ten minutes old, or comes from another folder."
        return {"next": after, "error": error, "is_done": False}
    # Not a redirect: if a page of another site has the link, browsers would not send the new cookie with it.
    response = page.response("sign_in.html", {"next": after, "error": None, "is_done": True})
    await _start_session(page, response, name=link["name"], token=None)
    return response


@action("/sign-in", scope=None)
async def submit_token(page: Page) -> Response:
    """Start a session for a token."""
    after = local_part(page.visit.form.get("next", "")) or page.url("/")
    token = page.visit.rules.token(page.visit.form.get("token", "").strip())
    if token is None:
        page.visit.failures.count(address_of(page.request))
        error = "This token is unknown or has expired."
        return page.response("sign_in.html", {"next": after, "error": error, "is_done": False}, 401)
    response = RedirectResponse(after, 303)
    await _start_session(page, response, name=token.name, token=token.sha256)
    return response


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


async def _start_session(page: Page, response: Response, *, name: str, token: str | None) -> None:
    # Always with a new id, so that nobody can give a user a session that they know.
    session_id = secrets.token_hex(16)
    await _end_session(page)  # nobody could sign out of the old one any more
    page.request.app.state.sessions.remember(session_id)
    fields = {"id": session_id, "name": name, "token": token}
    session = page.visit.signer.sign("session", fields, seconds=SESSION_SECONDS)
    page.set_cookie(response, page.session_cookie, session, SESSION_SECONDS)
