"""Finds what a value loses on its way through JSON (docs/how-to/arguments.md).

`==` alone would not do. It can miss a lost time zone, compares private attributes, and knows
nothing about classes without `__eq__`. Messages name places and types, never values, which may be secret.
"""

import dataclasses
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, time
from math import isfinite
from typing import Any, Final, NamedTuple

from pydantic import BaseModel, RootModel, Secret, SecretBytes, SecretStr, ValidationError

MASK: Final = "**********"
"""What pydantic writes in place of a secret."""
NOT_ENCRYPTED: Final = (
    "is a secret, and the log is not encrypted. Pass its name or id, and look it up where it is needed"
)
_MAX_MESSAGE_CHARS: Final = 500
SECRETS: Final = (Secret, SecretStr, SecretBytes)
SCALARS: Final = frozenset({str, int, float, bool, type(None)})
_ZONE: Final = "would lose its time zone. Use a fixed offset, and a separate field for the name of the zone"
_NOT_FINITE: Final = "is NaN or infinite, which JSON lacks. Use None or a string"
_CHANGED: Final = (
    "would arrive with another value. Check that its field is not excluded, that it can be read by the name "
    "or alias that it is written with, that its serializer keeps everything, and that its validator can run "
    "twice"
)
_KEYS: Final = (
    "would arrive with other keys or items. Give them a type hint, such as dict[int, str], or use strings"
)


class Loss(NamedTuple):
    """Where a value changes, such as `.lines[0].price`, and a sentence about it with the remedy."""

    path: str
    reason: str
    is_secret: bool = False

    def within(self, place: str) -> Loss:
        """The same loss, seen from the container that has the value at `place`."""
        return self._replace(path=place + self.path)


_SECRET: Final = Loss("", NOT_ENCRYPTED, is_secret=True)


def difference(sent: Any, received: Any) -> Loss | None:
    """The first place where what a handler receives is not what was sent."""
    if type(sent) in SCALARS and type(received) is type(sent) and sent == received:
        return None
    if isinstance(sent, SECRETS):
        return None if _equal(sent, received) else _SECRET
    if isinstance(sent, Iterator):
        return Loss("", "is an iterator, which can be read only once. Declare it as a list")
    if (fields := _fields(sent)) is not None:
        return _difference_of_models(sent, fields, received)
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        return _difference_of_mappings(sent, received)
    if _is_array(sent) and _is_array(received):
        return _difference_of_arrays(sent, received)
    return _difference_of_values(sent, received)


def _difference_of_models(sent: Any, fields: Mapping[str, Any], received: Any) -> Loss | None:
    """`sent` is a model or a dataclass with these fields."""
    if type(sent) is not type(received) and _class_of(sent) is not _class_of(received):
        return _other_type(sent, received)
    if loss := _difference_of_fields(fields, _fields(received) or {}):
        return loss
    # Compared on their own, because an extra field may have the name of a declared one.
    extras = [getattr(each, "__pydantic_extra__", None) or {} for each in (sent, received)]
    return _difference_of_fields(*extras) if any(extras) else None


def _difference_of_fields(sent: Mapping[str, Any], received: Mapping[str, Any]) -> Loss | None:
    if sent.keys() != received.keys():
        return Loss(f".{min(sent.keys() ^ received.keys())}", _CHANGED)
    for name, value in sent.items():
        if loss := difference(value, received[name]):
            return loss.within(f".{name}")
    return None


def _difference_of_mappings(sent: Mapping[Any, Any], received: Mapping[Any, Any]) -> Loss | None:
    if sent.keys() != received.keys():
        return Loss("", _KEYS)
    for key, value in sent.items():
        if loss := difference(value, received[key]):
            return loss.within("[…]")
    return None


def _difference_of_arrays(sent: Sequence[Any], received: Sequence[Any]) -> Loss | None:
    # A tuple may stand for a list, unless its items have names.
    if type(sent) is not type(received) and (type(received) is not list or hasattr(sent, "_fields")):
        return None if _equal(sent, received) else _other_type(sent, received)
    if len(sent) != len(received):
        return Loss("", _CHANGED)
    for index, pair in enumerate(zip(sent, received, strict=True)):
        if loss := difference(*pair):
            return loss.within(f"[{index}]")
    return None


def _difference_of_values(sent: Any, received: Any) -> Loss | None:
    if isinstance(sent, datetime | time) and isinstance(received, datetime | time):
        if sent.utcoffset() != received.utcoffset() or (sent.tzinfo is None) != (received.tzinfo is None):
            return Loss("", _ZONE)
        # In the hour that a zone repeats, its times equal none of another zone.
        sent, received = sent.replace(tzinfo=None), received.replace(tzinfo=None)
    if _equal(sent, received):
        return None
    if isinstance(sent, float) and not isfinite(sent):
        return Loss("", _NOT_FINITE)
    if type(sent) is not type(received):
        return Loss("", _CHANGED) if received is None else _other_type(sent, received)
    if not any("__eq__" in vars(cls) for cls in type(sent).__mro__[:-1]):
        return difference(object.__getstate__(sent), object.__getstate__(received))
    return Loss("", _KEYS if isinstance(sent, set | frozenset) else _CHANGED)


def _equal(one: Any, other: Any) -> bool:
    try:
        return bool(one == other or (one != one and other != other))  # NaN
    except TypeError, ValueError:  # the arrays of NumPy and its kin compare item by item
        return type(one) is type(other) and difference(list(one), list(other)) is None


