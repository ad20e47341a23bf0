"""A record that a sink writes."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime

from tidelog.log.port import NewRecord
from tidelog_events.identity import partition_of_key
from tidelog_events.instants import from_datetime


@dataclass(frozen=True, slots=True, init=False)
class OutputRecord:
    """A record that the function `records` of a `Sink` makes. Strings are written as UTF-8.

    Args:
        value: None is a tombstone, which deletes the key from a compacted topic.
        key: chooses the partition. By default the record has no key.
        headers: a mapping, or pairs such as `SourceRecord.headers`.
        time: the timestamp, with a time zone. By default it is the time of the write.

    Raises:
        TypeError, ValueError: an argument cannot be a part of a record.
    """

    value: bytes | None
    key: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    time: datetime | None

    def __init__(
        self,
        value: bytes | str | None,
        *,
        key: bytes | str | int | None = None,
        headers: Mapping[str, bytes | str | None] | Iterable[tuple[str, bytes | str | None]] = (),
        time: datetime | None = None,
    ) -> None:
        if time is not None and not _is_timestamp(time):
            raise ValueError("the time of a record must be a datetime with a time zone, in 1970 or later")
        pairs = tuple(headers.items() if isinstance(headers, Mapping) else headers)
        if str in map(type, pairs):
            raise TypeError('the headers of a record must be pairs, or a mapping: headers={"name": "value"}')
        object.__setattr__(self, "value", _encoded(value, "value"))
        object.__setattr__(self, "key", _encoded(str(key) if type(key) is int else key, "key"))
        object.__setattr__(self, "headers", tuple(_header(name, text) for name, text in pairs))
        object.__setattr__(self, "time", time)


def headers_of(record: OutputRecord, job_id: str, trace: str | None) -> tuple[tuple[str, bytes | None], ...]:
    """The headers of a record, with the job's id and trace context added.

    An existing `tidelog-job-id` is replaced, since a header copied from the source would name an earlier job.
    """
    headers = [header for header in record.headers if header[0] != "tidelog-job-id"]
    headers.append(("tidelog-job-id", job_id.encode()))
    if trace and "traceparent" not in dict(headers):
        headers.append(("traceparent", trace.encode()))
    return tuple(headers)


def to_append(record: OutputRecord, job_id: str, trace: str | None, topic: str, partitions: int) -> NewRecord:
    """The record in the partition of its key. Without a key, the job chooses the partition."""
    partition = partition_of_key(job_id.encode() if record.key is None else record.key, partitions)
    at = None if record.time is None else from_datetime(record.time) // 1_000
    headers = headers_of(record, job_id, trace)
    return NewRecord(topic, partition, record.key, record.value, headers, at)  # type: ignore[arg-type]  # Kafka's headers may be null


def _is_timestamp(time: object) -> bool:
    return isinstance(time, datetime) and time.utcoffset() is not None and time.timestamp() >= 0


def _header(name: object, value: object) -> tuple[str, bytes | None]:
    if not isinstance(name, str):
        raise TypeError(f"the name of a header is {type(name).__name__}, not str")
    return name.encode().decode(), _encoded(value, "header")  # a lone surrogate must not reach the producer


def _encoded(part: object, name: str) -> bytes | None:
    if isinstance(part, str):
        return part.encode()
    if not isinstance(part, bytes | bytearray | None):
        raise TypeError(f"the {name} of a record is {type(part).__name__}, not bytes, str or None")
    return None if part is None else bytes(part)
