"""Connects a client in the background, so that a web server can start while the log is away."""

import asyncio
import logging
import time
from typing import Final

from tidelog.client.sending.exchange import Exchange
from tidelog.log.address import is_outage
from tidelog.log.port import LogUnavailable
from tidelog.util.clock import Reminder, pause

_logger: Final = logging.getLogger("tidelog.client.client")

_RETRY_SECONDS: Final = 0.5
_REFUSED_SECONDS: Final = 10.0
"""Many failed sign-ins may lock the account."""


class Connecting:
    """The first connection of an exchange. Until it is made, nobody knows the number of partitions."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._partitions = 0
        self._error: Exception | None = None
        self._has_tried, self._is_over = asyncio.Event(), asyncio.Event()

    @property
    def is_connected(self) -> bool:
        """Whether the log has responded."""
        return self._partitions > 0

    @property
    def partitions(self) -> int:
        """The number of partitions. Raises `LogUnavailable` while it is unknown."""
        if not self._partitions:
            reason = self._error or "The log has not responded."
            raise LogUnavailable(f"This client has not reached the log yet, so nothing was sent. {reason}")
        return self._partitions

    async def run(self) -> None:
        """Try until the log responds."""
        reminder = Reminder()
        try:
            while not self._partitions:
                try:
                    log = await self._exchange.log()
                    self._partitions = await log.partitions(self._exchange.topics.commands)
                except Exception as error:  # noqa: BLE001  `check` raises it, and calls name it
                    self._error = error
                    self._has_tried.set()
                    is_refused = isinstance(error, LogUnavailable) and not is_outage(error)
                    await asyncio.sleep(_REFUSED_SECONDS if is_refused else _RETRY_SECONDS)
                    _logger.log(reminder.log_level, "The client waits for the log. %s", error)
        finally:
            self._has_tried.set()
            self._is_over.set()

    async def check(self, timeout: float) -> None:
        """Wait for the first try, and raise its error unless that is an outage."""
        await pause(self._has_tried, timeout)
        if self._error is not None and not is_outage(self._error):
            raise self._error

    async def wait(self, timeout: float) -> float:
        """Wait for the connection, and return the seconds that are left. Raises `LogUnavailable`."""
        if self._partitions:
            return timeout
        deadline = time.monotonic() + timeout
        await pause(self._is_over, timeout)
        _ = self.partitions  # raises if it is not connected
        return max(deadline - time.monotonic(), 0.0)
