"""Turns the records of a source into enqueues. The harness does the same."""

from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from tidelog.client.building.checking import check_command, check_data_key
from tidelog.client.building.ids import new_id
from tidelog.client.invalid import InvalidCommand
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.signature import InvalidArguments
from tidelog.handler.topics import RecordUndecodable, Source, arguments_of
from tidelog.log.port import Record
from tidelog.topics.groups import group_id
from tidelog.topics.requests import SourceReplay
from tidelog.topics.source_record import StoredRecord, as_arguments, payload_of
from tidelog.values.codec import ValueCodec
from tidelog_events.bounds import MAX_CONTROL_KEY_CHARS, MAX_PAYLOAD_BYTES, cut_text
from tidelog_events.commands import Enqueue
from tidelog_events.declared_options import declared_key
from tidelog_events.identity import CommandId, JobId
from tidelog_events.jsontext import Json, JsonBytes
from tidelog_events.replies import Reply, Result
from tidelog_events.specs import traceparent_in

_TOPIC_CHARS: Final = 50
"""How much of a topic's name fits into a job's key, beside the largest partition and offset."""
_REASON_BYTES: Final = 500
_DATA_KEY_BYTES: Final = 1_000
"""The most that the name and the id of a data key add to an envelope."""


class _PlainEnqueue(NamedTuple):
    """An enqueue before its encryption."""

    command: Enqueue
    data_key: str | None = None


def job_id_prefix(job: AnyJobDefinition, source: Source) -> str:
    """How the ids of a source's jobs begin. The partition follows."""
    return f"{job.queue}/{source.topic[:_TOPIC_CHARS]}:"


