"""The payload of a job that a source has made of a record.

The source only wraps the record. The worker decodes it, so a decoder that fails is retried like a handler,
blocks no other key, and can be mended before a requeue. But a job gets its declared keys at its enqueue or
never, so a record that gives none is marked, and no worker runs it.
"""

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from typing import Final, TypeAlias

import msgspec
from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import replace

from tidelog.log.port import Record, record_size
from tidelog_events.jsontext import NULL, JsonBytes, NotJson, NotStorable, dumps, loads

_EPOCH: Final = datetime.fromtimestamp(0, UTC)


@dataclass(frozen=True, slots=True)
class SourceRecord:
    """The Kafka record that a job was made of. Its value is the handler's argument.

    Attributes:
        topic, partition, offset: its position.
        time: its timestamp, in UTC. None if it has no valid one.
        key: None if it has none.
        headers: in their order. A name may occur twice. `dict(record.headers)` has the last value of each.
    """

    topic: str
    partition: int
    offset: int
    time: datetime | None
    key: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]


class _Binary(msgspec.Struct):
    base64: bytes


_Bytes: TypeAlias = str | _Binary | None
"""Bytes in JSON. UTF-8 stays readable."""


class _RecordHead(msgspec.Struct, omit_defaults=True):
    topic: str
    partition: int
    offset: int
    timestamp: int | None = None
    key: _Bytes = None
    headers: tuple[tuple[str, _Bytes], ...] = ()


class StoredRecord(msgspec.Struct, omit_defaults=True):
    """A record as a payload. It has one of `value` (JSON), `raw`, and `too_large` (its size in bytes).

    Only for a dead-letter topic, `exact` says that `value` has the record's bytes, and that null is a
    tombstone. `digest` then identifies a record that is too large. `unfit` says why the record has not
    given its job the declared keys.
    """

    head: _RecordHead = msgspec.field(name="$record")
    value: Raw = Raw()
    raw: str | _Binary | UnsetType = UNSET
    too_large: int | None = None
    exact: bool = False
    digest: str | None = None
    unfit: str | None = None

    @staticmethod
    def parse(payload: bytes) -> StoredRecord | None:
        """The record in a payload. None if the job was enqueued in another way."""
        if b'"$record"' in payload:
            with suppress(msgspec.DecodeError):
                return _DECODER.decode(payload)
        return None

    @property
    def record(self) -> SourceRecord:
        """The `SourceRecord` that the handler sees."""
        head, time = self.head, None
        if head.timestamp is not None and head.timestamp >= 0:
            with suppress(OverflowError):  # some producers write nanoseconds
                time = _EPOCH + timedelta(milliseconds=head.timestamp)
        headers = tuple((name, _bytes_of(value)) for name, value in head.headers)
        return SourceRecord(head.topic, head.partition, head.offset, time, self.key, headers)

    @property
    def key(self) -> bytes | None:
        """The key of the record."""
        return _bytes_of(self.head.key)

    @property
    def position(self) -> str:
        """Names the record in messages."""
        return f"the record at offset {self.head.offset} of {self.head.topic}[{self.head.partition}]"

    @property
    def data(self) -> bytes:
        """The bytes of the value. JSON has lost its whitespace."""
        return bytes(self.value) if self.raw is UNSET else _bytes_of(self.raw) or b""

    @property
    def is_whole(self) -> bool:
        """Whether the payload contains every byte of the record."""
        return self.exact or self.raw is not UNSET

    def is_made_of(self, record: Record) -> bool:
        """Whether this incomplete payload was made from `record`. The topic may have been replaced since."""
        if self.too_large is not None:
            return self.too_large == _size(record) and self.digest in (None, _digest(record))
        return replace(self, unfit=None) == _stored_record(record, is_json=True)

    def as_payload(self, name: str) -> bytes | None:
        """The payload with the value as the argument `name`. None if the value is not JSON."""
        json = bytes(self.value) if self.raw is UNSET else _json(self.data)
        return b"{%b:%b}" % (dumps(name), json) if json else None


_DECODER: Final = msgspec.json.Decoder(StoredRecord)
_ENCODER: Final = msgspec.json.Encoder()


def payload_of(
    record: Record, max_bytes: int, *, is_json: bool, is_exact: bool = False, unfit: str | None = None
) -> JsonBytes:
    """The payload for a record. If that would have more than `max_bytes`, it has only the position.

    With `is_exact`, JSON keeps its whitespace and its digits, if there is room for them.
    """
    stored = _stored_record(record, is_json=is_json)
    forms = [stored]
    if is_exact and not stored.is_whole:
        is_same = record.value is None or NULL != record.value == stored.data
        forms.insert(0, replace(stored, exact=True) if is_same else _stored_record(record, is_json=False))
    for form in forms:
        form.unfit = unfit
        if len(payload := _ENCODER.encode(form)) <= max_bytes:
            return JsonBytes(payload)
    position, digest = _RecordHead(*record[:3]), _digest(record) if is_exact else None
    return JsonBytes(_ENCODER.encode(StoredRecord(position, too_large=_size(record), digest=digest)))


def as_arguments(record: Record, name: str) -> bytes:
    """The value of a record as the argument `name`, however large it is. Null if it is not JSON."""
    return _stored_record(record, is_json=True).as_payload(name) or NULL


def _stored_record(record: Record, *, is_json: bool) -> StoredRecord:
    topic, partition, offset, key, value, headers, timestamp, _ = record
    stored_headers = tuple((name, _stored(text)) for name, text in headers)
    stored = StoredRecord(_RecordHead(topic, partition, offset, timestamp, _stored(key), stored_headers))
    if json := NULL if value is None else is_json and _json(value):
        stored.value = Raw(json)
    else:
        stored.raw = _stored(value) or ""
    return stored


def _size(record: Record) -> int:
    return record_size(record.key, record.value, record.headers)


def _digest(record: Record) -> str:
    return blake2b(_ENCODER.encode(record[:7]), digest_size=16).hexdigest()


def _json(value: bytes) -> bytes | None:
    """Convert a value to compact JSON. Returns None if it cannot be stored as a field of a payload."""
    try:
        return dumps([loads(value)])[1:-1]
    except NotJson, NotStorable:
        return None


def _stored(data: bytes | None) -> _Bytes:
    if data is None:
        return None
    with suppress(UnicodeDecodeError):
        text = data.decode()
        if text.isprintable():  # in JSON, a control character takes six bytes
            return text
    return _Binary(data)


def _bytes_of(stored: _Bytes) -> bytes | None:
    if isinstance(stored, _Binary):
        return stored.base64
    return None if stored is None else stored.encode()
