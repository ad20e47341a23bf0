"""Keeps a release from running without stored state that it cannot understand (CONTRIBUTING.md).

An entry has the version of its class as long as the last release can run with it. While it uses a `Feature`,
it has that feature's version, and says what to remove:

    {"version":13,"uses":["the quota of the queue"],"name":"mail",…}

A reader refuses a version that is newer than all its features. In case a writer has forgotten to declare one,
it also refuses each unknown field, unless the name begins with `DROPPABLE`.
"""

import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin

import msgspec
from msgspec.structs import fields

from tidelog_events.jsontext import Json, NotJson, dumps, loads
from tidelog_events.wire import Message, encode

DROPPABLE: Final = "_"
"""Begins the name of a field without which a release still keeps all of its own promises."""


class Feature(NamedTuple):
    """Stored state that the release before would break or drop.

    Attributes:
        version: the number of the release that adds it, such as 13 for 0.13.0.
        entity: the class of the entries that may have it.
        fields: its new fields in these entries, such as `retry.jitter`. It has none if the class is new.
        is_used: whether an entity has it. That must be false until a user has chosen the feature.
        name: what a user must remove to go back, such as "the quota of the queue".
    """

    version: int
    entity: type[Message]
    fields: tuple[str, ...]
    is_used: Callable[[Any], bool]
    name: str


FEATURES: Final[list[Feature]] = []
"""The features of all releases after 0.12.0."""

_HEAD: Final = re.compile(rb'\{"version":(\d+),"uses":(\[(?:"(?:[^"\\]|\\.)*",?)*\]),')


class NewerEntry(ValueError):
    """A later release has written an entry. The argument says what this one does not know."""


def encode_entry(entity: Message) -> bytes:
    """The value of an entity's entry, with the lowest version whose readers understand it."""
    raw = encode(entity)
    if not FEATURES:
        return raw
    used = [each for each in FEATURES if type(entity) is each.entity and each.is_used(entity)]
    if not used:
        return raw
    version = max(each.version for each in used)
    names = [each.name for each in used if each.version == version]
    _, _, body = raw.partition(b",")  # the version of the class comes first
    return b'{"version":%d,"uses":%b,%b' % (version, encode(names), body)


def without_version(raw: bytes) -> bytes:
    """An entry without the version of its features. It keeps `uses` only if they are unknown."""
    head = _HEAD.match(raw)
    if head is None:
        return raw
    return (b"{" if _is_known(head) else b'{"uses":%b,' % head[2]) + raw[head.end() :]


def unknown_kind(raw: bytes) -> str:
    """What to remove for an entry of a kind that this release lacks."""
    head = _HEAD.match(raw)
    return "a feature that this release does not know" if head is None else _names(head)


def _is_known(head: re.Match[bytes]) -> bool:
    return any(int(head[1]) <= each.version for each in FEATURES)


def _names(head: re.Match[bytes]) -> str:
    return " and ".join(msgspec.json.decode(head[2], type=list[str]))


def understood(cls: type[Message], raw: bytes) -> bytes:
    """An entry as its class can decode it. Raises `NewerEntry`. A damaged entry is left to the decoder."""
    if head := _HEAD.match(raw):
        if not _is_known(head):
            raise NewerEntry(_names(head))
        raw = without_version(raw)
    if _misfit(cls, raw) is None:
        return raw
    try:
        entry = loads(raw)
    except NotJson:
        return raw
    if (error := _misfit(cls, dumps(_without_droppable(entry)))) is not None:
        raise NewerEntry(f"something that this release does not know ({error})")
    return raw


def _misfit(cls: type[Message], raw: bytes) -> msgspec.ValidationError | None:
    """Why an entry does not have the shape of its class. Another version is also a reason."""
    try:
        _shape_decoder(cls).decode(raw)
    except msgspec.ValidationError as error:
        return error
    except msgspec.DecodeError, RecursionError:
        pass  # a payload may contain valid JSON that msgspec rejects
    return None


def _without_droppable(value: Json) -> Json:
    if isinstance(value, dict):
        kept = (name for name in value if not name.startswith(DROPPABLE))
        return {name: _without_droppable(value[name]) for name in kept}
    return list(map(_without_droppable, value)) if isinstance(value, list) else value


@cache
def _shape_decoder(cls: type[Message]) -> msgspec.json.Decoder[Any]:
    """Skips all values, so it takes a fraction of the time that decoding the entry does."""
    return msgspec.json.Decoder(_shape(cls))


def _shape(hint: Any) -> Any:
    """A type hint with each struct replaced by one that forbids unknown fields, and requires none."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return _shape(arguments[0])
    if origin is not None:
        return origin[tuple(map(_shape, arguments))]
    if not _is_struct(hint):
        return hint
    config = hint.__struct_config__
    return msgspec.defstruct(
        hint.__name__,
        [
            (each.name, _shape(each.type) if any(structs_in(each.type)) else msgspec.Raw, None)
            for each in fields(hint)
        ],
        rename={each.name: each.encode_name for each in fields(hint)},
        tag_field=config.tag_field,
        tag=config.tag,
        array_like=config.array_like,
        forbid_unknown_fields=True,
    )


def structs_in(hint: Any) -> Iterator[type[msgspec.Struct]]:
    """The structs that a type hint names."""
    if _is_struct(hint):
        yield hint
    for argument in get_args(hint):
        yield from structs_in(argument)


def _is_struct(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, msgspec.Struct)
