"""An operator's commands for sources and sinks: replay records, and skip an output."""

from contextlib import aclosing
from datetime import datetime
from typing import TYPE_CHECKING

from tidelog.client.building.ids import new_id
from tidelog.log.port import Log, TopicPartition
from tidelog.log.scan import event_in, scan
from tidelog.log.topics import Topics
from tidelog.observer.errors import OffsetNotInLog
from tidelog.observer.status import consumer_group, stopped_group
from tidelog.roles.observer.offsets import set_offsets, start_offsets
from tidelog.topics.groups import Halt, append_records, followed_topics
from tidelog.topics.requests import OperatorRequests, OutputSkip, SourceReplay, request_record
from tidelog.util.shell import suggest
from tidelog_events.transitions import JobEvent

if TYPE_CHECKING:
    from tidelog.observer.definition import Start


async def replay_source(
    log: Log, topics: Topics, observer_id: str, start: Start, until: datetime | None
) -> dict[int, int]:
    """Move a stopped source back, and give the records up to `until` new jobs. Returns the new offsets.

    Raises:
        OffsetNotInLog: the source has no position in its topic.
        UnknownObserver, ObserverRunning, LogUnavailable: as `reset_offsets`.
    """
    group = await stopped_group(log, topics, observer_id)
    known = (await followed_topics(log, topics)).get(observer_id)
    is_adrift = not group.committed or any(map(Halt.EXPIRED.cause_in, group.notes.values()))
    topic_id = None if known is None else (await log.topic_ids([known.name])).get(known.name)
    if known is None or topic_id is None or topic_id != known.id or is_adrift:
        seek = suggest("observers seek", observer_id, "TIME")
        raise OffsetNotInLog(f"{observer_id} has no position in its topic. First set one with {seek}.")
    firsts = await start_offsets(log, known.name, start)
    ends = await start_offsets(log, known.name, until or "now")
    earlier = await OperatorRequests(log, topics, observer_id, SourceReplay).read()
    number = max((each.number for each in earlier), default=0) + 1
    ranges = tuple((first, ends[partition]) for partition, first in firsts.items())
    replay = SourceReplay(number, new_id(), known.name, topic_id, ranges)
    offsets = {}
    for partition, first in firsts.items():  # a replay never skips records that were not read yet
        tp = TopicPartition(known.name, partition)
        offsets[partition] = min(first, group.committed.get(tp, await log.start_offset(tp)))
    await set_offsets(log, topics, observer_id, offsets, known.name)
    # Write the request after the offsets. Otherwise a failed command would turn a later seek into a replay.
    await append_records(log, [request_record(topics, observer_id, replay)])
    # Check again, because a process that has just started may have missed the request.
    await stopped_group(log, topics, observer_id)
    return offsets


async def skip_output(log: Log, topics: Topics, observer_id: str, job_id: str) -> bool:
    """Let a sink leave out the records of a job. Returns False unless it is failing at that job.

    Raises:
        UnknownObserver, LogUnavailable: as `consumer_group`.
    """
    group = await consumer_group(log, topics, observer_id)
    for tp, offset in group.committed.items():
        cause = Halt.FAILING.cause_in(group.notes.get(tp)) or ""
        if f" of {job_id}: " not in cause or offset >= await log.end_offset(tp):
            continue
        async with aclosing(scan(log, tp, offset + 1, begin=offset)) as batches:
            events = [event_in(record) async for records, _ in batches for record in records]
        if any(isinstance(event, JobEvent) and event.job_id == job_id for event in events):
            skip = OutputSkip(job_id, tp.partition, offset)
            await append_records(log, [request_record(topics, observer_id, skip)])
            return True
    return False
