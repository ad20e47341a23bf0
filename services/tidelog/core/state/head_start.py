"""How long the watches that were told of a job have to claim it, before the engine tells more of them.

Their workers may be dead or busy, so the head start should be short. But if it is shorter than a round trip,
each job costs the claims of many workers, which slows a slow log further.

So the engine measures the time from a reply without jobs to the worker's next claim. A quick answer proves
that the log is quick. A late one proves little, since the worker may have been busy. Only after a *miss*,
a claim that did not wait and found no job, does a worker send its watch at once, whatever its slots.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Final

from tidelog_events.commands import Claim
from tidelog_events.identity import QueueName, WorkerId
from tidelog_events.instants import Instant, Micros

_SHORTEST: Final = Micros(60_000)
_LONGEST: Final = Micros(200_000)
"""With round trips of up to 250 ms, a job gets past a hundred dead workers within a second."""
_MAX_REPLIES: Final = 100


@dataclass(slots=True)
class HeadStart:
    """The head start in a partition: one and a half round trips, within bounds."""

    length: Micros = _SHORTEST
    _replies: OrderedDict[tuple[WorkerId, QueueName], tuple[Instant, bool]] = field(
        default_factory=OrderedDict
    )
    """When the latest replies without jobs were sent, and whether each was a miss."""

    def note_reply(self, claim: Claim, now: Instant, *, is_miss: bool) -> None:
        """Begin to measure, at a reply without jobs."""
        self._replies[claim.worker_id, claim.queue] = now, is_miss
        if len(self._replies) > _MAX_REPLIES:
            self._replies.popitem(last=False)

    def note_claim(self, claim: Claim, now: Instant) -> None:
        """Adjust the length if this claim answers a reply. One late answer can only double it."""
        if (reply := self._replies.pop((claim.worker_id, claim.queue), None)) is None:
            return
        sent_at, is_miss = reply
        if claim.watch or not is_miss:  # another claim may have been on its way, or may follow a sleep
            most = min(2 * self.length, _LONGEST) if is_miss else self.length
            self.length = Micros(max(_SHORTEST, min(3 * (now - sent_at) // 2, most)))
