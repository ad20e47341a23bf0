"""`Source` and `Sink`: the Kafka topics of a job type (docs/how-to/topics.md)."""

import inspect
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, Literal, TypeVar

from tidelog.handler.signature import DefinitionError, HandlerSignature, PayloadUndecodable
from tidelog.topics.output_record import OutputRecord
from tidelog.topics.source_record import StoredRecord
from tidelog.util.annotations import signature_of
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.errors import TidelogError
from tidelog_events.jsontext import NULL

_TOPIC: Final = re.compile(r"(?!\.\.?$)[A-Za-z0-9._-]{1,249}")


class RecordUndecodable(TidelogError):
    """The value of a source's record cannot become the handler's argument. A later release may decode it."""


class RecordRefused(RecordUndecodable):
    """A record is too large or has not given its job the declared keys, so no worker will ever run it."""


@dataclass(frozen=True, slots=True)
class Source:
    """A Kafka topic whose records become jobs. The handler's first argument gets the value of a record.

    Attributes:
        topic: its name, in the cluster of the log.
        decode: turns the bytes of a value into that argument. It runs in the worker, before each attempt.
            By default the value is JSON. It is not called for a tombstone, whose argument is None.
        start: where the source begins when it first runs: `"now"` or `"beginning"`.
        ordered: whether records with the same key run one after another. A declared `order_key` or
            `debounce` takes the place of this order.
        max_waiting: the source pauses while this many of its jobs have not ended.
        max_waiting_bytes: it also pauses while the payloads of these jobs have this size.
        isolate_partitions: whether each partition has an equal share of these bounds, and pauses alone.
        dead_letter_topic: gets the record of each job that is dead-lettered or quarantined. The key of that
            job then goes on. By default the key stops.

    Raises:
        DefinitionError: an argument is wrong.
    """

    topic: str
    _: KW_ONLY
    decode: Callable[[bytes], object] | None = None
    start: Literal["now", "beginning"] = "now"
    ordered: bool = True
    max_waiting: int = 10_000
    max_waiting_bytes: int | None = None
    isolate_partitions: bool = False
    dead_letter_topic: str | None = None

    def __post_init__(self) -> None:
        _check(self, decode=self.decode)
        size = 1 if self.max_waiting_bytes is None else self.max_waiting_bytes
        for name, bound in (("max_waiting", self.max_waiting), ("max_waiting_bytes", size)):
            if type(bound) is not int or bound < 1:
                raise DefinitionError(
                    f"{name} of the source {self.topic} is {bound!r}; it must be 1 or more."
                )
        if self.dead_letter_topic is not None:
            _check_name(self.dead_letter_topic)
        if self.dead_letter_topic == self.topic:
            raise DefinitionError(f"The source {self.topic} would read its own dead letters forever.")


@dataclass(frozen=True, slots=True)
class Sink:
    """A Kafka topic that gets the output of each success, unless that is None.

    Its functions get the output as `JobRecord.output_value` has it: a model is a `dict`. They run on
    the sink's event loop, so they should not block.

    Attributes:
        topic: its name, in the cluster of the log. Tidelog does not create it.
        key: chooses the key of the record. By default it is the key of the source's record, if any.
        encode: turns the output into the value of the record. By default the value is JSON.
        start: `"now"` writes the successes after the sink first runs, `"beginning"` all in the log.
        records: makes whole records, instead of `key` and `encode`. It gets every output, even None, and the
            job's `SourceRecord` or None. It returns an `OutputRecord`, several, or None.

    Raises:
        DefinitionError: an argument is wrong.
    """

    topic: str
    _: KW_ONLY
    key: Callable[[Any], bytes | str | int | None] | None = None
    encode: Callable[[Any], bytes | str] | None = None
    start: Literal["now", "beginning"] = "now"
    records: Callable[[Any, Any], OutputRecord | Iterable[OutputRecord] | None] | None = None

    def __post_init__(self) -> None:
        _check(self, key=self.key, encode=self.encode, records=self.records)
        if self.records is None:
            return
        if self.key is not None or self.encode is not None:
            raise DefinitionError(f"The sink {self.topic} has `records`, so remove its `key` and `encode`.")
        try:
            with suppress(ValueError):  # a function in C may have no signature
                signature_of(self.records).bind(None, None)
        except TypeError:
            raise DefinitionError(
                f"records of the sink {self.topic} must take the output and the source's record."
            ) from None


