"""Connecting to the brokers and disconnecting, within bounded times. aiokafka alone may wait forever."""

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import TypedDict

from aiokafka.errors import (
    ClusterAuthorizationFailedError,
    GroupAuthorizationFailedError,
    KafkaConnectionError,
    KafkaError,
    TopicAuthorizationFailedError,
    TransactionalIdAuthorizationFailed,
)

from tidelog.log.kafka.options import IDLE_MS, KAFKA_SCHEME, SESSION_SECONDS, Compression, KafkaSecurity
from tidelog.log.kafka.patches.client import BrokerClient, KnownBrokers
from tidelog.log.kafka.patches.client_logs import limited_logs
from tidelog.log.kafka.patches.lifecycle import Client, broker_client, cancel_tasks, use_broker_client
from tidelog.log.kafka.refusals import known_answer
from tidelog.log.kafka.sign_ins import SignIns
from tidelog.log.kafka.throttling import Throttling
from tidelog.log.kafka.tls import reloading_context
from tidelog.log.kafka.tokens import NoToken, Tokens, tokens_for
from tidelog.log.port import LogUnavailable
from tidelog.log.traffic import Traffic

REQUEST_SECONDS = 10.0
"""The longest wait for a client to connect, and for a response about topics and groups."""
CLOSE_SECONDS = 4.0
"""The longest wait for a client to deliver what was sent and to leave its group."""
_REQUEST_TIMEOUT_MS = 15_000
"""A connection is replaced if it has been silent for this long."""

ACCESS_DENIED = (
    ClusterAuthorizationFailedError,
    GroupAuthorizationFailedError,
    TopicAuthorizationFailedError,
    TransactionalIdAuthorizationFailed,
)
GRANT_ACCESS = "Grant this user the ACLs that its role needs; docs/production.md lists them."

logger = logging.getLogger("tidelog.log")


class ClientOptions(TypedDict, total=False):
    """Parameters that all clients of aiokafka take."""

    bootstrap_servers: str
    client_id: str
    request_timeout_ms: int
    connections_max_idle_ms: int
    security_protocol: str
    ssl_context: ssl.SSLContext
    sasl_mechanism: str
    sasl_plain_username: str
    sasl_plain_password: str
    sasl_oauth_token_provider: Tokens


