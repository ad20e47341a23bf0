"""What a worker knows about the engines of its queues: their time, and whether they are new enough."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final, NamedTuple

from tidelog.client.client import Client
from tidelog.log.clock_headers import WrongClock
from tidelog.roles.worker.outcomes import logger
from tidelog.util.clock import MAX_CLOCK_DIFFERENCE, Clock, wall_clock
from tidelog_events.commands import PollSteps, RecordStep, StepCommand
from tidelog_events.identity import QueueName, WorkerId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.replies import Grant, InvalidReply
from tidelog_events.steps import StepMark

_REPLY_SECONDS: Final = 10.0


class EngineFeature(NamedTuple):
    """Something that handlers need, and that engines before `release` reject.

    `probe` builds a command that uses the feature. It gets a fence that never holds, so it has no effect.
    """

    release: str
    probe: Callable[..., StepCommand]

    @property
    def lack(self) -> str:
        """Why a job has to wait."""
        return f"it needs an engine of release {self.release} or later"


STRICT_STEPS: Final = EngineFeature("0.6.0", PollSteps)
UNDOS: Final = EngineFeature("0.7.0", partial(RecordStep, name="probe", marks=(StepMark.ON_CANCEL,)))
UPGRADE_ENGINES: Final = "Upgrade the engines, as docs/runbooks/upgrading.md describes."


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


class Engines:
    """The engines as one worker sees them. The pump's thread reports, and the handlers' threads ask.

    Attributes:
        headers: for the worker's commands. They tell `tidelog doctor` if the last grant showed a wrong clock.
    """

    def __init__(self, client: Client, worker_id: WorkerId) -> None:
        self.headers: tuple[tuple[str, bytes], ...] = ()
        self._client = client
        self._worker_id = worker_id
        self._clocks: dict[QueueName, _QueueClock] = defaultdict(_QueueClock)
        self._granted_at: dict[QueueName, float] = {}
        self._has_warned = False
        self._offered: set[tuple[QueueName, EngineFeature]] = set()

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

    def note_takeover(self) -> None:
        """A partition has another engine, which may be older."""
        self._offered = set()

    def has_offered(self, feature: EngineFeature, grant: Grant) -> bool:
        """Whether the engine of a job is known to have a feature."""
        return (grant.queue, feature) in self._offered

    async def offers(self, feature: EngineFeature, grant: Grant) -> bool:
        """Ask the engine of a job. Raises `LogUnavailable` and `ReplyTimeout`."""
        offered = self._offered  # a takeover discards the answer with this set
        probe = feature.probe(job_id=grant.job_id, worker_id=self._worker_id, attempt=0)
        if isinstance(await self._client.execute(probe, timeout=_REPLY_SECONDS), InvalidReply):
            return False
        offered.add((grant.queue, feature))
        return True
