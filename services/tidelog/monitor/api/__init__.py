"""Owns: the HTTP API, `/api/v1`. Importing the modules adds their operations to `V1`.
May use: `security`, `operations.py` and `connections.py`.
Start at: `common.py`.
"""

from tidelog.monitor.api import commands, events, keys, lists, reading, usage
from tidelog.monitor.api.common import V1

__all__ = ["V1", "commands", "events", "keys", "lists", "reading", "usage"]
