"""The events of one job, read from the log."""

from contextlib import aclosing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tidelog.log.port import TopicPartition
from tidelog.log.scan import scan
from tidelog_events.identity import JobId, partition_of, queue_of
from tidelog_events.jsontext import Json, NotJson, loads

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics


@dataclass(frozen=True, slots=True)
class JobLogEvent:
    """An event of a job (docs/protocol/events.md), of any type and version.

    Attributes:
        incarnation: 1 for the first job with this id that the log holds, 2 for the next one, and so on.
        fields: the event.
        text: its JSON as it is in the log.
    """

    incarnation: int
    fields: dict[str, Json]
    text: bytes


@dataclass(slots=True)
class JobLog:
    """The events of a job, in order.

    Attributes:
        is_truncated: whether retention may have deleted the first events.
        unreadable: how many records of the job are not JSON objects.
    """

    job_id: JobId
    is_truncated: bool = False
    unreadable: int = 0
    events: list[JobLogEvent] = field(default_factory=list)


async def read_job_log(log: Log, topics: Topics, job_id: JobId) -> JobLog:
    """Read the job's partition from start to end and collect the events of the job.

    Raises:
        LogUnavailable: the log does not answer, or could not be read to its end.
        UnknownTopic: there are no topics yet.
    """
    count = await log.partitions(topics.transitions)
    source = TopicPartition(topics.transitions, partition_of(queue_of(job_id), count))
    has_deleted = await log.start_offset(source) > 0
    key = job_id.encode()
    found = JobLog(job_id)
    async with aclosing(scan(log, source, await log.end_offset(source))) as parts:
        async for records, _ in parts:
            for record in records:
                if record.key == key:
                    _add_event(found, record.value or b"")
    found.is_truncated = has_deleted and not (
        found.events and found.events[0].fields.get("type") == "enqueued"
    )
    return found


def _add_event(found: JobLog, text: bytes) -> None:
    try:
        fields = loads(text)
    except NotJson:
        fields = None
    if not isinstance(fields, dict):
        found.unreadable += 1
    elif fields.get("job_id") == found.job_id:  # a schedule may have the same key
        incarnation = found.events[-1].incarnation if found.events else 1
        if found.events and fields.get("type") == "enqueued":
            incarnation += 1
        found.events.append(JobLogEvent(incarnation, fields, text))
