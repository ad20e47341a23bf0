"""What a partition remembers about claims (docs/contract/queues.md).

Nothing here is stored, so it does not survive a takeover.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from tidelog.core.state.queue import ParkedClaim, Queue
from tidelog.core.state.timers import Timers
from tidelog_events.commands import Claim
from tidelog_events.identity import QueueName, WorkerId
from tidelog_events.instants import Instant
from tidelog_events.retry import RetryPolicy

_MAX_IDS: Final = 100
"""How many ids are remembered. All workers of one application send the same id."""


@dataclass(slots=True)
class Parking:
    """The parked claims of all queues of a partition."""

    queues: dict[QueueName, Queue] = field(default_factory=dict)
    """The queues with parked claims."""
    wait_timers: Timers[tuple[int, QueueName, WorkerId]] = field(default_factory=Timers)
    """When the claims time out, by number, queue and worker."""
    queue_timers: Timers[QueueName] = field(default_factory=Timers)
    """When each of these queues can grant its next job."""
    next_number: int = 0

    def park(self, queue: Queue, claim: Claim, until: Instant, now: Instant) -> None:
        """Park a claim until a job is due, or until its wait times out."""
        parked = queue.parked[claim.worker_id] = ParkedClaim(self.next_number, claim)
        self.next_number += 1
        self.queues[queue.name] = queue
        self.wait_timers.set((parked.number, queue.name, claim.worker_id), until)
        self.set_queue_timer(queue, now)

    def unpark(self, queue: Queue, parked: ParkedClaim) -> None:
        """Remove a parked claim, which gets its reply now."""
        worker_id = parked.claim.worker_id
        del queue.parked[worker_id]
        self.wait_timers.set((parked.number, queue.name, worker_id), None)
        if not queue.parked:
            del self.queues[queue.name]
            self.queue_timers.set(queue.name, None)

    def set_queue_timer(self, queue: Queue, now: Instant) -> None:
        """Wake the parked claims of a queue when its first job is due, unless no job may be leased."""
        self.queue_timers.set(queue.name, queue.next_grant(now))


class KnownPolicies:
    """The retry policies that claims have declared, for the most recently used ids.

    An application may have hundreds, so a worker sends them once, and then only their id. An engine that does
    not know an id asks for the policies, and grants that claim no jobs.
    """

    __slots__ = ("_by_id",)

    def __init__(self) -> None:
        self._by_id: OrderedDict[str, dict[str, RetryPolicy]] = OrderedDict()

    def complete(self, claim: Claim) -> Claim:
        """Remember the policies of a claim. If it has only a known id, return it with that id's policies."""
        if claim.policies_id is None:
            return claim
        known = self._by_id.pop(claim.policies_id, None)
        policies = known if claim.policies is None else claim.policies
        if policies is None:
            return claim
        self._by_id[claim.policies_id] = policies
        if len(self._by_id) > _MAX_IDS:
            self._by_id.popitem(last=False)
        return replace(claim, policies=policies)
