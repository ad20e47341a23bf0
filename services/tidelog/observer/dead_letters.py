"""The dead letters of observers: events that an observer gave up on, and requests to redrive them.

Both are records on one partition, so a request can mean all letters up to an offset. So is the progress of a
redrive. The key is the observer's id, and the header `kind` tells them apart. Readers skip unknown kinds.
"""

from collections.abc import Collection
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Final, Self

import orjson

from tidelog.log.port import Log, NewRecord, Record, TopicPartition, truncate
from tidelog.log.scan import scan
from tidelog.log.topics import Topics, letters_partition
from tidelog_events.instants import Instant, format_instant, parse_instant
from tidelog_events.jsontext import loads

MAX_LETTERS: Final = 100_000
"""The most open letters that are read at once. These are the oldest."""
_KIND: Final = "kind"
_DEAD_LETTER: Final = b"dead-letter"
_REDRIVE: Final = b"redrive"
_REDRIVEN: Final = b"redriven"
_APPEND_SECONDS: Final = 10.0


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """An event that an observer gave up on.

    Attributes:
        value: the event's bytes, truncated if the letter would be too large.
        partition, offset: the event's position in the log.
        sequence: the event's number; None if it cannot be parsed.
        error, detail: the last failure.
        tries: how often it was delivered; 0 if it cannot be parsed.
        at: when the observer gave up.
        redrives: how often the event had been redriven by then.
    """

    observer_id: str
    value: bytes | None
    partition: int
    offset: int
    sequence: int | None
    error: str
    detail: str
    tries: int
    at: Instant
    redrives: int = 0

    @property
    def identity(self) -> tuple[int, int]:
        """Equal for letters about the same event. There may be two if a process crashed before its commit."""
        return self.partition, self.offset

    def record(self, tp: TopicPartition) -> NewRecord:
        """The record to append. It is truncated to fit, so that it cannot block the observer."""
        headers = {
            _KIND: _DEAD_LETTER,
            "observer": self.observer_id.encode(),
            "error": self.error.encode(errors="backslashreplace"),
            "detail": self.detail.encode(errors="backslashreplace"),
            "partition": b"%d" % self.partition,
            "offset": b"%d" % self.offset,
            "sequence": b"" if self.sequence is None else b"%d" % self.sequence,
            "tries": b"%d" % self.tries,
            "at": format_instant(self.at).encode(),
            "redrives": b"%d" % self.redrives,
        }
        return truncate(NewRecord(*tp, self.observer_id.encode(), self.value, tuple(headers.items())))

    @classmethod
    def read(cls, record: Record) -> Self | None:
        """The letter in a record. None if it is something else."""
        headers = dict(record.headers)
        if headers.get(_KIND) != _DEAD_LETTER:
            return None
        try:
            return cls(
                observer_id=headers["observer"].decode(),
                value=record.value,
                partition=int(headers["partition"]),
                offset=int(headers["offset"]),
                sequence=int(headers["sequence"]) if headers["sequence"] else None,
                error=headers["error"].decode(),
                detail=headers["detail"].decode(),
                tries=int(headers["tries"]),
                at=parse_instant(headers["at"].decode()),
                redrives=int(headers["redrives"]),
            )
        except KeyError, ValueError:
            return None


@dataclass(frozen=True, slots=True)
class RedriveRequest:
    """A request to deliver an observer's open letters again.

    Attributes:
        through: the offset of the last letter to redrive. So repeating a request has no effect.
        actor: who requested it.
    """

    observer_id: str
    through: int
    actor: str
    at: Instant

    def record(self, tp: TopicPartition) -> NewRecord:
        """The record to append."""
        value = orjson.dumps({"through": self.through, "actor": self.actor, "at": format_instant(self.at)})
        observer_id = self.observer_id.encode()
        return NewRecord(*tp, observer_id, value, ((_KIND, _REDRIVE), ("observer", observer_id)))

    @classmethod
    def read(cls, record: Record) -> Self | None:
        """The request in a record. None if it is something else."""
        headers = dict(record.headers)
        if headers.get(_KIND) != _REDRIVE:
            return None
        try:
            match loads(record.value or b""):
                case {"through": int(through), "actor": str(actor), "at": str(at)}:
                    return cls(headers["observer"].decode(), through, actor, parse_instant(at))
        except KeyError, ValueError:
            return None
        return None


@dataclass(frozen=True, slots=True)
class RedriveProgress:
    """Says that an observer's letters before the offset `position` were redriven.

    It repeats the offset of the redrive's consumer group, which Kafka deletes after a week without members.
    """

    observer_id: str
    position: int

    def record(self, tp: TopicPartition) -> NewRecord:
        """The record to append."""
        observer_id = self.observer_id.encode()
        value = orjson.dumps({"position": self.position})
        return NewRecord(*tp, observer_id, value, ((_KIND, _REDRIVEN), ("observer", observer_id)))

    @classmethod
    def read(cls, record: Record) -> Self | None:
        """The progress in a record. None if it is something else."""
        headers = dict(record.headers)
        if headers.get(_KIND) != _REDRIVEN:
            return None
        with suppress(KeyError, ValueError):
            match loads(record.value or b""):
                case {"position": int(position)} if position <= record.offset:
                    return cls(headers["observer"].decode(), position)
        return None


async def open_letters(
    log: Log, topics: Topics, observer_ids: Collection[str]
) -> dict[str, list[tuple[int, DeadLetter]]]:
    """For each observer the letters that were not redriven yet, oldest first, with their offsets.

    Reads at most `MAX_LETTERS`. Each event has one letter here, even if a crash led to two.

    Raises:
        LogUnavailable: the log does not respond.
    """
    tp = letters_partition(topics)
    redriven = {group.name: group.committed.get(tp, 0) for group in await log.groups(topics.redrive_groups)}
    starts = {one: redriven.get(topics.redrive_group(one), 0) for one in observer_ids}
    letters: dict[str, dict[tuple[int, int], tuple[int, DeadLetter]]] = {one: {} for one in observer_ids}
    end = await log.end_offset(tp)
    async with aclosing(scan(log, tp, end, begin=min(starts.values(), default=end))) as batches:
        async for records, _ in batches:
            for record in records:
                letter = DeadLetter.read(record)
                if letter is not None and record.offset >= starts.get(letter.observer_id, end):
                    found = letters[letter.observer_id]
                    # Of two letters about one event the later counts, so that a request covers both.
                    found.pop(letter.identity, None)
                    found[letter.identity] = (record.offset, letter)
                elif progress := RedriveProgress.read(record):
                    found = letters.get(progress.observer_id, {})
                    while found and next(iter(found.values()))[0] < progress.position:
                        del found[next(iter(found))]
            if sum(map(len, letters.values())) >= MAX_LETTERS:
                break
    return {observer_id: list(found.values()) for observer_id, found in letters.items()}


async def request_redrive(
    log: Log, topics: Topics, observer_id: str, *, actor: str, at: Instant, limit: int | None = None
) -> int:
    """Request the redrive of an observer's open letters, oldest first. Returns their number.

    A process of the observer carries it out, now or when one is started. Repeating a request is harmless.

    Raises:
        LogUnavailable, OutcomeUnknown: the request may not be in the log. Repeat it.
    """
    letters = (await open_letters(log, topics, [observer_id]))[observer_id][:limit]
    if letters:
        through, _ = letters[-1]
        request = RedriveRequest(observer_id, through, actor, at)
        producer = await log.producer()
        try:
            await producer.append([request.record(letters_partition(topics))], timeout=_APPEND_SECONDS)
        finally:
            await producer.close()
    return len(letters)