EndT = TypeVar("EndT", Source, Sink)


def topic_option(kind: type[EndT], given: EndT | str | None) -> EndT | None:
    """The `source` or `sink` of a job, for which the name of a topic is enough. Raises `DefinitionError`."""
    if given is None or isinstance(given, kind):
        return given
    if not isinstance(given, str):
        name = kind.__name__
        raise DefinitionError(f"{name.lower()} is {given!r}; pass the name of a topic, or a {name}(...).")
    return kind(given)


def check_topics(what: str, signature: HandlerSignature, source: Source | None, sink: Sink | None) -> None:
    """Raise `DefinitionError` unless a handler can have this source and this sink."""
    if (
        sink
        and sink.encode is None
        and sink.records is None
        and signature.result_hint in (bytes, bytes | None)
    ):
        raise DefinitionError(
            f"{what} returns bytes, which its sink would write as a JSON string. Return JSON values, and "
            "give the sink an `encode`."
        )
    if source is None:
        return
    if sink is not None and sink.topic == source.topic:
        raise DefinitionError(f"{what} would read its own outputs from {sink.topic} forever.")
    parameters = signature.parameters
    if not parameters or any(each.default is each.empty for each in parameters[1:]):
        raise DefinitionError(
            f"The handler of {what} must take the value of a record as one argument, such as `order: Order`. "
            "Further arguments need defaults."
        )


def check_source_options(
    what: str, source: Source, declared: JobTypeDeclaration, *, is_encrypted: bool
) -> None:
    """Raise `DefinitionError` unless a source can give its jobs the declared options."""
    if source.decode is not None and declared.values:
        raise DefinitionError(
            f"The source of {what} has a `decode`, which runs only in workers, so no key or tag can name an "
            "argument. Let its handler start a job that has them, with ctx.follow_up."
        )
    if declared.data_key is not None and not is_encrypted:
        raise DefinitionError(f"{what} has a source and a data_key, so its App needs an encryption.")
    if declared.key is not None and source.isolate_partitions:
        raise DefinitionError(
            f"{what} declares a key, so the ids of its jobs do not say from which partition they come. "
            "Remove isolate_partitions from its source, or declare a unique_key instead."
        )


def arguments_of(stored: StoredRecord, source: Source, signature: HandlerSignature) -> dict[str, object]:
    """The handler's arguments for a record. Raises `RecordUndecodable`, or what `source.decode` raises."""
    if stored.too_large is not None:
        raise RecordRefused(
            f"{stored.position} has {stored.too_large:,} bytes, which do not fit into the payload of a job "
            "(64 KiB). No requeue can help: skip it"
        )
    if stored.unfit is not None:
        raise RecordRefused(
            f"{stored.unfit}. Its job lacks the declared keys, so no requeue can help: send the record again"
        )
    name, is_null = signature.parameters[0].name, bytes(stored.value) == NULL
    given: bytes | dict[str, object] | None
    if source.decode is not None and not is_null:
        try:
            given = {name: source.decode(stored.data)}
        except Exception as error:
            error.add_note(f"It was raised while decoding {stored.position}.")
            raise
    elif (given := stored.as_payload(name)) is None:
        raise RecordUndecodable(
            f"{stored.position} is not JSON. For other formats, give the source a `decode`"
        )
    try:
        return signature.decode_arguments(given, is_record=True)
    except PayloadUndecodable as error:
        problem = "it is a tombstone or null, and the type hint does not allow None" if is_null else error
        raise RecordUndecodable(f"{stored.position} does not fit its handler: {problem}") from None


def _check_name(topic: object) -> None:
    if not isinstance(topic, str) or not _TOPIC.fullmatch(topic):
        raise DefinitionError(
            f"{topic!r} is not the name of a topic. Kafka allows 1 to 249 characters of A-Z a-z 0-9 . _ -"
        )


def _check(end: Source | Sink, **functions: object) -> None:
    _check_name(end.topic)
    subject = f"the {type(end).__name__.lower()} {end.topic}"
    if end.start not in ("now", "beginning"):
        raise DefinitionError(f"start of {subject} is {end.start!r}; it must be 'now' or 'beginning'.")
    for name, function in functions.items():
        if function is not None and (not callable(function) or inspect.iscoroutinefunction(function)):
            raise DefinitionError(f"{name} of {subject} is {function!r}; it must be a function, not async.")
