"""The time of the engines that serve a worker's queues, as the worker estimates it from its grants."""

import time
from collections import defaultdict
from math import inf

from tidelog.log.clock_headers import WrongClock
from tidelog.roles.worker.outcomes import logger
from tidelog.util.clock import MAX_CLOCK_DIFFERENCE, Clock, wall_clock
from tidelog_events.identity import QueueName
from tidelog_events.instants import SECOND, Instant


class _QueueClock:
    """The time of a queue's partition, with which the engine compares each due time.

    A job is granted between the sending of a claim and the arrival of its reply, which bounds the offset of
    that time from the monotonic clock. The offset of the host's clock is taken if it is within the bounds.
    Otherwise the lower bound is, which is off by the journey of the quickest reply. An offset is kept until a
    grant refutes it, because the bounds of a parked claim are wide enough to hide a jump of the host's clock.
    """

    def __init__(self) -> None:
        self._bounds = -inf, inf
        self._offset = inf

    def narrow(self, lowest: float, highest: float) -> None:
        both = max(lowest, self._bounds[0]), min(highest, self._bounds[1])
        self._bounds = both if both[0] <= both[1] else (lowest, highest)  # a clock has drifted or jumped
        (lowest, highest), host = self._bounds, wall_clock() - time.monotonic() * SECOND
        if not lowest <= self._offset <= highest:
            self._offset = host if lowest <= host <= highest else lowest

    def now(self) -> Instant:
        if self._offset == inf:
            return wall_clock()
        return Instant(round(time.monotonic() * SECOND + self._offset))


class EngineClocks:
    """The clock of each queue. The pump's thread reports grants, and the handlers' threads ask for the time.

    Attributes:
        headers: for the worker's commands. They tell `tidelog doctor` if the last grant showed a wrong clock.
    """

    def __init__(self) -> None:
        self.headers: tuple[tuple[str, bytes], ...] = ()
        self._clocks: dict[QueueName, _QueueClock] = defaultdict(_QueueClock)
        self._granted_at: dict[QueueName, float] = {}
        self._has_warned = False

    def clock(self, queue: QueueName) -> Clock:
        """Tells the time of a queue's partition."""
        return self._clocks[queue].now

    def granted_at(self, queue: QueueName) -> float:
        """When the latest grant of a queue arrived, by the monotonic clock. The log had its lease by then."""
        return self._granted_at.get(queue) or time.monotonic()

    def note_grant(self, queue: QueueName, at: int, sent_at: float, received_at: float) -> None:
        """The partition's time was `at` between these two readings of the monotonic clock."""
        self._granted_at[queue] = received_at
        (clock := self._clocks[queue]).narrow(at - received_at * SECOND, at - sent_at * SECOND)
        host, engine = wall_clock(), clock.now()
        is_wrong = abs(skew := host - engine) > MAX_CLOCK_DIFFERENCE
        self.headers = (WrongClock(host, engine).header(),) if is_wrong else ()
        if is_wrong and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "This host's clock is %.0f s %s the engine of the queue %s. Handlers count their durations "
                "from the engine's time. Synchronize the clocks, for example with NTP.",
                abs(skew) / SECOND,
                "ahead of" if skew > 0 else "behind",
                queue,
            )
