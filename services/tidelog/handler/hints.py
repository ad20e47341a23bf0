"""What a type hint alone says about the round trip through JSON, read from pydantic's core schema."""

from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import Any, Final, TypeAlias

Schema: TypeAlias = Mapping[str, Any]

UNKNOWN: Final[Schema] = {"type": "unknown"}
"""Stands for the schema of a hint that names a class which is not defined yet."""

_JSON_TYPES: Final = {"none", "bool", "int", "float", "str", "literal", "nullable", "union", "list", "dict"}
_EXACT_TYPES: Final = {"uuid", "date", "decimal", "enum", "tuple", "set", "frozenset"}
"""These come back equal, unless a union lets another type read their JSON."""
_OPTIONS_THAT_CHANGE: Final = {
    *("serialization", "serialization_exclude", "serialization_exclude_if", "mode", "missing"),
    *("to_lower", "to_upper", "strip_whitespace", "allow_inf_nan"),
}
_CHILDREN: Final = ("schema", "items_schema", "values_schema", "choices")
_WRAPPERS: Final = {"definitions", "model", "dataclass", "model-field", "dataclass-field", "function-after"}


class Check(IntEnum):
    """The check that proves that a value arrives unchanged."""

    NONE = 0
    """No check is needed: every valid value arrives unchanged."""
    IS_JSON = 1
    """The hint has `Any` in it. The value arrives unchanged if it equals its own dump."""
    ROUND_TRIP = 2
    """The dump must be read back and compared."""


def check_of(schema: Schema, *, in_union: bool = False) -> Check:
    """The check that values of a schema need. Whatever is not known to be safe takes the round trip."""
    kind = schema["type"]
    if any(schema.get(option) for option in _OPTIONS_THAT_CHANGE):
        return Check.ROUND_TRIP
    if kind == "any":
        return Check.ROUND_TRIP if in_union else Check.IS_JSON
    is_known = kind in {"model-field", "default", *_JSON_TYPES} or (kind in _EXACT_TYPES and not in_union)
    constants = [*schema.get("expected", ()), *(member.value for member in schema.get("members", ()))]
    if (
        not is_known
        or schema.get("serialization_alias") != schema.get("validation_alias")
        or any(type(constant) not in (str, int, bool, type(None)) for constant in constants)
    ):
        return Check.ROUND_TRIP
    checks = [check_of(child, in_union=in_union or kind == "union") for child in _children(schema)]
    if kind == "dict":
        keys = schema.get("keys_schema", {"type": "any"})
        checks.append(check_of(keys) if keys["type"] in ("str", "int", "any") else Check.ROUND_TRIP)
    return max(checks, default=Check.NONE)


def _children(schema: Schema) -> Iterator[Schema]:
    for key in _CHILDREN:
        found = schema.get(key, [])
        for child in found if isinstance(found, list) else [found]:
            yield child[0] if isinstance(child, tuple) else child  # a choice of a union may have a label


def required_secret(schema: Schema) -> str | None:
    """The path of a secret that every value has and that is dumped as asterisks, or None."""
    for path, part in _required_parts(schema, "", stop_at_serializers=True):
        serializer = part.get("serialization") or part.get("lax_schema", {}).get("serialization", {})
        if _masks(serializer):
            return path
    return None


def has_secret(schema: object) -> bool:
    """Whether any value of a schema may have a secret."""
    if isinstance(schema, dict):
        return _masks(schema) or any(map(has_secret, schema.values()))
    return isinstance(schema, list | tuple) and any(map(has_secret, schema))


def _masks(serializer: Schema) -> bool:
    return getattr(serializer.get("function"), "__name__", "").startswith("_serialize_secret")


def required_object(schema: Schema) -> str | None:
    """The path of a function, class or other object that every value has and no JSON can give, or None."""
    for path, part in _required_parts(schema, "", stop_at_serializers=False):
        if part["type"] in ("callable", "is-instance", "is-subclass"):
            return path
    return None


def _required_parts(schema: Schema, path: str, *, stop_at_serializers: bool) -> Iterator[tuple[str, Schema]]:
    """The parts that no value can leave out. Defaults, unions, collections and conversions end the search."""
    yield path, schema
    if stop_at_serializers and "serialization" in schema:
        return
    if schema["type"] in _WRAPPERS or (schema["type"] == "typed-dict-field" and schema.get("required")):
        if schema.get("init", True) and not schema.get("custom_init"):
            yield from _required_parts(schema["schema"], path, stop_at_serializers=stop_at_serializers)
        return
    fields = schema.get("fields", {})
    for name, field in fields.items() if isinstance(fields, dict) else ((f["name"], f) for f in fields):
        yield from _required_parts(field, f"{path}.{name}", stop_at_serializers=stop_at_serializers)
