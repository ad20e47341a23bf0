"""The base class of messages, and their encoding as JSON."""

import annotationlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial, reduce
from operator import attrgetter, or_
from typing import Any, ClassVar, Final, TypeAlias, TypeVar, cast, dataclass_transform, get_type_hints

import msgspec
from msgspec import NODEFAULT
from msgspec.structs import fields, replace

from tidelog_events.instants import Instant, Micros, format_instant, from_seconds, parse_instant, to_seconds
from tidelog_events.jsontext import NULL, HugeInt, JsonBytes, NotJson, dumps, loads

WireObject: TypeAlias = dict[str, Any]
"""A JSON object in memory."""

Tag: TypeAlias = str | tuple[str, str]
"""A label, or a key and its value."""


class Tags(Sequence[Tag]):
    """The tags of a job, without duplicates, in their original order. Equal to a tuple of the same tags.

    It is not a subclass of tuple, because msgspec would write each key-value pair as an array.
    """

    __slots__ = ("_tags",)

    def __init__(self, tags: Iterable[Tag] = ()) -> None:
        self._tags = tuple(dict.fromkeys(tags))

    def __getitem__(self, index: Any) -> Any:
        return self._tags[index]

    def __iter__(self) -> Iterator[Tag]:
        return iter(self._tags)

    def __len__(self) -> int:
        return len(self._tags)

    def __eq__(self, other: object) -> bool:
        return self._tags == (other._tags if isinstance(other, Tags) else other)

    def __hash__(self) -> int:
        return hash(self._tags)

    def __repr__(self) -> str:
        return repr(self._tags)


NO_TAGS: Final = Tags()


def write_tag(tag: Tag) -> str | dict[str, str]:
    """Convert a tag to its JSON value: `"label"` or `{"key": "value"}`."""
    return tag if isinstance(tag, str) else {tag[0]: tag[1]}


def read_tag(tag: Any) -> Tag:
    """The inverse of `write_tag`."""
    if isinstance(tag, str):
        return tag
    ((key, value),) = tag.items()
    return key, value


def merged_tags(own: Sequence[Tag], added: Sequence[Tag]) -> list[Tag]:
    """The tags of a job, and then the added ones, except for pairs whose keys it has."""
    keys = {tag[0] for tag in own if isinstance(tag, tuple)}
    return [*own, *(tag for tag in added if isinstance(tag, str) or tag[0] not in keys)]


def _lazy_annotations(namespace: dict[str, Any]) -> dict[str, Any]:
    """The body of a class may hold a function in place of its annotations."""
    if annotate := annotationlib.get_annotate_from_class_namespace(namespace):
        return annotationlib.call_annotate_function(annotate, annotationlib.Format.FORWARDREF)
    return {}


