"""Gives the fields of a stored output their aliases, which a worker without the sink has left out.

It only renames, by pydantic's core schema. Validating the output again would run the application's validators
and serializers twice, and could change values. An output that may have its aliases already must not change.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final, TypeAlias

from tidelog_events.errors import TidelogError
from tidelog_events.jsontext import dumps, loads

_Schema: TypeAlias = Mapping[str, Any]
_ANY: Final[_Schema] = {"type": "any"}
_SCALARS: Final = ("none", "bool", "int", "float", "str")


class OutputAliases:
    """The aliases of a result. `schema` is that of a model whose field `value` is the result."""

    def __init__(self, schema: _Schema) -> None:
        self._schema = schema
        self._unions: dict[tuple[int, int], tuple[Any, bool]] = {}
        nodes = list(_nodes(dict(schema)))
        self._references = {node["ref"]: node for node in nodes if isinstance(node.get("ref"), str)}
        self._has_aliases = any(node.get("serialization_alias") or node.get("alias") for node in nodes)

    def apply(self, output: bytes) -> bytes:
        """The output with aliases. Fields that the type hint does not have keep their names.

        Raises:
            TidelogError: it fits several types of a union, whose aliases differ.
        """
        if not self._has_aliases:
            return output
        stored, self._unions = {"value": loads(output)}, {}
        renamed, _ = self._rename(stored, self._schema)
        return output if renamed == stored else bytes(dumps(renamed["value"]))

    def _unwrapped(self, schema: _Schema) -> _Schema:
        """The schema that decides how a value is written."""
        serializer = schema.get("serialization", {})
        if serializer and not _keeps_names(serializer):
            return self._unwrapped(serializer.get("return_schema", _ANY))
        if schema["type"] == "definition-ref":
            return self._unwrapped(self._references[schema["schema_ref"]])
        inner = schema.get("schema") or schema.get("json_schema") or schema.get("lax_schema")
        if inner and schema.get("config", {}).get("extra_fields_behavior") == "allow":
            return {**self._unwrapped(inner), "extra_behavior": "allow"}
        return schema if inner is None else self._unwrapped(inner)

    def _rename(self, value: Any, schema: _Schema) -> tuple[Any, bool]:
        """The value with aliases, and whether it has the shape of the schema."""
        schema = self._unwrapped(schema)
        if (kind := schema["type"]) == "literal":
            return value, value in (None, *(getattr(each, "value", each) for each in schema["expected"]))
        if not isinstance(value, dict | list):
            return value, True
        if "choices" in schema:
            key = id(value), id(schema["choices"])
            # Without this cache, nested unions would take exponential time.
            if key not in self._unions:
                self._unions[key] = self._rename_union(value, schema["choices"])
            return self._unions[key]
        if isinstance(value, dict) and ("fields" in schema or "values_schema" in schema):
            return self._rename_object(value, schema)
        if isinstance(value, list) and (items := _item_schemas(schema)):
            parts = [self._rename(each, items[min(n, len(items) - 1)]) for n, each in enumerate(value)]
            return [part for part, _ in parts], all(fits for _, fits in parts)
        return value, not (kind in _SCALARS or schema.keys() & {"fields", "items_schema", "values_schema"})

    def _rename_union(self, value: object, choices: Any) -> tuple[Any, bool]:
        members = choices.values() if isinstance(choices, dict) else choices
        tried = [self._rename(value, each[0] if isinstance(each, tuple) else each) for each in members]
        readings = [renamed for renamed, fits in tried if fits]
        if not readings or value in readings:
            return value, bool(readings)
        if any(each != readings[0] for each in readings):
            raise TidelogError(
                "it was stored without aliases, and fits several types of the result's union. Rerun the job "
                "on a worker that has the sink"
            )
        return readings[0], True

    def _rename_object(self, value: dict[str, Any], schema: _Schema) -> tuple[Any, bool]:
        by_name = dict(_fields(schema))
        by_alias = {alias: (alias, inner) for alias, inner in by_name.values()}
        # An alias may be the name of another field.
        fields = by_name if value.keys() & by_name.keys() > value.keys() & by_alias.keys() else by_alias
        is_open = "fields" not in schema or schema.get("extra_behavior") == "allow"
        renamed, all_fit = {}, is_open or value.keys() <= fields.keys()
        for key, each in value.items():
            alias, inner = fields.get(key, (key, schema.get("values_schema", _ANY)))
            renamed[alias], fits = self._rename(each, inner)
            all_fit &= fits
        return (renamed, all_fit) if len(renamed) == len(value) else (value, False)


def _keeps_names(serializer: _Schema) -> bool:
    """Whether a serializer is one of pydantic's own wrappers, such as the wrapper of a `Sequence`.

    These keep the names of fields, whereas any other serializer may choose its own names.
    """
    function = serializer.get("function")
    module = getattr(getattr(function, "func", function), "__module__", None) or ""
    is_pydantics = module.startswith(("pydantic._internal.", "pydantic.functional_validators"))
    return is_pydantics and serializer["type"] == "function-wrap" and "return_schema" not in serializer


def _fields(schema: _Schema) -> Iterator[tuple[str, tuple[str, _Schema]]]:
    """The name of each field that is written, with its alias and its schema."""
    fields = schema.get("fields", {})
    for name, field in fields.items() if isinstance(fields, dict) else ((f["name"], f) for f in fields):
        if not field.get("serialization_exclude"):
            yield name, (field.get("serialization_alias", name), field["schema"])
    for field in schema.get("computed_fields", ()):
        yield field["property_name"], (field.get("alias", field["property_name"]), field["return_schema"])


def _item_schemas(schema: _Schema) -> list[_Schema]:
    if schema["type"] == "named-tuple":
        return [each["schema"] for each in schema["fields"]]
    if schema["type"] == "call":  # a named tuple in earlier versions of pydantic
        return [each["schema"] for each in schema["arguments_schema"]["arguments_schema"]]
    items = schema.get("items_schema", [])
    return items if isinstance(items, list) else [items]


def _nodes(schema: object) -> Iterator[_Schema]:
    if isinstance(schema, dict):
        yield schema
        schema = list(schema.values())
    for each in schema if isinstance(schema, list | tuple) else ():
        yield from _nodes(each)
