"""Holds a few short jobs ahead, so that a slot waits only for the log between two jobs, not for the engine.

A claim from a backlog may bring *extra jobs*. They run in the slots of that claim, in the order of their
leases. A slot takes the next one as soon as the log has the outcome of its last job. So the log always shows
which jobs may have started, and a crash charges and repeats no more jobs than the worker has slots.
`core/rules/extra_jobs.py` relies on that.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from tidelog.roles.worker.driver.attempts import Attempts
from tidelog.roles.worker.driver.leases import Phase
from tidelog.roles.worker.driver.reports import Reports
from tidelog.roles.worker.driver_port import LeaseKey
from tidelog.roles.worker.outcomes import cancelled, unstarted
from tidelog_events.bounds import MAX_CLAIMED_JOBS
from tidelog_events.commands import Failure, Outcome, ReturnedOutcome, Success, Unroutable
from tidelog_events.identity import CommandId, QueueName
from tidelog_events.replies import ClaimReply, Grant

_START_SECONDS: Final = 0.5
"""No extra job starts later than this after its claim was sent. A pause or a new limit waits for as long."""
_HOLD_SECONDS: Final = 0.2
"""An extra job without a slot is released so long after its claim, and so never waits behind a slow one."""
_MAX_WORK_SECONDS: Final = 0.12
"""For how long the jobs of one claim are meant to occupy its slots. The rest of the hold is for outliers."""
_ROUND_TRIPS: Final = 10
"""With work for so many round trips, a slot waits for the engine for a tenth of its time."""
_SAMPLES: Final = 64
_MIN_SAMPLES: Final = 10
"""The first jobs to end are the shortest, so a few of them say little about the others."""
_SHORTEST_SECONDS: Final = 0.0001


class _Mean:
    """The mean of about the last `_SAMPLES` durations."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.count = 0

    def add(self, seconds: float) -> None:
        self.count += 1
        self.seconds += (seconds - self.seconds) / min(self.count, _SAMPLES)


