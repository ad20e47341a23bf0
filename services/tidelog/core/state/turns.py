"""Chooses the next job of a queue by its concurrency key (docs/how-to/tenants.md).

A queue with fair turns, or a rate or weight for any key, moves its due jobs into a *lane* for each key. A
heap has the lanes that may start a job, so a grant takes O(log keys). A lane that changes is only marked, and
gets its new place when a claim comes. Turns are not stored, so they start again after a takeover.

The jobs that were set aside (`kinds.py`) stay in their lanes, and each kind has its own heap of lanes. So the
keys take the same turns for every worker, among the jobs that it may get.

A key is often without a runnable job for a moment, for example between two jobs of an order key. Its last
turn is remembered, since it would otherwise count as a new key each time, and go first.

Weights work in two ways. A key with the weight 3 counts three leased jobs as one, which divides the slots.
And its turn comes back in a third of a round, which divides the starts if there are fewer slots than keys.
The slots may force a key to start early, so the others may catch up on a few rounds. A key without due jobs
saves up no such credit, and joins at the time of the clock. Its first start moves the clock on, or a stream
of such keys would always come first.
"""

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from typing import Final, TypeAlias

from tidelog.core.state.cold import AnyJob
from tidelog.core.state.entities import Job, QueueSettings
from tidelog.core.state.keys import QueueKeys
from tidelog.core.state.kinds import Choice, Kind, kind_of
from tidelog.core.state.timers import MIN_STALE, Timers
from tidelog_events.identity import NO_SEQUENCE, JobId, Sequence
from tidelog_events.instants import Instant
from tidelog_events.specs import PRIORITY_STEP
from tidelog_events.states import LEASED, SCHEDULED, JobState

DueJobs: TypeAlias = list[tuple[int, Sequence, JobId]]
"""A heap of due jobs in claim order: rank, enqueue sequence and id. Entries may be stale."""
_Turn: TypeAlias = tuple[int, tuple[int, Sequence], int, Sequence, str]
"""The sort key of a lane: leased jobs by weight, `served`, rank and sequence of its first job, and key."""

_ROUND: Final = 1 << 40
"""The time in which each key has as many turns as its weight."""
_MAX_CREDIT: Final = 8 * _ROUND
"""With less, the starts of a key that has few slots are more than a tenth off its weight."""
_NEVER: Final = (0, NO_SEQUENCE)
_NO_KEY: Final = ""
"""The lane of the jobs without a key. No key is empty."""
_MAX_IDLE_KEYS: Final = 10_000
"""The most keys without a lane whose last turn a queue remembers.

The queue forgets all of them when its last lane is removed.
"""


def due_entry(job: AnyJob) -> tuple[int, Sequence, JobId]:
    """The entry of a job in `DueJobs`."""
    return job.due_time - job.priority * PRIORITY_STEP, job.enqueue_sequence, job.job_id


def first_due(due: DueJobs, jobs: Mapping[JobId, AnyJob]) -> AnyJob | None:
    """The first job of a heap. Drops the stale entries before it."""
    while due:
        rank, sequence, job_id = due[0]
        job = jobs.get(job_id)
        if (
            job is not None
            and job.enqueue_sequence == sequence
            and job.state is SCHEDULED
            and job.due_time - job.priority * PRIORITY_STEP == rank
            and not job.paused
        ):
            return job
        heappop(due)
    return None


def drop_stale(due: DueJobs, jobs: Mapping[JobId, AnyJob]) -> None:
    """Remove all stale and repeated entries from a heap."""
    due[:] = sorted({entry for entry in due if first_due([entry], jobs)})


@dataclass(slots=True)
class _Lane:
    """A key that has Scheduled or Leased jobs.

    Attributes:
        due: its due jobs, by the kind with which they were set aside, and under None all others.
        jobs: how many it has.
        served: the time of its next turn, which is 0 without weights, and the sequence of its last lease.
        turns: its entry in the heap of each kind of which it may start a job.
        weight: its part of `Turns._contending`.
        has_joined: whether it has had no turn since it was last without due jobs.
        waits: whether a pause or a limit keeps it from starting a due job.
    """

    due: dict[Kind | None, DueJobs] = field(default_factory=dict)
    jobs: int = 0
    leased: int = 0
    served: tuple[int, Sequence] = _NEVER
    turns: dict[Kind | None, _Turn] = field(default_factory=dict)
    weight: int = 0
    has_joined: bool = False
    waits: bool = False


