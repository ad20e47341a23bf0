"""A log in memory that passes the conformance suite. Each `MemoryLog` is a connection to a `MemoryStore`."""

from tests.log.memory.log import MemoryLog
from tests.log.memory.store import MemoryStore

__all__ = ["MemoryLog", "MemoryStore"]
