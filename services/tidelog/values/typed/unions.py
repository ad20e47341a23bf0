"""Finds a union whose member the JSON of an output or a signal leaves open, at any depth of its type."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache
from itertools import repeat
from types import NoneType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    NotRequired,
    ReadOnly,
    Required,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from pydantic import BaseModel, RootModel, Tag

from tidelog.util.annotations import HINT_ERRORS, class_of, without_alias
from tidelog.values.typed.hints import ValueType, value_type
from tidelog.values.typed.roundtrip import difference
from tidelog_events.jsontext import from_python
from tidelog_events.unset_fields import load_complete

AMBIGUOUS: Final = (
    "fits several classes of a union. Give each class a Literal field, name dict last, and do not pair str "
    "with a type that is written as a string"
)
"""It continues "the value"."""
_JSON_SCALARS: Final = (str, int, float, bool, NoneType)


class _MemberReading(NamedTuple):
    """What one member of a union makes of some JSON, and how it writes that again, by name and by alias."""

    member: Any
    value: object
    dumps: list[object]


def is_ambiguous(expected: ValueType, text: bytes) -> bool:
    """Whether the writer may have had another type than pydantic makes of any part of this JSON."""
    if not expected.may_be_ambiguous:
        return False
    pending: list[tuple[Any, object]] = [(expected.hint, load_complete(text))]
    seen: dict[tuple[int, int], Any] = {}  # it keeps each hint alive, so that no id is used twice
    while pending:
        hint, stored = pending.pop()
        if stored is None or hint in _JSON_SCALARS or (id(hint), id(stored)) in seen:
            continue
        seen[id(hint), id(stored)] = hint
        hint = without_alias(hint)
        if get_origin(hint) in (Annotated, Required, NotRequired, ReadOnly):
            pending.append((get_args(hint)[0], stored))
        elif get_origin(hint) is not Union:
            pending += _parts(hint, stored)
        elif (members := _possible_members(get_args(hint), stored)) is None:
            return True
        else:
            pending += ((member, stored) for member in members)
    return False


def _possible_members(members: tuple[Any, ...], stored: object) -> list[Any] | None:
    """The members of a union that may have written the JSON. None if their values differ."""
    members = tuple(member for member in members if member is not NoneType)
    if len(members) == 1 or all(member in _JSON_SCALARS for member in members):
        return list(members)
    readings = _readings(members, stored)
    has_discriminator = any(isinstance(each, Tag) for member in members for each in get_args(member))
    if len(readings) > 1 and not has_discriminator:
        chosen = _choice(readings, stored)
        if any(_is_rival(other, chosen, stored) for other in readings):
            return None
        readings = [each for each in readings if _classes(each.value) == _classes(chosen.value)]
    return [each.member for each in readings]


def _readings(members: Iterable[Any], stored: object) -> list[_MemberReading]:
    """The readings of the members that the JSON fits."""
    text = from_python(stored)
    readings = []
    for member in members:
        with suppress(Exception):  # it does not fit, or its validators need the model around it
            reader = value_type(member)
            value = reader.decode(text, by_name=True)
            readings.append(
                _MemberReading(member, value, [reader.dump(value), reader.dump(value, by_alias=True)])
            )
    return readings


def _choice(readings: list[_MemberReading], stored: object) -> _MemberReading:
    """The reading that pydantic prefers."""
    members = tuple(each.member for each in readings)
    # The order decides a tie, and the cache of types would take `A | B` for `B | A`.
    union = value_type(Annotated[Union[*members], members])
    value = union.decode(from_python(stored), by_name=True)
    return _MemberReading(union.hint, value, [stored, union.dump(value)])


def _is_rival(other: _MemberReading, chosen: _MemberReading, stored: object) -> bool:
    """Whether a value of another type would have been written as the chosen one is."""
    if not any(dump in chosen.dumps for dump in other.dumps):
        return False
    if not _classes(other.value) and not _classes(chosen.value):
        # A tuple may arrive as a list, so a difference in one direction does not count.
        return bool(difference(other.value, chosen.value) and difference(chosen.value, other.value))
    if _classes(other.value) == _classes(chosen.value):
        return False
    return bool(_classes(other.value)) or not _has_tag(chosen.value, stored)


def _parts(hint: Any, stored: object) -> Iterable[tuple[Any, object]]:
    """The hint and the JSON of each field or item."""
    cls, arguments = class_of(hint), get_args(hint)
    if isinstance(cls, type) and issubclass(cls, RootModel):
        return [(cls.model_fields["root"].annotation, stored)]
    if not isinstance(stored, dict | list):
        return ()
    fields = _field_hints(cls)
    if isinstance(stored, dict) and fields:
        given = dict(zip(getattr(cls, "__parameters__", ()), arguments, strict=False))
        return [(_filled(fields[key], given), item) for key, item in stored.items() if key in fields]
    if isinstance(stored, dict):
        return zip(repeat(arguments[-1]), stored.values()) if arguments else ()
    if fields or (cls is tuple and ... not in arguments):
        return zip(fields.values() or arguments, stored, strict=False)
    return zip(repeat(arguments[0]), stored) if arguments else ()


@lru_cache(maxsize=1_024)
def _field_hints(cls: Any) -> dict[str, Any]:
    """The hints of a model, a dataclass, a `TypedDict` or a `NamedTuple`, by their aliases and names."""
    if (fields := getattr(cls, "__pydantic_fields__", None)) is not None:
        aliases = {each.serialization_alias or name: each.annotation for name, each in fields.items()}
        return aliases | {name: each.annotation for name, each in fields.items()}
    with suppress(*HINT_ERRORS):
        return get_type_hints(cls, include_extras=True)
    return {}


def _filled(hint: Any, given: dict[Any, Any]) -> Any:
    """The hint of a field with the type arguments of its generic class."""
    if given and get_origin(hint) and (parameters := getattr(hint, "__parameters__", ())):
        return hint[tuple(given.get(each, each) for each in parameters)]
    return next((argument for parameter, argument in given.items() if parameter is hint), hint)


def _has_tag(value: Any, stored: Any) -> bool:
    """Whether the JSON has a `Literal` field of each outermost model, which tells it from a plain `dict`."""
    if not _classes(value):
        return True
    if isinstance(value, list | tuple | set | frozenset) and isinstance(stored, list):
        return all(map(_has_tag, value, stored, strict=False))
    if not isinstance(stored, dict):
        return False
    if isinstance(value, dict):
        return all(map(_has_tag, value.values(), stored.values(), strict=False))
    return any(
        class_of(hint) is Literal and key in stored for key, hint in _field_hints(value.__class__).items()
    )


def _classes(value: object) -> list[type]:
    """The classes of the outermost models and dataclasses in a value."""
    if isinstance(value, BaseModel) or is_dataclass(value):
        return [type(value)]
    if not isinstance(value, dict | list | tuple | set | frozenset):
        return []
    return [cls for item in (value.values() if isinstance(value, dict) else value) for cls in _classes(item)]