@dataclass(frozen=True, slots=True)
class Connection:
    """Bootstrap servers and options, the same for every client of a log."""

    bootstrap: str
    security: KafkaSecurity
    compression: Compression = "none"
    session_seconds: float = SESSION_SECONDS
    client_id: str | None = None
    traffic: Traffic = field(default_factory=Traffic, init=False, repr=False)
    _brokers: KnownBrokers = field(default_factory=KnownBrokers, init=False, repr=False)
    throttling: Throttling = field(init=False, repr=False)
    sign_ins: SignIns = field(init=False, repr=False)
    _ssl_context: ssl.SSLContext | None = field(init=False, repr=False)
    _tokens: Tokens | None = field(init=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "_ssl_context", reloading_context(self.security))
        object.__setattr__(self, "throttling", Throttling(self.traffic))
        object.__setattr__(self, "sign_ins", SignIns(self.security))
        object.__setattr__(self, "_tokens", tokens_for(self.security))

    @property
    def address(self) -> str:
        """The log's address, as in `TIDELOG_LOG`."""
        return f"{KAFKA_SCHEME}{self.bootstrap}"

    @property
    def codec(self) -> str | None:
        """The `compression_type` of a producer."""
        return None if self.compression == "none" else self.compression

    def options(self, default_client_id: str | None = None) -> ClientOptions:
        """Parameters for a client of aiokafka. Without any client id, aiokafka chooses one."""
        options: ClientOptions = {
            "bootstrap_servers": self.bootstrap,
            "request_timeout_ms": _REQUEST_TIMEOUT_MS,
            "connections_max_idle_ms": IDLE_MS,
            "security_protocol": self.security.protocol,
        }
        if client_id := self.client_id or default_client_id:
            options["client_id"] = client_id
        if self._ssl_context is not None:
            options["ssl_context"] = self._ssl_context
        if self.security.uses_sasl:
            options["sasl_mechanism"] = self.security.mechanism
            options["sasl_plain_username"] = self.security.username or ""
            options["sasl_plain_password"] = self.security.password or ""
        if self._tokens is not None:
            options["sasl_oauth_token_provider"] = self._tokens
        return options

    def unavailable(
        self, action: str, error: BaseException | None = None, client: Client | None = None
    ) -> LogUnavailable:
        """The error for something that failed or took too long.

        Args:
            action: what was tried, such as "reading records".
            error: the cause.
            client: the client that tried it. A broker may have refused it until the timeout.
        """
        if isinstance(error, ACCESS_DENIED):
            denied = LogUnavailable(f"{self.address} denied access while {action}: {error}. {GRANT_ACCESS}")
            denied.is_denied = True
            return denied
        if isinstance(error, NoToken):
            refused = LogUnavailable(f"The token provider for {self.address} failed: {error.args[0]}.")
            refused.is_refusal = True
            return refused
        if answer := known_answer(error) or (None if client is None else broker_client(client).last_refusal):
            return LogUnavailable(f"{self.address} refused requests while {action}. {answer}")
        reason, detail = "did not respond", ""
        if isinstance(error, KafkaConnectionError):  # its text only repeats the address
            reason = "cannot be reached, or rejected the connection,"
        elif error is not None and not isinstance(error, TimeoutError):
            reason, detail = "failed", f": {error}"
        if failure := self.sign_ins.failure:
            refused = LogUnavailable(f"{self.address} failed while {action}{detail}. {failure}")
            refused.is_refusal = True
            return refused
        if (error is None or isinstance(error, TimeoutError)) and (cause := self.throttling.cause):
            return LogUnavailable(f"{self.address} was too slow while {action}. {cause}")
        return LogUnavailable(
            f"{self.address} {reason} while {action}{detail}. Check that the brokers are running, that this"
            " host can reach the addresses they advertise, and that the TLS and SASL settings are right."
        )

    def timeout_cause(self, client: Client) -> object:
        """What is known about why a client's append has timed out, or None."""
        return broker_client(client).last_refusal or self.sign_ins.failure or self.throttling.cause

    def closed(self) -> LogUnavailable:
        """The error for using something after it was closed."""
        return LogUnavailable(f"This connection to {self.address} is closed. Open a new one.")

    @contextmanager
    def explain_errors(self, action: str, client: Client | None = None) -> Iterator[None]:
        """Raise `LogUnavailable` for errors in a block that appends nothing."""
        try:
            with limited_logs():
                yield
        except (TimeoutError, OSError, KafkaError) as error:
            raise self.unavailable(action, error, client) from error

    @asynccontextmanager
    async def request(
        self, action: str, seconds: float | None = None, client: Client | None = None
    ) -> AsyncIterator[None]:
        """Like `explain_errors`, with a timeout: by default `REQUEST_SECONDS`."""
        with self.explain_errors(action, client):
            async with asyncio.timeout(seconds or REQUEST_SECONDS):
                yield

    async def start(self, client: Client, action: str) -> None:
        """Connect a new client, or close it again.

        Raises:
            LogUnavailable: no broker was ready within `REQUEST_SECONDS`.
        """
        use_broker_client(client)
        broker_client(client).on_sign_in = self.sign_ins.record
        broker_client(client).traffic = self.traffic
        broker_client(client).throttling = self.throttling
        broker_client(client).known_brokers = self._brokers
        try:
            async with self.request(action, client=client):
                await (client.bootstrap() if isinstance(client, BrokerClient) else client.start())
        except BaseException:
            await stop(client, seconds=0)
            raise


async def stop(client: Client, *, seconds: float = CLOSE_SECONDS) -> None:
    """Stop a client. If that takes longer than `seconds`, cancel whatever it is still doing."""
    # In a task, because a consumer that is stopped while it starts raises a CancelledError.
    with limited_logs():
        stopping = asyncio.create_task(client.close() if isinstance(client, BrokerClient) else client.stop())
    try:
        await asyncio.wait([stopping], timeout=seconds)
    finally:
        if not stopping.done() or stopping.cancelled() or stopping.exception() is not None:
            logger.debug("%r did not stop in time; cancelling its tasks", client)
            stopping.cancel()
            await cancel_tasks(client)
