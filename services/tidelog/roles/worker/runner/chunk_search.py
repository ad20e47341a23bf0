"""Chooses the calls for a chunk whose handler has `calls` (docs/contract/chunks.md#when-a-call-raises).

An exception does not say whether the service or an item has caused it. Only a call that succeeds shows that
the service works, so a chunk is split only after such a call.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tidelog.roles.worker.runner.chunk_call import Member

PAUSE: Final = None
PAUSE_SECONDS: Final = 1.0
"""Outlasts a limit on the requests in a second, and paces the calls during an outage."""


def search(*parts: list[Member]) -> Iterator[list[Member] | None]:
    """Yield the jobs of each call, or `PAUSE`. A job that still waits after its call has failed in it."""
    yield from parts
    if all(map(waiting, parts)):  # the service may have refused only for a moment
        yield PAUSE
        yield from parts
    if all(map(waiting, parts)) and any(len(part) > 1 for part in parts):
        probe = _probe([each for part in parts for each in waiting(part)])
        yield PAUSE
        yield [probe]
        if probe.failed_call is not None:
            return
    for part in parts:
        if half := len(left := waiting(part)) // 2:
            yield from search(left[:half], left[half:])


def waiting(members: list[Member]) -> list[Member]:
    """The members that have neither a result nor a request to stop."""
    return [each for each in members if not each.released.done()]


def _probe(members: list[Member]) -> Member:
    """The job to call alone. It may be the bad item, so each attempt takes another, in any worker."""
    retries = min(each.run.grant.charged for each in members) - 1
    return sorted(members, key=lambda each: each.run.key)[-retries % len(members)]
