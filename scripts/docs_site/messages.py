"""The reference of all messages and their fields, from the JSON Schemas."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, TypeAlias

from tidelog.roles.engine.commit_batch import _REFUSED

Schema: TypeAlias = Mapping[str, "SchemaValue"]
SchemaValue: TypeAlias = "str | int | float | bool | list[SchemaValue] | dict[str, SchemaValue] | None"

_SCHEMAS: Final = Path(__file__).parents[2] / "docs" / "schemas"
_SECTIONS: Final = {
    "commands": "Commands",
    "transitions": "Transitions",
    "replies": "Replies",
    "job-record": "The job record",
}
_BOUNDS: Final = {
    "minimum": "≥ {:,}",
    "exclusiveMinimum": "> {:,}",
    "maximum": "≤ {:,}",
    "minLength": "length ≥ {:,}",
    "maxLength": "length ≤ {:,}",
    "minItems": "items ≥ {:,}",
    "maxItems": "items ≤ {:,}",
}
_INTRODUCTION: Final = """\
# Messages

The fields of all messages on the public topics. [The contract](../guarantees.md) says what they mean. Fields
without a dot may be absent. This page is generated from the JSON Schemas and the code.
"""
_REFUSALS: Final = """\
## Refusals

A command without `reply_to` [goes to `rejects`](../protocol/log.md#which-commands-go-to-rejects) with these
results, unless it cancels a job that is already cancelled:
"""


def messages_page() -> str:
    """Return a section for each schema, with a table for each of its types."""
    parts = [_INTRODUCTION]
    for name, title in _SECTIONS.items():
        schema = json.loads((_SCHEMAS / f"{name}.json").read_text(encoding="utf-8"))
        parts.append(f"## {title}\n\nJSON Schema: [{name}.json](../schemas/{name}.json).\n")
        parts.extend(_shape(shape, definition) for shape, definition in schema["$defs"].items())
    parts += [_REFUSALS, *sorted(f"- `{result.value}`" for result in _REFUSED)]
    return "\n".join(parts)


def _shape(name: str, definition: Schema) -> str:
    head = f"### {_title(name, definition)}\n\n{definition.get('description', '')}\n"
    if "enum" in definition:
        return head + f"\n{_type(definition)}\n"
    columns = "\n| field | always present | type | default and notes |\n|---|---|---|---|\n"
    return head + columns + "\n".join(_rows(definition)) + "\n"


def _title(name: str, definition: Schema) -> str:
    """Return the value of the field `type` if it is fixed, else the name of the type."""
    properties = definition.get("properties")
    kind = properties.get("type") if isinstance(properties, dict) else None
    if isinstance(kind, dict) and "const" in kind:
        return f"`{kind['const']}`"
    return name


def _rows(definition: Schema) -> Iterator[str]:
    properties, required = definition.get("properties"), definition.get("required")
    if not isinstance(properties, dict):
        return
    always = required if isinstance(required, list) else []
    for field, value in properties.items():
        if isinstance(value, dict):
            default = f"`{json.dumps(value['default'])}`" if "default" in value else ""
            notes = ". ".join(filter(None, [default, str(value.get("description", ""))]))
            yield f"| `{field}` | {'•' if field in always else ''} | {_type(value)} | {notes} |"


def _type(schema: Schema) -> str:
    """Describe a type in a few words, with its bounds."""
    bounds = ", ".join(text.format(schema[keyword]) for keyword, text in _BOUNDS.items() if keyword in schema)
    return f"{_kind(schema)} ({bounds})" if bounds else _kind(schema)


def _kind(schema: Schema) -> str:
    match schema:
        case {"const": value}:
            return f"`{json.dumps(value)}`"
        case {"enum": list(values)}:
            return " or ".join(f"`{json.dumps(value)}`" for value in values)
        case {"$ref": str(reference)}:
            return reference.rpartition("/")[2]
        case {"anyOf": list(choices)} | {"oneOf": list(choices)}:
            return " or ".join(_type(choice) for choice in choices if isinstance(choice, dict))
        case {"type": "array", "items": dict(items)}:
            return f"list of {_type(items)}"
        case {"type": "string", "format": "date-time"}:
            return "time"
        case {"type": str(name)}:
            return name
        case _:
            return "any JSON"
