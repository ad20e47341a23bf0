"""The topics of sources and sinks in a harness. Each has one partition."""

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from pydantic_core import to_json

from tidelog.client.client import Client
from tidelog.encryption import DataKeyErased
from tidelog.log.port import Record
from tidelog.roles.observer.topics.records import (
    SKIP_ACTOR,
    SinkOutputs,
    dead_letter_of,
    is_failure,
    stored_record,
)
from tidelog.roles.observer.topics.source_jobs import SourceJobs
from tidelog.roles.worker.registry import JobRegistry
from tidelog.testing.assertions import without_waiting
from tidelog.testing.engine import VirtualEngine
from tidelog.testing.failures import HarnessError
from tidelog.topics.output_record import OutputRecord, headers_of
from tidelog.topics.source_record import SourceRecord, StoredRecord
from tidelog_events.codec import encode_command
from tidelog_events.commands import Skip
from tidelog_events.record import JobRecord
from tidelog_events.transitions import Succeeded, Transition


class _SinkTuple(NamedTuple):
    key: bytes | None
    value: bytes | Any  # None only for a tombstone
    job_id: str


class SinkRecord(_SinkTuple):
    """A record that a sink has written.

    Tests compare it with tuples of three items, so `headers` and `time` are attributes outside the tuple.
    """

    headers: tuple[tuple[str, bytes | None], ...] = ()
    time: datetime | None = None


class VirtualTopics:
    """Makes jobs of records, and records of successes, with the code of real sources and sinks."""

    def __init__(self, registry: JobRegistry, engine: VirtualEngine, client: Client) -> None:
        self._registry = registry
        self._engine = engine
        self._client = client
        self._produced: defaultdict[str, list[Record]] = defaultdict(list)
        engine.react = self._skips_after

    async def produce(
        self, topic: str, value: object, key: bytes | str | None, headers: Mapping[str, bytes | str]
    ) -> list[str]:
        """As `Harness.produce`."""
        sources = [
            SourceJobs(job, job.source, "", self._client.codec)
            for job in self._registry
            if job.source is not None and job.source.topic == topic
        ]
        if not sources:
            raise HarnessError(f"No job type has the source {topic!r}.")
        record = Record(
            topic,
            0,
            len(self._produced[topic]),
            None if key is None else _encoded(key),
            None if value is None else _encoded(value),
            tuple((name, _encoded(text)) for name, text in headers.items()),
            self._engine.now // 1_000,
        )
        self._produced[topic].append(record)
        return [await self._enqueue(source, record) for source in sources]

    async def _enqueue(self, source: SourceJobs, record: Record) -> str:
        """Returns the id of the record's job, or of the job that has its `unique_key`."""
        [command] = await source.enqueues_of([record])
        [reply] = await self._client.execute_enqueues([command])
        if (unfit := await source.after_refusal(record, command, reply)) is not None:
            [reply] = await self._client.execute_enqueues([command := unfit])
        return str(getattr(reply, "job_id", None) or command.job_id)

    def written(self, topic: str) -> list[SinkRecord]:
        """As `Harness.written`."""
        sinks = {
            job.wire_name: SinkOutputs(job, job.sink, self._client.codec)
            for job in self._registry
            if job.sink and job.sink.topic == topic
        }
        dead_letter_topics = self._dead_letter_topics()
        if not sinks and topic not in dead_letter_topics.values():
            raise HarnessError(f"No job type has the sink {topic!r}.")
        written = []
        for event in self._engine.current_ledger().events:
            if isinstance(event, Succeeded) and event.wire_name in sinks:
                records = without_waiting(sinks[event.wire_name].records_of(event, partial(self._job, event)))
                written += [_written(record, event.job_id) for record in records]
            elif (
                is_failure(event)
                and dead_letter_topics.get(event.wire_name) == topic
                and (stored := self._stored(event))
            ):
                letter = without_waiting(dead_letter_of(event, stored, self._fetch))
                written.append(_written(letter, event.job_id))
        return written

    def _dead_letter_topics(self) -> dict[str, str | None]:
        return {job.wire_name: job.source.dead_letter_topic for job in self._registry if job.source}

    def _skips_after(self, event: Transition) -> list[bytes]:
        if not is_failure(event) or not self._dead_letter_topics().get(event.wire_name):
            return []
        with suppress(DataKeyErased):
            if without_waiting(stored_record(partial(self._job, event), self._client.codec)) is None:
                return []
        return [encode_command(Skip(job_id=event.job_id, actor=SKIP_ACTOR))]

    def _stored(self, event: Transition) -> StoredRecord | None:
        with suppress(DataKeyErased):
            return without_waiting(stored_record(partial(self._job, event), self._client.codec))
        return None

    async def _job(self, event: Transition) -> JobRecord | None:
        return self._engine.ledger.job_after(event)

    async def _fetch(self, wanted: SourceRecord) -> Record:
        return self._produced[wanted.topic][wanted.offset]


def _written(record: OutputRecord, job_id: str) -> SinkRecord:
    written = SinkRecord(record.key, record.value, job_id)
    written.headers, written.time = headers_of(record, job_id, None), record.time
    return written


def _encoded(value: object) -> bytes:
    if isinstance(value, str):
        return value.encode()
    return bytes(value) if isinstance(value, bytes | bytearray) else to_json(value)
