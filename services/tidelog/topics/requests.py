"""What operators ask of sources and sinks. The requests are records beside the observers' dead letters."""

from contextlib import aclosing
from typing import Final, Generic, TypeVar

import msgspec

from tidelog.log.port import Isolation, Log, NewRecord
from tidelog.log.scan import scan
from tidelog.log.topics import Topics, letters_partition


class SourceReplay(msgspec.Struct, frozen=True, order=True):
    """Gives some records of a source's topic new job ids. Of several replays, the greatest one applies.

    Attributes:
        number: counts the source's replays that the log has.
        token: a part of these ids. Unlike the number, it is never used again.
        ranges: for each partition, the first offset and the one after the last.
    """

    number: int
    token: str
    topic: str
    topic_id: str
    ranges: tuple[tuple[int, int], ...]

    def covers(self, partition: int, offset: int) -> bool:
        """Whether the record at this position runs again."""
        return partition < len(self.ranges) and offset in range(*self.ranges[partition])


class OutputSkip(msgspec.Struct, frozen=True):
    """Lets a sink go on if it cannot write the records for the event at this position of `transitions`."""

    job_id: str
    partition: int
    offset: int


_KINDS: Final = {SourceReplay: ("kind", b"replay"), OutputSkip: ("kind", b"skip")}
RequestT = TypeVar("RequestT", SourceReplay, OutputSkip)


def request_record(topics: Topics, observer_id: str, request: SourceReplay | OutputSkip) -> NewRecord:
    """The record of a request. Writing it twice changes nothing."""
    value = msgspec.json.encode(request)
    return NewRecord(*letters_partition(topics), observer_id.encode(), value, (_KINDS[type(request)],))


class OperatorRequests(Generic[RequestT]):
    """The requests of one kind to one source or sink."""

    def __init__(self, log: Log, topics: Topics, observer_id: str, kind: type[RequestT]) -> None:
        self._log = log
        self._tp = letters_partition(topics)
        self._key = observer_id.encode()
        self._kind: type[RequestT] = kind
        self._found: set[RequestT] = set()
        self._next = 0

    async def read(self) -> set[RequestT]:
        """All requests so far. Only new records are read. Raises `LogError`."""
        end = await self._log.end_offset(self._tp, Isolation.UNCOMMITTED)
        if end > self._next:
            async with aclosing(scan(self._log, self._tp, end, begin=self._next)) as batches:
                async for records, _ in batches:
                    self._found.update(
                        msgspec.json.decode(record.value or b"", type=self._kind)
                        for record in records
                        if record.key == self._key and _KINDS[self._kind] in record.headers
                    )
        self._next = end
        return self._found