class _MessageMeta(msgspec.StructMeta):
    """Makes `class Enqueue(Command, JobSpec)` possible. msgspec supports only one base class with fields.

    The class inherits from the first base only. The fields of the others are copied, after its own fields. If
    the class declares such a field again, its own declaration counts.
    """

    def __new__(meta, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> Any:
        for base in bases[1:]:
            annotations = namespace.setdefault("__annotations__", _lazy_annotations(namespace))
            hints = get_type_hints(base, include_extras=True)
            for copied in fields(base):
                if copied.name not in annotations:
                    annotations[copied.name] = hints[copied.name]
                    if copied.default is not NODEFAULT:
                        namespace[copied.name] = copied.default
        if "TYPE" in namespace:
            options["tag"] = namespace["TYPE"]
        # Engines keep millions of messages in memory. They have no reference cycles, so the garbage collector
        # can ignore them.
        return super().__new__(meta, name, bases[:1], namespace, **{"kw_only": True, "gc": False, **options})


@dataclass_transform(kw_only_default=True, field_specifiers=(msgspec.field,))
class Message(msgspec.Struct, metaclass=_MessageMeta):
    """The base of everything that is written to the log.

    With `omit_defaults`, fields are written only if their value is not the default. So a new field does not
    change the messages that do not use it. Readers ignore unknown fields.

    Attributes:
        TYPE: the value of the tag field, which identifies the class. Not all classes have one.
    """

    TYPE: ClassVar[str]


StructT = TypeVar("StructT", bound=msgspec.Struct)
MessageT = TypeVar("MessageT", bound=Message)


def typed_classes(module: Mapping[str, object], base: type[MessageT]) -> tuple[type[MessageT], ...]:
    """The subclasses of `base` in a module that have a `TYPE` of their own, in order of definition."""
    classes = (found for found in module.values() if isinstance(found, type) and issubclass(found, base))
    return tuple(found for found in classes if "TYPE" in vars(found))


class Unreadable(ValueError):
    """The text is not JSON, or a field is missing or invalid."""


_WRITERS: Final[dict[type, Callable[[Any], object]]] = {
    Instant: format_instant,
    Micros: to_seconds,
    JsonBytes: msgspec.Raw,
    Tags: lambda tags: () if tags is NO_TAGS else [write_tag(tag) for tag in tags],
    HugeInt: lambda number: msgspec.Raw(number.digits),
}


def _read_tags(tags: Any) -> Tags:
    return Tags(map(read_tag, tags)) if tags else NO_TAGS


_READERS: Final[dict[type, Callable[[Any], object]]] = {
    Instant: parse_instant,
    Micros: from_seconds,
    JsonBytes: dumps,
    Tags: _read_tags,
}


def _read(cls: type, value: object) -> object:
    try:
        return _READERS[cls](value)
    except (AttributeError, TypeError) as error:
        raise ValueError(str(error)) from None


# The encoder needs a writer 20 times for each job. As properties, most are found and run without Python code.
for _cls, _writer in _WRITERS.items():
    setattr(_cls, "_json_value", property(_writer))  # noqa: B010  only the encoder knows it
_encoder: Final = msgspec.json.Encoder(enc_hook=attrgetter("_json_value"))


@cache
def _decoder(cls: type[StructT]) -> msgspec.json.Decoder[StructT]:
    return msgspec.json.Decoder(cls, dec_hook=_read)


def union_decoder(classes: Iterable[type[Message]]) -> msgspec.json.Decoder[Any]:
    """A decoder that chooses among classes by their tag, and reads the text only once."""
    union: Any = reduce(or_, classes)
    return msgspec.json.Decoder(union, dec_hook=_read)


def encode(value: object) -> bytes:
    """Encode a message, or a Python value that contains messages, as JSON."""
    try:
        return _encoder.encode(value)
    except AttributeError as error:
        raise TypeError(f"{type(error.obj).__name__} cannot be written as JSON") from None


def decode(cls: type[StructT], text: bytes) -> StructT:
    """Decode JSON as an object of a class. Raises `Unreadable`."""
    try:
        decoded: StructT = _decoder(cls).decode(text)
    except msgspec.MsgspecError, RecursionError:
        pass  # Payloads may contain valid JSON that msgspec rejects.
    else:
        return decoded
    try:
        return msgspec.convert(loads(text), cls, dec_hook=_read)
    except (NotJson, msgspec.ValidationError) as error:
        raise Unreadable(f"{cls.__name__}: {error}") from None


def to_wire(message: msgspec.Struct) -> WireObject:
    """Convert a message to the JSON object that `encode` writes, as a dict."""
    return cast("WireObject", loads(encode(encodable(message))))


@cache
def _json_and_tag_fields(cls: type[msgspec.Struct]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    hints = get_type_hints(cls)
    json_fields, tag_fields = (
        tuple(name for name in cls.__struct_fields__ if hints[name] is kind) for kind in (JsonBytes, Tags)
    )
    return json_fields, tag_fields


def plain(message: StructT) -> StructT:
    """A copy for the application, with `bytes` and `tuple` in place of `JsonBytes` and `Tags`.

    Libraries such as orjson and json accept only these. Pass the copy to `encodable` before `encode`.
    """
    json_fields, tag_fields = _json_and_tag_fields(type(message))
    result = replace(message)
    for name in json_fields:
        setattr(result, name, bytes(getattr(message, name)))
    for name in tag_fields:
        setattr(result, name, tuple(getattr(message, name)))
    return result


def encodable(message: StructT) -> StructT:
    """The inverse of `plain`. Returns other messages unchanged."""
    json_fields, tag_fields = _json_and_tag_fields(type(message))
    restored: dict[str, object] = {}
    for name in json_fields:
        if type(text := getattr(message, name)) is bytes:
            restored[name] = NULL if text == NULL else JsonBytes(text)
    for name in tag_fields:
        if type(tags := getattr(message, name)) is tuple:
            restored[name] = Tags(tags) if tags else NO_TAGS
    return replace(message, **restored) if restored else message


def constructor(cls: type[MessageT]) -> Callable[..., MessageT]:
    """A faster way to create messages with many fields. The caller may set required fields afterwards.

    It copies a blank message. A message that lacks a required field cannot be encoded.
    """
    if any(field.default_factory is not NODEFAULT for field in fields(cls)):
        raise TypeError(f"all objects of {cls.__name__} would share a mutable default")
    return partial(replace, cls(**{field.name: NODEFAULT for field in fields(cls) if field.required}))


@cache
def _shared_fields(source: type[Message], target: type[Message], given: tuple[str, ...]) -> tuple[str, ...]:
    shared = {*source.__struct_fields__} & {*target.__struct_fields__}
    return tuple(sorted(shared.difference(given)))


def derive(cls: type[MessageT], source: Message, **given: Any) -> MessageT:
    """Create an object from the given fields. Copy those that are not given from `source`, if it has them."""
    for name in _shared_fields(type(source), cls, tuple(given)):
        given[name] = getattr(source, name)
    return cls(**given)
