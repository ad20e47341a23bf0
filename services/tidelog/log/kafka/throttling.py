"""Tells the operator that a quota of the cluster slows this process down."""

from __future__ import annotations

import logging
import time
from math import inf
from typing import Final

from tidelog.log.traffic import Traffic

_QUIET_SECONDS: Final = 60.0
_SHORTEST_SECONDS: Final = 0.1
"""A shorter pause is honoured, but is worth neither a warning nor smaller transactions."""
_NOTICEABLE_SECONDS: Final = 1.0
"""A shorter pause does not explain a timeout."""

_logger: Final = logging.getLogger("tidelog.log")


class Throttling:
    """The pauses that brokers have demanded from the clients of a log. It logs one warning a minute."""

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self._longest = ""
        self._warned_at = -inf

    @property
    def cause(self) -> str | None:
        """What to add to the message of a timeout, if a quota may have caused it."""
        return self._longest if self._traffic.throttle_seconds >= _NOTICEABLE_SECONDS else None

    def note(self, client_id: str, broker: int, request: str, seconds: float) -> None:
        """Record the throttle time of a response."""
        if seconds < _SHORTEST_SECONDS:
            return
        if seconds >= self._traffic.throttle_seconds:
            self._longest = (
                f"A quota throttles the client.id {client_id!r}: broker {broker} demanded a pause of"
                f" {seconds:g} s after a {request}. Ask the cluster's administrator for a higher quota."
            )
        self._traffic.note_throttle(seconds)
        if time.monotonic() - self._warned_at >= _QUIET_SECONDS:
            self._warned_at = time.monotonic()
            _logger.warning("%s", self._longest)
