"""The header in which an engine tells `tidelog doctor` which workers rest from a job type."""

from collections.abc import Collection
from itertools import islice
from typing import Final, Self

import msgspec

from tidelog.core.changelog import POSITION_KEY
from tidelog.core.state.crew import ALL_TYPES
from tidelog.core.state.partition import PartitionState
from tidelog.inspection.lag import LOG_TIMEOUT
from tidelog.log.port import Log, Record, TopicPartition
from tidelog.log.tail import newest_records
from tidelog_events.identity import QueueName, WorkerId
from tidelog_events.instants import SECOND, Instant

_HEADER: Final = "rests"
_MOST: Final = 20
_RECENT: Final = 60 * SECOND
"""An engine renews a rest whenever the worker asks for jobs. So the worker of an older one is gone."""


class Rest(msgspec.Struct, frozen=True):
    """A worker that only fails a job type, or `ALL_TYPES`. `at` is when it was last seen to rest."""

    queue: QueueName
    worker_id: WorkerId
    job_type: str
    at: int

    def __str__(self) -> str:
        jobs = "all jobs" if self.job_type == ALL_TYPES else f"the jobs {self.job_type!r}"
        return (
            f"worker {self.worker_id} rests from {jobs} of the queue {self.queue},"
            " because it only fails them, and another worker does not"
        )

    def covers(self, queue: QueueName, job_type: str) -> bool:
        """Whether the worker rests from a job type of a queue."""
        return self.queue == queue and self.job_type in (job_type, ALL_TYPES)

    @classmethod
    def all_in(cls, position: Record) -> list[Self]:
        """The rests that the record of a position names."""
        text = dict(position.headers).get(_HEADER) or b"[]"
        return [msgspec.convert(each, cls) for each in msgspec.json.decode(text)]


def rest_headers(state: PartitionState) -> tuple[tuple[str, bytes], ...]:
    """The headers for the record of a position."""
    members = state.roster.members.values()
    rests = {(queue, each.worker_id, name): state.now for each in members for queue, name in each.rests}
    if not rests:
        return ()
    return (
        (_HEADER, msgspec.json.encode([Rest(*key, int(at)) for key, at in islice(rests.items(), _MOST)])),
    )


async def find_rests(log: Log, states: Collection[TopicPartition], now: Instant) -> list[Rest]:
    """The present rests in some partitions of `state`. Raises `LogError`."""
    positions = await newest_records(log, states, timeout=LOG_TIMEOUT, key=POSITION_KEY.encode())
    return [rest for each in positions.values() for rest in Rest.all_in(each) if now - rest.at < _RECENT]
