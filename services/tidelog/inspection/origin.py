"""Whether the engines' state was written for the topics that the log has now.

The state has offsets of other topics, and each queue is in the partition that its name and the partition
count select. So it is wrong in a copy of the topics, and after partitions were added.
"""

from typing import Final

from tidelog.core.changelog import Origin, misplaced_queue, origin_in
from tidelog.core.entries import POSITION_KEY
from tidelog.inspection.lag import LOG_TIMEOUT
from tidelog.log.port import Isolation, Log, TopicMismatch, TopicPartition
from tidelog.log.scan import newest_values
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics, is_another
from tidelog.util.shell import suggest

_MANUAL: Final = "(docs/runbooks/kafka-was-lost.md)"


class ForeignState(TopicMismatch):
    """The engines' state was written for other topics, or is gone. Engines would lose or repeat jobs."""

    def __init__(self, cause: str, advice: str) -> None:
        super().__init__(f"{cause}. {advice}")
        self.cause = cause
        self.advice = advice


async def current_origin(log: Log, topics: Topics, partitions: int) -> Origin | None:
    """The origin to store with new state. None if no other program can change the log's topics."""
    ids = await log.topic_ids(topics.partitioned)
    if not ids:
        return None
    return Origin(partitions, *(ids.get(name, "") for name in topics.partitioned))


def ids_by_topic(origin: Origin | None, topics: Topics) -> dict[str, str]:
    """The ids in an origin, as `Log.topic_ids` returns them."""
    if origin is None:
        return {}
    ids = origin.commands, origin.links, origin.transitions, origin.state
    return dict(zip(topics.partitioned, ids, strict=True))


async def is_replaced(
    log: Log, source: TopicPartition, offset: int, *, known: str | None, found: str | None
) -> bool:
    """Whether an input topic was replaced since an offset of it was saved.

    `known` is the id saved with the offset, and `found` the present one. Without a saved id, only a topic
    that is shorter than the offset can be told from the old one.
    """
    if known:
        return is_another(known, found)
    return offset > await log.end_offset(source, Isolation.UNCOMMITTED)


async def check_origins(log: Log, topics: Topics) -> None:
    """Check the state of all partitions: an added partition is empty, so its own state reveals nothing.

    Raises:
        ForeignState: it is a copy, or partitions were added.
        LogUnavailable, UnknownTopic: the log cannot be read.
    """
    current = await current_origin(log, topics, await log.partitions(topics.commands))
    if current is None:
        return
    states = [TopicPartition(topics.state, number) for number in range(await log.partitions(topics.state))]
    newest = await newest_records(log, states, timeout=LOG_TIMEOUT, key=POSITION_KEY.encode())
    origins = {tp: origin_in(record.value) for tp, record in newest.items() if record.value}
    for origin in origins.values():
        check_origin(origin, current, topics)
    if len(origins) < len(states) and not any(origins.values()):
        # Releases before 0.4 stored no count. But they wrote a position in every partition that they knew.
        for tp in origins:
            keys = list(await newest_values(log, tp, newest[tp].offset))
            events = TopicPartition(topics.transitions, tp.partition)
            last = await newest_records(log, [events], timeout=LOG_TIMEOUT)
            keys += [(event.key or b"").decode() for event in last.values()]
            if misplaced_queue(keys, tp.partition, current.partitions) is not None:
                raise partitions_added(topics, len(origins), current.partitions)


async def check_not_lost(log: Log, topics: Topics) -> None:
    """Raise `ForeignState` if a partition has events but no state, as its engine does at the takeover."""
    numbers = range(min(await log.partitions(topics.transitions), await log.partitions(topics.state)))
    sources = [TopicPartition(topics.transitions, number) for number in numbers]
    states = [
        TopicPartition(topics.state, tp.partition)
        for tp in await newest_records(log, sources, timeout=LOG_TIMEOUT)
    ]
    positions = await newest_records(log, states, timeout=LOG_TIMEOUT, key=POSITION_KEY.encode())
    if lost := [tp.partition for tp in states if tp not in positions]:
        raise state_lost(topics, min(lost))


def check_origin(saved: Origin | None, current: Origin, topics: Topics) -> None:
    """Raise `ForeignState` unless a partition's state can be used with these topics."""
    if saved is None:
        return
    if saved.partitions != current.partitions:
        raise partitions_added(topics, saved.partitions, current.partitions)
    if is_another(saved.state, current.state):
        raise ForeignState(
            f"{topics.state} is a copy of the topic that engines wrote, such as a mirror's, so its offsets"
            " are not valid and engines do not run",
            f"Copy it to new topics with {suggest('restore', topics.prefix)} {_MANUAL}.",
        )


def partitions_added(topics: Topics, created: int, count: int) -> ForeignState:
    """The error for topics that have more partitions than the installation was created with."""
    return ForeignState(
        f"{topics.commands} has {count} partitions, but the installation was created with {created}, so"
        " engines do not run: queues would move away from their jobs",
        f"Keep TIDELOG_PARTITIONS={created}, and copy all jobs to new topics with"
        f" {suggest('restore', topics.prefix)} {_MANUAL}.",
    )


def state_lost(topics: Topics, partition: int) -> ForeignState:
    """The error for a partition with events, but without state."""
    return ForeignState(
        f"{topics.transitions}[{partition}] has events, but {topics.state}[{partition}] is empty: it was"
        " deleted, or a copy is incomplete",
        "Engines would forget all jobs and decide old commands again. Run `tidelog restore` from a mirror"
        f" {_MANUAL}, or start without jobs under a new TIDELOG_PREFIX.",
    )
