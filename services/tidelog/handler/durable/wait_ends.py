"""Keeps the end of a sleep or a timeout that has begun beside a running step, whatever ends the attempt.

The engine learns of a wait when the job is suspended for it, and a running step prevents that. So the attempt
stores the ends with the job, and its next grant has them. They take no place and set no timer, so one that
loses its race leaves nothing behind.
"""

from collections import Counter
from hashlib import blake2b
from typing import NamedTuple

from tidelog_events.instants import Instant
from tidelog_events.replies import Grant
from tidelog_events.steps import NamedWait


class WaitEnd(NamedTuple):
    """The end of a wait, under its key in `wait_ends`. `is_granted` if an earlier attempt has stored it."""

    key: str
    until: Instant
    is_granted: bool


class WaitEnds:
    """Finds the ends of the waits of one attempt."""

    def __init__(self, grant: Grant) -> None:
        self._granted = grant.wait_ends or {}
        self._open_waits = grant.open_waits or {}
        self._uses: Counter[str] = Counter()

    def of(self, name: str, wait: NamedWait) -> WaitEnd | None:
        """The end of the wait of the operation `name`. None if the job was suspended for that wait."""
        self._uses[name] += 1  # a handler may wait for a signal again
        if wait.name in self._open_waits:
            return None
        key = blake2b(f"{self._uses[name]}:{name}".encode(), digest_size=8).hexdigest()
        return WaitEnd(key, self._granted.get(key, wait.until), key in self._granted)