class SourceJobs:
    """Makes the jobs of one source.

    Args:
        topic_id: tells the topic from an earlier one with the same name.
        replays: the ranges of records that an operator runs again.
    """

    def __init__(
        self,
        job: AnyJobDefinition,
        source: Source,
        topic_id: str,
        codec: ValueCodec,
        replays: Iterable[SourceReplay] = (),
    ) -> None:
        own = (each for each in replays if (each.topic, each.topic_id) == (source.topic, topic_id))
        self._replays = sorted(own, reverse=True)
        self._job = job
        self._options = job.job_type.options
        self._source = source
        self._codec, self._key = codec, codec.key
        declared = self._options.declaration
        self._is_ordered = source.ordered and declared.order_key is None and declared.debounce is None
        bound = codec.bound(MAX_PAYLOAD_BYTES) - (0 if declared.data_key is None else _DATA_KEY_BYTES)
        self._max_bytes = bound if self._key is None else self._key.capacity(bound)
        self._prefix = job_id_prefix(job, source)
        self._name = group_id("", job.wire_name)
        self._origin = f"{self._name} {source.topic} {topic_id}"

    async def enqueues_of(self, records: Sequence[Record]) -> list[Enqueue]:
        """The enqueue of each record. Each process gives it the same job id, however often it reads it.

        Raises:
            TidelogError: a data key is not available.
        """
        return await self._encrypted([self._plain_enqueue(record) for record in records])

    async def _encrypted(self, plain: list[_PlainEnqueue]) -> list[Enqueue]:
        if self._codec.cipher is None:
            return [each.command for each in plain]
        keys = await self._codec.cipher.keys_to_write(each.data_key for each in plain)
        return [self._codec.encrypt_command(each.command, keys[each.data_key]) for each in plain]

    async def after_refusal(self, record: Record, command: Enqueue, reply: Reply) -> Enqueue | None:
        """The enqueue that sets a record aside if a job of another type has its declared key.

        A producer chooses that key, and must not be able to stop the source with it.
        """
        if reply.result is not Result.INVALID or command.job_id == self._job_id(record):
            return None
        reason = f"the engine has refused the record: {getattr(reply, 'message', reply.result)}"
        [instead] = await self._encrypted([self._unfit(record, reason)])
        return instead

    def _plain_enqueue(self, record: Record) -> _PlainEnqueue:
        command = self._undeclared(record, self._payload(record))
        if not self._options.has_templates:
            return _PlainEnqueue(command)
        stored = StoredRecord.parse(command.payload)
        assert stored is not None  # noqa: S101  it was just written
        is_json = self._source.decode is None  # otherwise no template names an argument
        try:
            arguments = arguments_of(stored, self._source, self._job.signature) if is_json else {}
            return self._with_options(command, self._options.of_arguments(arguments))
        except RecordUndecodable as error:
            reason = str(error)
        except (InvalidArguments, InvalidCommand) as error:
            reason = f"{stored.position} gives no valid keys: {error}"
        except Exception as error:  # noqa: BLE001  validators are the application's
            reason = f"a validator has raised {type(error).__name__} for {stored.position}"
        return self._unfit(record, reason)

    def _unfit(self, record: Record, reason: str) -> _PlainEnqueue:
        """The enqueue of a record that must not run.

        As far as its JSON gives them, it has an order key, so that no later record overtakes it, and a data
        key, so that an erasure reaches it. Other keys could displace a good record.
        """
        command = self._undeclared(record, self._payload(record, reason))
        payload = as_arguments(record, self._job.signature.parameters[0].name)
        options = {
            name: declared_key(command.wire_name, self._options.declaration, name, payload)
            for name in ("order_key", "data_key")
        }
        try:
            return self._with_options(command, {name: key for name, key in options.items() if key})
        except InvalidCommand:  # the name of a data key may be invalid
            return _PlainEnqueue(command)

    def _with_options(self, command: Enqueue, given: Mapping[str, Json]) -> _PlainEnqueue:
        """Raises `InvalidCommand`."""
        options: dict[str, Any] = dict(given)
        if (key := options.pop("key", None)) is not None:
            options["job_id"] = f"{self._job.queue}/{key}"
        if (data_key := options.pop("data_key", None)) is not None:
            check_data_key(data_key)
        checked = check_command(Enqueue, wire_name=command.wire_name, **options)
        return _PlainEnqueue(replace(command, **{name: getattr(checked, name) for name in options}), data_key)

    def _undeclared(self, record: Record, payload: JsonBytes) -> Enqueue:
        """The enqueue of a record, without the options that have templates."""
        constants: dict[str, Any] = self._options.constants
        return Enqueue(
            command_id=CommandId(new_id()),
            job_id=self._job_id(record),
            wire_name=self._job.wire_name,
            payload=payload,
            order_key=self._order_key(record.key) if self._is_ordered and record.key is not None else None,
            trace_context=traceparent_in(record.headers),
            **constants,
        )

    def _job_id(self, record: Record) -> JobId:
        tokens = (f" {each.token}" for each in self._replays if each.covers(record.partition, record.offset))
        replay = next(tokens, "")
        # The time tells two records at one offset apart, even if the brokers have no topic ids.
        digest = blake2b(f"{self._origin} {record.written_at}{replay}".encode(), digest_size=8).hexdigest()
        return JobId(f"{self._prefix}{record.partition}:{record.offset}:{digest}")

    def _payload(self, record: Record, unfit: str | None = None) -> JsonBytes:
        return payload_of(
            record,
            self._max_bytes,
            is_json=self._source.decode is None,
            is_exact=self._source.dead_letter_topic is not None,
            unfit=unfit and cut_text(unfit.rstrip("."), _REASON_BYTES),
        )

    def _order_key(self, key: bytes) -> str:
        """The order key for the key of a record.

        It includes the job type, so that a failed job does not stop the jobs of another type. Order keys are
        never encrypted, so an application with encryption gets a digest instead.
        """
        readable = f"{self._name}:{key.decode(errors='surrogateescape')}"
        if self._key is None and len(readable) <= MAX_CONTROL_KEY_CHARS and readable.isprintable():
            return readable
        return "#" + blake2b(b"%b:%b" % (self._name.encode(), key), digest_size=16).hexdigest()
