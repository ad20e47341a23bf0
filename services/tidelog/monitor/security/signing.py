"""Signed strings: browser sessions, sign-in links, CSRF tokens, and notices after an action.

Every monitor with the same secret accepts them. Only links that were used are stored, in Postgres.
"""

import hashlib
import hmac
import secrets
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Any, Final
from urllib.parse import urlencode

import orjson

SESSION_SECONDS: Final = 7 * 24 * 3_600
LINK_SECONDS: Final = 600
NOTICE_SECONDS: Final = 30
_HOUR: Final = 3_600
_CSRF_HOURS: Final = 24
"""A page may stay open this long before its buttons need a reload."""


class Signer:
    """Signs strings with the secret of the access file."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret

    def sign(self, purpose: str, fields: dict[str, Any], *, seconds: float) -> str:
        """Write the fields as a signed string, which is valid for this long and only for this purpose."""
        body = _base64(orjson.dumps({**fields, "until": time.time() + seconds}))
        return f"{body}.{self._mac(purpose, body)}"

    def read(self, purpose: str, text: str) -> dict[str, Any] | None:
        """The fields of a signed string. None if it is invalid or has expired."""
        body, _, mac = text.partition(".")
        if not hmac.compare_digest(mac.encode(), self._mac(purpose, body).encode()):
            return None
        fields: dict[str, Any] = orjson.loads(urlsafe_b64decode(body + "=" * (-len(body) % 4)))
        return fields if time.time() < fields["until"] else None

    def csrf_token(self, session: str) -> str:
        """A token that proves that a form came from a page of this session."""
        hour = int(time.time()) // _HOUR
        return f"{hour}.{self._mac('csrf', f'{hour} {session}')}"

    def is_csrf_token(self, session: str, token: str) -> bool:
        """Whether the token belongs to this session and is at most a day old."""
        hour, _, mac = token.partition(".")
        is_ours = hmac.compare_digest(mac.encode(), self._mac("csrf", f"{hour} {session}").encode())
        return is_ours and time.time() // _HOUR - int(hour) <= _CSRF_HOURS

    @property
    def installation(self) -> str:
        """A suffix for cookie names, because browsers share cookies between all ports of a host."""
        return self._mac("installation", "")[:8]

    def _mac(self, purpose: str, text: str) -> str:
        message = f"{purpose}:{text}".encode("utf-8", "surrogateescape")
        return _base64(hmac.digest(self._secret, message, hashlib.sha256))


def sign_in_link(address: str, signer: Signer, name: str) -> str:
    """A link that signs a user in once, within ten minutes, with all scopes."""
    code = signer.sign("link", {"id": secrets.token_hex(8), "name": name}, seconds=LINK_SECONDS)
    return f"{address}/sign-in?{urlencode({'code': code})}"


def _base64(value: bytes) -> str:
    return urlsafe_b64encode(value).rstrip(b"=").decode()
