"""The metrics of a source or a sink. Lag and notes are those of its group, so all processes agree on them."""

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from tidelog.log.port import Isolation, Log, LogError, TopicPartition
from tidelog.metrics import definitions
from tidelog.topics.groups import SOURCE, Halt

if TYPE_CHECKING:
    from tidelog.metrics.serving import Reading

_POLL_SECONDS: Final = 15.0


class TopicMetrics:
    """What one process knows.

    Attributes:
        records: how many it has handled, by outcome.
        waiting: the jobs of a source that have not ended. None while this process does not count them.
        is_retrying: whether it waits after a failure.
    """

    def __init__(self, observer_id: str) -> None:
        self._id = observer_id
        self.records: dict[str, int] = {}
        self.waiting: int | None = None
        self.is_retrying = False
        self._lag: int | None = None
        self._halts: set[Halt] = set()

    def read(self) -> Iterator[Reading]:
        """All metrics. Another thread may call this."""
        yield definitions.OBSERVER_RUNNING, (self._id,), 1
        for outcome, count in self.records.items():
            yield definitions.TOPIC_RECORDS, (self._id, outcome), count
        yield (
            definitions.TOPIC_FAILING,
            (self._id,),
            int(self.is_retrying or bool(self._halts - {Halt.PAUSED})),
        )
        if (lag := self._lag) is not None:
            yield definitions.TOPIC_LAG, (self._id,), lag
        if self._id.startswith(SOURCE):
            yield definitions.SOURCE_PAUSED, (self._id,), int(Halt.PAUSED in self._halts)
        if (waiting := self.waiting) is not None:
            yield definitions.SOURCE_WAITING, (self._id,), waiting

    async def keep_polling(self, log: Log, group: str, topic: str) -> None:
        """Read the group's offsets until this is cancelled."""
        while True:
            try:
                self._lag, self._halts = await _lag_and_halts(log, group, topic)
            except LogError:
                # The consumer's main loop gets the same error, and logs it.
                self._lag, self._halts = None, {Halt.UNSEEN}
            await asyncio.sleep(_POLL_SECONDS)


async def _lag_and_halts(log: Log, group: str, topic: str) -> tuple[int, set[Halt]]:
    committed, lag, halts = await log.committed(group, topic), 0, set()
    for tp in (TopicPartition(topic, number) for number in range(await log.partitions(topic))):
        start = await log.start_offset(tp)
        offset, note = committed.get(tp, (start, ""))
        lag += max(0, await log.end_offset(tp, Isolation.UNCOMMITTED) - offset)
        halts |= {Halt.EXPIRED} if offset < start else {halt for halt in Halt if halt.cause_in(note)}
    return lag, halts
