"""What Tidelog changes in aiokafka's connection to one broker."""

import asyncio

from aiokafka.conn import AIOKafkaConnection, CloseReason, OAuthAuthenticator

from tidelog.log.kafka.tokens import NoToken


class CheckedConnection(AIOKafkaConnection):  # type: ignore[misc] # aiokafka ships no types
    """A connection that notices a rejected token. aiokafka takes the broker's error for a success."""

    transport: asyncio.BaseTransport
    transferred = 0

    def close(self, reason: CloseReason | None = None, exc: Exception | None = None) -> asyncio.Future[None]:
        """Close without waiting for the broker to take unsent bytes, or to end TLS."""
        if self._writer is not None:
            self._writer.transport.abort()
        closed: asyncio.Future[None] = super().close(reason, exc)
        return closed

    def authenticator_oauth(self) -> OAuthAuthenticator:
        """The client's side of OAUTHBEARER."""
        return _Authenticator(sasl_oauth_token_provider=self._sasl_oauth_token_provider)


class _Authenticator(OAuthAuthenticator):  # type: ignore[misc] # aiokafka ships no types
    async def step(self, payload: bytes | None) -> object:
        if payload and b'"status"' in payload:  # RFC 7628, section 3.2.2
            raise NoToken(f"the broker rejected its token with {payload.decode(errors='replace')}")
        return await super().step(payload)
