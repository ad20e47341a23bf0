"""Tells the operator that a quota of the cluster slows this process down."""

import logging
import time
from typing import Final

from tidelog.log.traffic import Traffic
from tidelog.util.clock import Reminder

_SHORTEST_SECONDS: Final = 0.1
"""A shorter pause is honoured, but is worth no smaller transactions, and by itself no warning."""
_PERIOD_SECONDS: Final = 60.0
_SUM_SECONDS: Final = 5.0
"""Short pauses are reported when they add up to this within a period."""
_NOTICEABLE_SECONDS: Final = 1.0
"""A shorter pause does not explain a timeout."""

_logger: Final = logging.getLogger("tidelog.log")


class Throttling:
    """The pauses that brokers have demanded from the clients of a log. It logs one warning a minute."""

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self._longest = ""
        self._reminder = Reminder()
        self._period_began = self._short_seconds = 0.0

    @property
    def cause(self) -> str | None:
        """What to add to the message of a timeout, if a quota may have caused it."""
        return self._longest if self._traffic.throttle_seconds >= _NOTICEABLE_SECONDS else None

    def note(self, client_id: str, broker: int, request: str, seconds: float) -> None:
        """Record the throttle time of a response."""
        is_short = seconds < _SHORTEST_SECONDS
        if is_short and self._add_short(seconds) < _SUM_SECONDS:
            return
        total = f" Such pauses have taken {self._short_seconds:.0f} s within a minute." if is_short else ""
        if seconds >= self._traffic.throttle_seconds:
            self._longest = (
                f"A quota throttles the client.id {client_id!r}: broker {broker} demanded a pause of"
                f" {seconds:g} s after a {request}. Ask the cluster's administrator for a higher quota."
            )
        if not is_short:
            self._traffic.note_throttle(seconds)
        _logger.log(self._reminder.log_level, "%s%s", self._longest, total)

    def _add_short(self, seconds: float) -> float:
        """Returns the sum of the short pauses in this period."""
        if (now := time.monotonic()) - self._period_began > _PERIOD_SECONDS:
            self._period_began, self._short_seconds = now, 0.0
        self._short_seconds += seconds
        return self._short_seconds
