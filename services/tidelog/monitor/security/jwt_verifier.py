"""Signed assertions: a proxy in front of the monitor sends a JWT with the name of its user."""

import asyncio
from typing import TYPE_CHECKING, Final

import jwt

from tidelog.monitor.problems import Problem

if TYPE_CHECKING:
    from tidelog.settings import Settings

_ALGORITHMS: Final = [
    "ES256",
    "ES384",
    "ES512",
    "EdDSA",
    "PS256",
    "PS384",
    "PS512",
    "RS256",
    "RS384",
    "RS512",
]
"""Only public-key algorithms. With a shared key, everybody who checks assertions could also sign them."""
_KEYS_SECONDS: Final = 3_600.0
"""How long the keys are cached. An unknown key id fetches them again, at most every 30 s."""
_FETCH_SECONDS: Final = 5.0
_CLOCKS_SECONDS: Final = 30.0


class JwtVerifier:
    """Verifies assertions with the keys that the proxy publishes."""

    def __init__(self, settings: Settings) -> None:
        self._issuer = settings.monitor_jwt_issuer
        self._audience = settings.monitor_jwt_audience
        self._keys = jwt.PyJWKClient(
            settings.monitor_jwt_keys or "",
            lifespan=_KEYS_SECONDS,
            timeout=_FETCH_SECONDS,
            headers={"User-Agent": "tidelog-monitor"},  # Cloudflare refuses urllib's default
        )

    async def read(self, text: str) -> tuple[str, list[str]]:
        """The user in an assertion, and their groups.

        Raises:
            Problem: 401 if the assertion is not valid, 503 if the keys cannot be read in time.
        """
        try:
            async with asyncio.timeout(2 * _FETCH_SECONDS):  # others may wait for the keys, too
                key = await asyncio.to_thread(self._keys.get_signing_key_from_jwt, text)
            claims = jwt.decode(
                text,
                key,
                _ALGORITHMS,
                audience=self._audience,
                issuer=self._issuer,
                leeway=_CLOCKS_SECONDS,
                options={"require": ["exp", "iss", "aud", "sub"]},
            )
        except jwt.PyJWKClientConnectionError, OSError, ValueError:
            raise Problem(
                503,
                f"{self._keys.uri} does not respond with the keys of the sign-in proxy. Try again later.",
                headers={"Retry-After": "5"},
            ) from None
        except jwt.PyJWTError as error:
            raise Problem(401, f"The assertion of the sign-in proxy is not valid: {error}.") from None
        groups = claims.get("groups")
        return str(claims.get("email") or claims["sub"]), groups if isinstance(groups, list) else []
