"""Tokens for SASL OAUTHBEARER, from a function of the application."""

import asyncio
import inspect
import pkgutil
import sys
from pathlib import Path
from typing import Final

from aiokafka.abc import AbstractTokenProvider
from aiokafka.errors import KafkaError

from tidelog.log.kafka.options import KafkaSecurity, TokenProvider, WrongKafkaOptions
from tidelog.util.redaction import DEFAULT_REDACTOR

_TOKEN_SECONDS: Final = 8.0
"""Less than a client waits for a connection, so that the error names the provider."""


class NoToken(KafkaError):  # type: ignore[misc] # aiokafka ships no types
    """The token provider failed. To aiokafka it is a connection attempt that may succeed later."""

    retriable = True


class Tokens(AbstractTokenProvider):  # type: ignore[misc] # aiokafka ships no types
    """Calls a token provider for each new connection. A plain function runs in a thread."""

    def __init__(self, provider: TokenProvider, extensions: dict[str, str]) -> None:
        self._provider = provider
        self._extensions = extensions

    def extensions(self) -> dict[str, str]:
        """The SASL extensions that aiokafka sends with the token."""
        return self._extensions

    async def token(self) -> str:
        """The token. Raises `NoToken`."""
        try:
            async with asyncio.timeout(_TOKEN_SECONDS):
                result = await asyncio.to_thread(self._provider)
                token: object = await result if inspect.isawaitable(result) else result
        except TimeoutError:
            raise NoToken(f"it did not return within {_TOKEN_SECONDS:g} s") from None
        except Exception as error:  # noqa: BLE001  the application's code
            raise NoToken(f"it raised {_described(error)}") from None
        if not isinstance(token, str):
            raise NoToken(f"it returned a {type(token).__name__}, not the token as a str")
        if not token.strip():
            raise NoToken("it returned an empty token")
        return token.strip()  # one that was read from a file ends with a line break


def tokens_for(security: KafkaSecurity) -> Tokens | None:
    """The source of tokens; None without OAUTHBEARER.

    Raises:
        WrongKafkaOptions: the provider is a name that cannot be imported.
    """
    provider = security.token_provider
    if provider is None or not security.uses_sasl or security.mechanism != "OAUTHBEARER":
        return None
    return Tokens(_load(provider) if isinstance(provider, str) else provider, dict(security.extensions))


def _load(name: str) -> TokenProvider:
    """Import `module:function`. The working directory is searched too, as for an application."""
    if (working_directory := str(Path.cwd())) not in sys.path:
        sys.path.append(working_directory)
    try:
        provider: TokenProvider = pkgutil.resolve_name(name)
    except Exception as error:  # noqa: BLE001  the application's code
        raise WrongKafkaOptions(
            f"The token provider {name!r} cannot be imported: {_described(error)}. Set"
            " TIDELOG_KAFKA_SASL_TOKEN_PROVIDER to MODULE:FUNCTION."
        ) from None
    if not callable(provider):
        raise WrongKafkaOptions(
            f"The token provider {name!r} is a {type(provider).__name__}, not a function."
        )
    return provider


def _described(error: Exception) -> str:
    """Describe a provider's error. It often quotes the request, so it is redacted and never chained."""
    return f"{type(error).__name__}: {DEFAULT_REDACTOR(str(error))}"