class Turns:
    """The lanes of a queue. `has_next` must come before `peek`, `take`, `next_token` and `has_full_key`."""

    __slots__ = (
        "_busy",
        "_changed",
        "_clock",
        "_contending",
        "_full",
        "_heaps",
        "_idle",
        "_jobs",
        "_keys",
        "_lanes",
        "_next_kind",
        "_settings",
        "_tokens",
        "size",
    )

    def __init__(self, settings: QueueSettings, jobs: Mapping[JobId, AnyJob], keys: QueueKeys) -> None:
        self.size = 0
        """The number of Scheduled and Leased jobs."""
        self._settings = settings
        self._jobs = jobs
        self._keys = keys
        self._clock = 0
        """The time of the turns. It counts rounds, and not seconds."""
        self._contending = 0
        """The sum of the weights of the lanes that may start a job, if any key has a weight."""
        self._lanes: dict[str, _Lane] = {}
        self._idle: OrderedDict[str, tuple[int, Sequence]] = OrderedDict()
        """The last turn (`served`) of each key without a lane, ordered by when its lane was removed."""
        self._heaps: dict[Kind | None, list[_Turn]] = {}
        self._next_kind: Kind | None = None
        """The heap in which `has_next` has found the next job."""
        self._changed: dict[str, _Lane] = {}
        self._busy: dict[str, _Lane] = {}
        """Changed lanes with leased jobs up to their weight. They need no place while others have one."""
        self._full: set[str] = set()
        """The keys whose due jobs wait for the key limit."""
        self._tokens: Timers[str] = Timers()
        """The keys whose due jobs wait for a token, and when that comes."""

    @property
    def has_full_key(self) -> bool:
        """Whether the key limit keeps a due job from being granted."""
        return bool(self._full)

    @property
    def next_token(self) -> Instant | None:
        """When the first of the keys that wait for a token gets one."""
        return self._tokens.first()

    def count(self, job: AnyJob, before: JobState | None) -> None:
        """Count a job that has changed. `before` is its previous state, or None if it was not counted yet."""
        key, state = job.concurrency_key or _NO_KEY, job.state
        lane = self._lanes.get(key)
        if lane is None:
            lane = self._lanes[key] = _Lane(served=self._idle.pop(key, _NEVER))
        leased = (state is LEASED) - (before is LEASED)
        lane.leased += leased
        if added := leased + (state is SCHEDULED) - (before is SCHEDULED):
            lane.jobs += added
            self.size += added
        has_weights = self._keys.own_weights
        is_fair = self._settings.fair or has_weights
        weight = self._keys.weight(key) if has_weights else 1
        if state is LEASED and before is SCHEDULED and is_fair and isinstance(job, Job):
            turn = lane.served[0]
            if has_weights:
                self._clock = max(self._clock, turn)
                turn = max(turn, self._clock - _MAX_CREDIT) + _ROUND // weight
                if lane.has_joined:
                    self._clock += _ROUND // max(self._contending, weight)
                    lane.has_joined = False
            lane.served = turn, job.sequence
        if not lane.jobs:
            self._remove(key, lane)
        elif lane.due:
            (self._busy if is_fair and lane.leased >= weight else self._changed)[key] = lane

    def add_due(self, job: AnyJob, kind: Kind | None = None) -> None:
        """Add a job that has become due. If it is paused, its entry is stale at once."""
        key = job.concurrency_key or _NO_KEY
        lane = self._changed[key] = self._lanes[key]
        if self._keys.own_weights and not any(lane.due.values()):
            lane.served, lane.has_joined = (max(lane.served[0], self._clock), lane.served[1]), True
        due = lane.due.get(kind)
        if due is None:
            due = lane.due[kind] = []
        heappush(due, due_entry(job))
        if len(due) > 2 * lane.jobs + MIN_STALE:
            drop_stale(due, self._jobs)

    def set_aside(self, job: AnyJob) -> None:
        """Keep a job that was just taken for the claims that may get its kind."""
        self.add_due(job, kind_of(job))

    def reconsider(self) -> None:
        """Give all lanes a new place, after a setting for keys has changed."""
        self._changed = dict(self._lanes)
        if not (self._settings.fair or self._keys.own_weights):
            self.forget_turns()

    def forget_turns(self) -> None:
        """Let all keys start again as if they had never had a turn."""
        self._changed, self._clock = dict(self._lanes), 0
        self._idle.clear()
        for lane in self._lanes.values():
            lane.served = _NEVER

    def reconsider_key(self, key: str) -> None:
        """Give the lane of a key a new place, after its controls have changed."""
        if (lane := self._lanes.get(key)) is not None:
            self._changed[key] = lane

    def has_next(self, now: Instant, choice: Choice | None) -> bool:
        """Whether a key may start a job now."""
        if self._keys.has_rates:
            for key in self._tokens.take_due(now):
                self._changed[key] = self._lanes[key]
        if self._changed:
            self._place_all(self._changed, now)
        first = self._first_turn(choice)
        if self._busy and (first is None or first[0] > 0):
            self._place_all(self._busy, now)
            first = self._first_turn(choice)
        return first is not None

    def peek(self) -> JobId:
        """The job that `take` would remove."""
        return self._lanes[self._heaps[self._next_kind][0][-1]].due[self._next_kind][0][2]

    def take(self) -> AnyJob:
        """Remove the next job, which the caller leases."""
        key = heappop(self._heaps[self._next_kind])[-1]
        lane = self._lanes[key]
        lane.turns.clear()
        job = self._jobs[heappop(lane.due[self._next_kind])[2]]
        # If it is overdue or held back, it is passed over, and no `count` marks the lane.
        if job.deadline is not None or job.unique_key is not None:
            self._changed[key] = lane
        return job

    def _first_turn(self, choice: Choice | None) -> _Turn | None:
        """The first turn in the heaps that a choice allows. Notes its heap."""
        first: _Turn | None = None
        for kind, heap in self._heaps.items():
            if kind is not None and choice is not None and not choice.allows(kind):
                continue
            while heap and (
                (lane := self._lanes.get(heap[0][-1])) is None or lane.turns.get(kind) is not heap[0]
            ):
                heappop(heap)
            if heap and (first is None or heap[0] < first):
                first, self._next_kind = heap[0], kind
        return first

    def _remove(self, key: str, lane: _Lane) -> None:
        del self._lanes[key]
        self._changed.pop(key, None)
        self._busy.pop(key, None)
        self._contending -= lane.weight
        if lane.waits:
            self._stop_waiting(key, lane)
        if not self._lanes:
            self._idle.clear()
        elif lane.served[1] != NO_SEQUENCE:
            self._idle[key] = lane.served
            if len(self._idle) > _MAX_IDLE_KEYS:
                self._idle.popitem(last=False)

    def _place_all(self, lanes: dict[str, _Lane], now: Instant) -> None:
        for key, lane in lanes.items():
            self._place(key, lane, now)
        lanes.clear()
        for kind, heap in self._heaps.items():
            if len(heap) > 2 * len(self._lanes) + MIN_STALE:
                heap[:] = [lane.turns[kind] for lane in self._lanes.values() if kind in lane.turns]
                heapify(heap)

    def _place(self, key: str, lane: _Lane, now: Instant) -> None:
        """Put a lane into the heaps, or note what it waits for."""
        settings, keys = self._settings, self._keys
        has_controls = key in keys.own or key in keys.everywhere
        is_limited = has_controls or (bool(settings.key_limit or settings.key_rate) and key != _NO_KEY)
        if lane.waits:
            self._stop_waiting(key, lane)
        for kind in [kind for kind, due in lane.due.items() if first_due(due, self._jobs) is None]:
            del lane.due[kind]
            lane.turns.pop(kind, None)
        may_start = bool(lane.due) and not (is_limited and self._must_wait(key, lane, now))
        share = lane.leased if settings.fair else 0
        if keys.own_weights or lane.weight:
            weight = keys.weight(key) if may_start and keys.own_weights else 0
            self._contending += weight - lane.weight
            lane.weight, share = weight, lane.leased // weight if weight else share
        if not may_start:
            lane.turns.clear()
            return
        for kind, due in lane.due.items():
            rank, sequence, _ = due[0]
            turn = share, lane.served, rank, sequence, key
            if turn != lane.turns.get(kind):
                lane.turns[kind] = turn
                heappush(self._heaps.setdefault(kind, []), turn)

    def _must_wait(self, key: str, lane: _Lane, now: Instant) -> bool:
        """Whether a pause or a limit keeps a key from starting a job now. Notes which one."""
        keys = self._keys
        if keys.is_paused(key):
            lane.waits = True
        elif (limit := keys.limit(key)) is not None and lane.leased >= limit:
            self._full.add(key)
            lane.waits = True
        elif keys.has_rates and (token := keys.next_token(key, now)) > now:
            self._tokens.set(key, token)
            lane.waits = True
        return lane.waits

    def _stop_waiting(self, key: str, lane: _Lane) -> None:
        lane.waits = False
        self._full.discard(key)
        self._tokens.set(key, None)
