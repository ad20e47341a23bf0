"""Remembers why new connections fail. aiokafka retries them, so its callers only see a timeout."""

import logging
import ssl
import time
from math import inf
from typing import Final

from aiokafka.errors import SaslAuthenticationFailed, UnsupportedSaslMechanismError

from tidelog.log.kafka.options import KafkaSecurity
from tidelog.log.kafka.tokens import NoToken
from tidelog.util.redaction import DEFAULT_REDACTOR
from tidelog_postgres.tls_errors import explain_tls

_RECENT_SECONDS: Final = 5.0
"""How long a failure counts. A client that needs the connection retries sooner."""
_LOG_SECONDS: Final = 60.0

_logger: Final = logging.getLogger("tidelog.log")


class SignIns:
    """The outcomes of TLS and SASL for all clients of a log."""

    def __init__(self, security: KafkaSecurity) -> None:
        self._security = security
        self._broker, self._failure, self._failed_at = "", "", -inf
        self._log_from = inf  # before the first success, the caller gets the error at once

    @property
    def failure(self) -> str | None:
        """Why a sign-in has just failed, and what to do. An outage is not such a failure."""
        return self._failure if time.monotonic() - self._failed_at < _RECENT_SECONDS else None

    def record(self, broker: str, error: Exception | None) -> None:
        """Record how an attempt to connect has ended."""
        now = time.monotonic()
        if error is not None and (reason := self._explain(error)):
            self._broker, self._failed_at = broker, now
            self._failure = f"Cannot sign in to the broker {broker}: {reason}."
            if now >= self._log_from:
                self._log_from = now + _LOG_SECONDS
                _logger.error("%s", self._failure)
        elif broker == self._broker:
            self._failed_at = -inf
        if error is None and self._log_from == inf:
            self._log_from = now

    def _explain(self, error: Exception) -> str | None:
        security = self._security
        if isinstance(error, NoToken):
            return f"the token provider failed: {error.args[0]}"
        if isinstance(error, UnsupportedSaslMechanismError):
            return f"it does not offer {security.mechanism}. Check TIDELOG_KAFKA_SASL_MECHANISM"
        if isinstance(error, SaslAuthenticationFailed):
            if security.mechanism == "OAUTHBEARER":
                return (
                    f"authentication failed with the token ({DEFAULT_REDACTOR(str(error))}). Check"
                    " TIDELOG_KAFKA_SASL_TOKEN_PROVIDER and TIDELOG_KAFKA_SASL_EXTENSIONS"
                )
            password = security.password or ""
            slip = "" if password == password.strip() else ", which begins or ends with whitespace"
            return (
                f"authentication failed for the user {security.username!r}. Check"
                f" TIDELOG_KAFKA_SASL_USERNAME and TIDELOG_KAFKA_SASL_PASSWORD{slip}"
            )
        if security.uses_tls and (reason := explain_tls(error, security.certificate_file)):
            return reason
        if isinstance(error, ssl.SSLCertVerificationError):
            return (
                f"its certificate was not verified: {error.verify_message}. Name its authority with"
                " TIDELOG_KAFKA_CA_FILE, and use the host name in the certificate"
            )
        return None
