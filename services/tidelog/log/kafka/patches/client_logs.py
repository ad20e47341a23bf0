"""Limits what aiokafka logs for Tidelog's clients to one warning a minute.

During an outage it logs each failed request, many times a second. Tidelog retries them, and raises an error
if that does not help. The application's own clients of aiokafka log as they always do.
"""

import logging
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_QUIET_SECONDS: Final = 60.0
_LOGGERS: Final = (
    "aiokafka",
    "aiokafka.cluster",
    "aiokafka.conn",
    "aiokafka.consumer.fetcher",
    "aiokafka.consumer.group_coordinator",
    "aiokafka.producer.sender",
)
"""The loggers that report failed requests. A filter does not apply to the children of its logger."""

_is_own_client: Final = ContextVar("is_own_client", default=False)


@contextmanager
def limited_logs() -> Iterator[None]:
    """Limit the warnings of this block, and of the tasks that are created in it."""
    token = _is_own_client.set(True)
    try:
        yield
    finally:
        _is_own_client.reset(token)


class _OneAMinute(logging.Filter):
    """Lets one warning or error a minute pass, as a warning. At the level DEBUG, all pass."""

    def __init__(self) -> None:
        super().__init__()
        self._passed_at = -math.inf

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.WARNING or record.exc_info or not _is_own_client.get():
            return True
        record.levelno, record.levelname = logging.WARNING, "WARNING"
        now = time.monotonic()
        if now - self._passed_at < _QUIET_SECONDS:
            return logging.getLogger(record.name).isEnabledFor(logging.DEBUG)
        self._passed_at = now
        return True


_FILTER: Final = _OneAMinute()
for _name in _LOGGERS:
    logging.getLogger(_name).addFilter(_FILTER)