def _other_type(sent: object, received: object) -> Loss:
    given, arrives = type(sent).__name__, type(received).__name__
    remedy = f"Name {given} in the type hint"
    if _fields(received) is not None and not isinstance(sent, type(received)):
        remedy = "Give each class of the union a Literal field that tells it from the others"
    elif _fields(received) is None:
        remedy += f", outside of a union with {arrives}, or convert the value yourself"
    return Loss("", f"has the type {given}, but would arrive as {arrives}. {remedy}")


def omission(value: Any, dumped: Any) -> Loss | None:
    """The first place where the JSON of an output lacks something. Its readers get JSON, not the types."""
    if type(value) is not float and type(value) in SCALARS:
        return None
    if isinstance(value, SECRETS):
        return _SECRET if value.get_secret_value() and dumped == str(value) else None
    if isinstance(value, float):
        return Loss("", _NOT_FINITE) if dumped is None else None
    if isinstance(value, time):
        return Loss("", _ZONE) if value.tzinfo is not None and value.utcoffset() is None else None
    if isinstance(value, RootModel):
        return omission(value.root, dumped)
    if isinstance(dumped, dict) and (fields := _fields(value)) is not None:
        return _omission_of_fields(value, fields, dumped)
    if isinstance(dumped, dict) and isinstance(value, Mapping):
        return _omission_of_mapping(value, dumped)
    if isinstance(dumped, list) and isinstance(value, Sequence | set | frozenset):
        return _omission_of_items(value, dumped)
    return None


def _omission_of_mapping(value: Mapping[Any, Any], dumped: dict[str, Any]) -> Loss | None:
    if len(value) > len(dumped) and len(set(map(str, value))) < len(value):
        return Loss("", "has keys that are the same as strings. Use strings as keys")
    pairs: Iterable[tuple[Any, Any]]
    if len(value) == len(dumped) and value.keys() != dumped.keys():  # the keys have become strings
        pairs = zip(value.values(), dumped.values(), strict=True)
    else:
        pairs = ((value[key], dumped[key]) for key in value if key in dumped)
    for pair in pairs:
        if loss := omission(*pair):
            return loss.within("[…]")
    return None


def _omission_of_items(items: Iterable[Any], dumped: list[Any]) -> Loss | None:
    for index, pair in enumerate(zip(items, dumped, strict=False)):
        if loss := omission(*pair):
            return loss.within(f"[{index}]")
    return None


def _omission_of_fields(value: Any, fields: Mapping[str, Any], dumped: Mapping[str, Any]) -> Loss | None:
    declared = getattr(type(value), "__pydantic_fields__", {})
    has_own_form = bool(getattr(getattr(value, "__pydantic_decorators__", None), "model_serializers", None))
    expected = getattr(value, "model_fields_set", None)
    if expected is None:  # a dataclass computes the fields that it does not take
        expected = {field.name for field in dataclasses.fields(value) if field.init}
    for name, item in fields.items():
        field = declared.get(name)
        # A default of a subclass is lost, too. One that is excluded was never meant to be stored.
        is_kept = (
            isinstance(value, BaseModel)
            and field
            and not (field.exclude or getattr(field, "exclude_if", None))
        )
        key = name if name in dumped or field is None else field.serialization_alias
        if key in dumped:
            if loss := omission(item, dumped[key]):
                return loss.within(f".{name}")
        elif item is not None and not has_own_form and (is_kept or name in expected):
            return Loss(
                f".{name}",
                f"would be left out. Name {type(value).__name__} in the type hint and do not exclude the "
                "field, or return a value without it",
            )
    return None


def is_json(value: object, dumped: object) -> bool:
    """Whether a value is plain JSON already, so that its dump has lost nothing."""
    try:
        return bool(dumped == value)
    except TypeError, ValueError:  # see `_equal`
        return False


def kind_of_error(error: ValidationError, names: Container[str] = ()) -> str:
    """The type of the first error, for a value that was encrypted: messages and paths may quote it.

    It begins with the first part of the path, if that is one of `names`.
    """
    wrong = error.errors(include_url=False, include_context=False, include_input=False)[0]
    name = str(wrong["loc"][0]) if wrong["loc"] else ""
    return f"{name}: {wrong['type']}" if name in names else wrong["type"]


def first_error(error: ValidationError) -> str:
    """The first error, in one line and without the value, which may be secret."""
    wrong = error.errors(include_url=False, include_context=False, include_input=False)[0]
    path = ".".join(map(str, wrong["loc"]))
    message = f"{path}: {wrong['msg']}" if path else str(wrong["msg"])
    return message.encode(errors="backslashreplace").decode()[:_MAX_MESSAGE_CHARS]


def _fields(value: Any) -> dict[str, Any] | None:
    """The fields of a model or dataclass, without private attributes. None for other values."""
    if isinstance(value, BaseModel):
        names = value.__pydantic_fields__
        fields = vars(value)
        if not fields.keys() <= names.keys():  # it has cached properties
            fields = {name: item for name, item in fields.items() if name in names}
        return extra | fields if (extra := value.__pydantic_extra__) else fields
    if dataclasses.is_dataclass(type(value)):
        kept = [field.name for field in dataclasses.fields(value) if field.init or field.compare]
        return {name: getattr(value, name) for name in kept if hasattr(value, name)}
    return None


def _class_of(value: object) -> type:
    """The class, without the parameters of a generic model."""
    origin: type | None = getattr(value, "__pydantic_generic_metadata__", {}).get("origin")
    return origin or type(value)


def _is_array(value: object) -> bool:
    return isinstance(value, Sequence) and not isinstance(value, str | bytes | bytearray)