class Sizing:
    """Measures handlers, appends and round trips, and says how many extra jobs a claim should get.

    Attributes:
        start_within: for how long after the sending of its claim an extra job may start. Its lease is not
            renewed while it waits.
    """

    def __init__(self, lease_seconds: float) -> None:
        self.start_within = min(_START_SECONDS, lease_seconds / 2)
        self.append = _Mean()
        self.round_trip = _Mean()
        self._handlers: defaultdict[QueueName, _Mean] = defaultdict(_Mean)

    def count_job(self, queue: QueueName, seconds: float, outcome: Outcome | None) -> None:
        """A handler has ended. After a failure the worker starts small again, since it may be broken."""
        if isinstance(outcome, Failure | Unroutable):
            self.forget(queue)
        else:
            self._handlers[queue].add(seconds)

    def forget(self, queue: QueueName) -> None:
        """The jobs of a queue are no longer what they were."""
        self._handlers.pop(queue, None)

    def wanted(self, queue: QueueName, slots: int) -> int:
        """The extra jobs for a claim: equally many for each slot, and at most twice those measured."""
        handlers, round_trip = self._handlers[queue], self.round_trip.seconds
        if handlers.count < _MIN_SAMPLES:
            return 0
        seconds = min(_ROUND_TRIPS * round_trip, _MAX_WORK_SECONDS, (self.start_within - round_trip) / 2)
        turns = int(seconds / max(handlers.seconds + self.append.seconds, _SHORTEST_SECONDS))
        return slots * max(0, min(turns, 2 * handlers.count // slots, MAX_CLAIMED_JOBS // slots - 1))


class Ready(NamedTuple):
    """An extra job that has got a slot, when its claim was sent, and for how many seconds it has waited."""

    grant: Grant
    sent_at: float
    waited: float


@dataclass(slots=True)
class _Claim:
    """A claim with extra jobs.

    Attributes:
        slots: how many of its jobs have come with a slot.
        busy: its jobs that have got a slot, and whose outcome the log does not have yet.
        failures: how many of its jobs have failed in a row.
    """

    sent_at: float
    received_at: float
    release_at: float
    slots: int = 0
    busy: set[LeaseKey] = field(default_factory=set)
    waiting: deque[Grant] = field(default_factory=deque)
    failures: int = 0


def is_final(outcome: Outcome) -> bool:
    """Whether the engine is sure to apply an outcome. Any other keeps its slot until the engine replies."""
    return type(outcome) is Success and not outcome.follow_ups


class ExtraJobs:
    """The jobs that wait for a slot."""

    def __init__(self, attempts: Attempts, reports: Reports, sizing: Sizing, lease_seconds: float) -> None:
        self._attempts = attempts
        self._reports = reports
        self._sizing = sizing
        self._lease_seconds = lease_seconds
        self._claims: dict[CommandId | None, _Claim] = {}
        self._paused_at = -inf
        self._released = 0

    def __bool__(self) -> bool:
        return bool(self._claims)

    @property
    def reserved(self) -> int:
        """The slots without a handler that waiting jobs will get."""
        reserved = 0
        for claim in self._claims.values():
            running = sum(self._attempts.phase(key) is Phase.RUNNING for key in claim.busy)
            reserved += min(len(claim.waiting), claim.slots - running)
        return reserved

    def next_wake(self) -> float:
        """When `take_ready` releases jobs; `inf` for never."""
        return min((claim.release_at for claim in self._claims.values()), default=inf)

    def add(self, reply: ClaimReply, sent_at: float, now: float) -> None:
        """Hold the extra jobs of a reply, or of its next part. Its other jobs have started."""
        if reply.command_id not in self._claims:
            held_until = max(sent_at + _HOLD_SECONDS, now + _MAX_WORK_SECONDS)
            release_at = min(held_until, sent_at + self._sizing.start_within)
            if sent_at <= self._paused_at:
                release_at = now
            self._claims[reply.command_id] = _Claim(sent_at, now, release_at)
        claim = self._claims[reply.command_id]
        for grant in reply.jobs:
            if grant.extra:
                claim.waiting.append(grant)
            else:
                claim.slots += 1
                claim.busy.add(LeaseKey(grant.job_id, grant.lease))

    def take_ready(self, free: int, now: float) -> Iterator[Ready]:
        """Yield at most `free` jobs to start. Releases those whose time is over."""
        for claim_id, claim in list(self._claims.items()):
            if now >= claim.release_at:
                self._release(claim_id, now)
                continue
            claim.busy = {key for key in claim.busy if self._attempts.phase(key) is not Phase.CLOSED}
            while claim.waiting and free > 0 and len(claim.busy) < claim.slots:
                grant = claim.waiting.popleft()
                claim.busy.add(LeaseKey(grant.job_id, grant.lease))
                free -= 1
                yield Ready(grant, claim.sent_at, now - claim.received_at)
                if not claim.waiting:
                    del self._claims[claim_id]

    def follow(self, outcome: Outcome) -> bool:
        """Whether a waiting job gets the slot of an attempt with this outcome."""
        key = outcome.job_id, outcome.lease
        return any(claim.waiting and key in claim.busy for claim in self._claims.values())

    def note_stored(self, outcomes: Iterable[Outcome]) -> None:
        """The log has these outcomes durably."""
        stored = {(outcome.job_id, outcome.lease) for outcome in outcomes if is_final(outcome)}
        for claim in self._claims.values():
            claim.busy = {key for key in claim.busy if key not in stored}

    def note_end(self, key: LeaseKey, outcome: Outcome | None, now: float) -> None:
        """A handler has ended. No further job starts if it pauses its queue or key, or if all slots fail."""
        if type(outcome) is ReturnedOutcome and (outcome.pause_queue or outcome.pause_key):
            self._paused_at = now
            self.release_all(now)
        for claim in self._claims.values():
            if key in claim.busy:
                claim.failures = claim.failures + 1 if isinstance(outcome, Failure | Unroutable) else 0
                if claim.failures >= claim.slots:
                    claim.release_at = now

    def cancel(self, key: LeaseKey) -> None:
        """A job that still waits is reported as cancelled when its turn or its release comes."""
        for claim in self._claims.values():
            for grant in claim.waiting:
                if (grant.job_id, grant.lease) == key:
                    grant.cancel_requested = True

    def release_all(self, now: float) -> None:
        """Release the waiting jobs uncharged."""
        for claim_id in list(self._claims):
            self._release(claim_id, now)

    def take_released(self) -> int:
        """How many jobs were released since the last call."""
        released, self._released = self._released, 0
        return released

    def _release(self, claim_id: CommandId | None, now: float) -> None:
        for grant in self._claims.pop(claim_id).waiting:
            outcome = cancelled(grant) if grant.cancel_requested else unstarted(grant)
            self._reports.add(outcome, give_up_at=now + self._lease_seconds)
            self._sizing.forget(grant.queue)
            self._released += 1
