"""Which queue gets a free slot when several have due jobs: strict order, or in proportion to weights."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from tidelog_events.errors import TidelogError
from tidelog_events.identity import QueueName, queue_name

MAX_WEIGHT = 1_000_000
_TIME_SLICE_SECONDS = 0.1
"""How long all claims go to the heaviest queue before the rotation continues. A claim that goes where the
last one went shares a transaction with the reports of its jobs."""


class BadDispatch(TidelogError):
    """The queues or weights of a worker are invalid."""


class DispatchPolicy(ABC):
    """Shares free slots over its `queues`, of which the most urgent comes first and has the `rank` 0."""

    def __init__(self, queues: Iterable[QueueName]) -> None:
        self.queues = tuple(queues)
        self.rank = {queue: rank for rank, queue in enumerate(self.queues)}.__getitem__

    @abstractmethod
    def share(self, slots: int, candidates: Collection[QueueName]) -> dict[QueueName, int]:
        """Distribute all `slots` over the `candidates`, if there are any."""

    @abstractmethod
    def choose_backlog(self, shares: Mapping[QueueName, int], now: float) -> QueueName:
        """Choose the queue with a backlog that gets all these shares, in one claim."""

    def charge(self, queue: QueueName, jobs: int, candidates: Collection[QueueName]) -> None:  # noqa: B027
        """Count extra jobs of a queue, in which all `candidates` would have had a share."""


class Strict(DispatchPolicy):
    """Queues in order: one gets a slot only if those before it have no due jobs.

    Raises:
        BadDispatch: no queue, a duplicate, or an invalid name.
    """

    def __init__(self, queues: Sequence[str]) -> None:
        super().__init__(map(_checked, queues))
        if not self.queues or len(set(self.queues)) < len(self.queues):
            raise BadDispatch(f"A worker needs at least one queue, and each only once, not {list(queues)}.")

    def share(self, slots: int, candidates: Collection[QueueName]) -> dict[QueueName, int]:
        return {min(candidates, key=self.rank): slots} if candidates and slots > 0 else {}

    def choose_backlog(self, shares: Mapping[QueueName, int], now: float) -> QueueName:  # noqa: ARG002
        return min(shares, key=self.rank)


class _TimeSlice(NamedTuple):
    """Until `ends_at`, `queue` gets the slots of all queues with a backlog."""

    queue: QueueName
    ends_at: float


class Weighted(DispatchPolicy):
    """Smooth weighted round robin: slots in proportion to the weights, evenly interleaved.

    Weights of 6 and 3 give a b a a b a …, not six in a row. Queues with a backlog lend each other their slots
    for a time slice, and the next slice goes to the queue that is owed most.

    Raises:
        BadDispatch: no queue, an invalid name, or a weight outside 1 to 1,000,000.
    """

    def __init__(self, weights: Mapping[str, int]) -> None:
        if not weights:
            raise BadDispatch("A worker needs at least one queue, but no weights were given.")
        for queue, weight in weights.items():
            if not 1 <= weight <= MAX_WEIGHT:
                raise BadDispatch(f"The weight of {queue!r} is {weight}; it must be 1 to {MAX_WEIGHT}.")
        self._weights = {_checked(queue): weight for queue, weight in weights.items()}
        self._credit = dict.fromkeys(self._weights, 0)
        self._owed = dict.fromkeys(self._weights, 0)
        self._slice: _TimeSlice | None = None
        super().__init__(sorted(self._weights, key=lambda queue: -self._weights[queue]))

    def share(self, slots: int, candidates: Collection[QueueName]) -> dict[QueueName, int]:
        shares: dict[QueueName, int] = {}
        eligible = sorted(candidates, key=self.rank)
        if not eligible:
            return shares
        total = sum(self._weights[queue] for queue in eligible)
        for _ in range(slots):
            for queue in eligible:
                self._credit[queue] += self._weights[queue]
            chosen = max(eligible, key=self._credit.__getitem__)
            self._credit[chosen] -= total
            shares[chosen] = shares.get(chosen, 0) + 1
        return shares

    def choose_backlog(self, shares: Mapping[QueueName, int], now: float) -> QueueName:
        for name, share in shares.items():
            self._owed[name] += share
        if self._slice is None or self._slice.queue not in shares or now >= self._slice.ends_at:
            queue = max(shares, key=self._owed.__getitem__)
            heaviest = max(self._weights[name] for name in shares)
            self._slice = _TimeSlice(queue, now + _TIME_SLICE_SECONDS * self._weights[queue] / heaviest)
        self._owed[self._slice.queue] -= sum(shares.values())
        return self._slice.queue

    def charge(self, queue: QueueName, jobs: int, candidates: Collection[QueueName]) -> None:
        for name, share in self.share(jobs, candidates).items():
            self._owed[name] += share
            self._owed[queue] -= share


def _checked(queue: str) -> QueueName:
    try:
        return queue_name(queue)
    except ValueError as error:
        raise BadDispatch(f"The worker cannot serve this queue: {error}.") from None
