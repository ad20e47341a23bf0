"""Options of a Kafka cluster: security and replication. This module does not need aiokafka."""

import ssl
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Literal

from tidelog.log.port import LogError

KAFKA_SCHEME = "kafka://"

DEFAULT_REPLICATION = 3
"""The default replication factor. Two brokers may fail without loss, and one without interruption."""

SESSION_SECONDS = 6.0
"""How soon a crashed member of a group loses its partitions. Brokers allow no less by default."""

IDLE_MS = 180_000
"""Idle connections are closed before a load balancer silently drops them, as Azure's do after 4 minutes."""

Protocol = Literal["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"]
Mechanism = Literal["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"]
Compression = Literal["gzip", "snappy", "lz4", "zstd", "none"]
TokenProvider = Callable[[], str | Awaitable[str]]


class WrongKafkaOptions(LogError):
    """An option of the Kafka cluster cannot be used."""


@dataclass(frozen=True, slots=True)
class KafkaSecurity:
    """TLS and SASL. The default is neither.

    Attributes:
        protocol: Kafka's `security.protocol`.
        ca_file: a PEM file with trusted certificate authorities. Default: the system's.
        certificate_file, key_file: PEM files with a client certificate and its key, if the brokers require
            one.
        mechanism, username, password: for the SASL protocols.
        token_provider: for OAUTHBEARER, instead of user name and password: a function that returns a valid
            token, or its name as `module:function`. It is called for each new connection.
        extensions: for OAUTHBEARER: names and values that are sent with each token (KIP-342).
    """

    protocol: Protocol = "PLAINTEXT"
    ca_file: str | None = None
    certificate_file: str | None = None
    key_file: str | None = None
    mechanism: Mechanism = "PLAIN"
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    token_provider: TokenProvider | str | None = field(default=None, repr=False)
    extensions: tuple[tuple[str, str], ...] = field(default=(), repr=False)

    def __post_init__(self) -> None:
        if self.uses_sasl and self.mechanism == "OAUTHBEARER":
            if self.token_provider is None:
                raise WrongKafkaOptions("The SASL mechanism OAUTHBEARER needs a token provider. Set one.")
        elif self.uses_sasl and not (self.username and self.password):
            raise WrongKafkaOptions(
                f"The security protocol {self.protocol} needs a user name and a password. Set both, or use"
                " SSL or PLAINTEXT."
            )
        if self.key_file is not None and self.certificate_file is None:
            raise WrongKafkaOptions(
                f"The key {self.key_file!r} needs its certificate. Set the certificate file, too."
            )

    @property
    def uses_sasl(self) -> bool:
        """Whether the client authenticates with a password or a token."""
        return self.protocol in {"SASL_PLAINTEXT", "SASL_SSL"}

    @property
    def uses_tls(self) -> bool:
        """Whether connections are encrypted."""
        return self.protocol in {"SSL", "SASL_SSL"}

    def ssl_context(self) -> ssl.SSLContext | None:
        """The TLS context; None without encryption.

        Raises:
            WrongKafkaOptions: a file cannot be read, or is not PEM.
        """
        if not self.uses_tls:
            return None
        try:
            context = ssl.create_default_context(cafile=self.ca_file)
            if self.certificate_file is not None:
                context.load_cert_chain(self.certificate_file, self.key_file)
        except OSError as error:  # ssl.SSLError is one, too
            named = [name for name in (self.ca_file, self.certificate_file, self.key_file) if name]
            raise WrongKafkaOptions(
                f"The TLS files {', '.join(named)} cannot be used: {error}. They must be readable PEM files."
            ) from error
        return context


@dataclass(frozen=True, slots=True)
class KafkaReplication:
    """The replication of new topics.

    Attributes:
        factor: the replication factor. Default: 3, or the number of brokers if there are fewer.
        min_insync: `min.insync.replicas`, the replicas that must have a record before an append succeeds.
            Default: the replication factor minus one, so that one broker may be offline, but at least 1.
    """

    factor: int | None = None
    min_insync: int | None = None

    def for_brokers(self, brokers: int) -> tuple[int, int]:
        """The replication factor and `min.insync.replicas` for a number of brokers.

        Raises:
            WrongKafkaOptions: the cluster has fewer brokers, or `min_insync` is larger than the factor.
        """
        factor = self.factor if self.factor is not None else min(DEFAULT_REPLICATION, brokers)
        min_insync = self.min_insync if self.min_insync is not None else max(1, factor - 1)
        if not 1 <= factor <= brokers:
            raise WrongKafkaOptions(
                f"The replication factor is {factor}, but the cluster has {brokers} brokers. Set it to 1 to"
                f" {brokers}."
            )
        if not 1 <= min_insync <= factor:
            raise WrongKafkaOptions(
                f"min.insync.replicas is {min_insync}, but the replication factor is {factor}. Set it to 1 to"
                f" {factor}."
            )
        return factor, min_insync


@dataclass(frozen=True, slots=True)
class KafkaOptions:
    """All options of a cluster. The default `compression` is the codec that every client can read."""

    security: KafkaSecurity = field(default_factory=KafkaSecurity)
    replication: KafkaReplication = field(default_factory=KafkaReplication)
    compression: Compression = "gzip"
    session_seconds: float = SESSION_SECONDS
    client_id: str | None = None
