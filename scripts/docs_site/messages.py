"""The reference of all messages and their fields, from the JSON Schemas."""

import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from scripts.docs_site.shared import Entry, in_code_font, shared_entries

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

The fields of all messages on the public topics. [The protocol](../protocol/index.md) says what they mean.
This page is generated from the JSON Schemas and the code.

A heading in code font is the value of the message's field `type`, which is always present.
Each part of the page begins with the fields that its messages share, and a message names those that it has.
Its other fields are in its own table, where a field without a dot may be absent.
"""
_REFUSALS: Final = """\
## Refusals

A command without `reply_to` [goes to `rejects`](../protocol/log.md#which-commands-go-to-rejects) with these
results, unless it cancels a job that is already cancelled:
"""


@dataclass(frozen=True, slots=True)
class _Shape:
    """A message, or a type that messages contain.

    Attributes:
        title: the value of the field `type` if it is fixed, else the name of the type.
        fields: all but a fixed `type`. The text of each is two cells: its type, and its default and notes.
        required: the names of the fields that are always present.
        values: the values of an enum, which has no fields.
    """

    title: str
    description: str
    fields: tuple[Entry, ...]
    required: frozenset[str]
    values: str


def messages_page() -> str:
    """Return a part for each schema, with a section for each type that no earlier part has."""
    parts = [_INTRODUCTION]
    headings: dict[_Shape, str] = {}
    for name, title in _SECTIONS.items():
        schema = json.loads((_SCHEMAS / f"{name}.json").read_text(encoding="utf-8"))
        shapes = [_shape(shape, definition) for shape, definition in schema["$defs"].items()]
        parts.append(f"## {title}\n\nJSON Schema: [{name}.json](../schemas/{name}.json).\n")
        if known := [_link(headings[shape]) for shape in shapes if shape in headings]:
            parts.append(f"It also uses these types from above: {', '.join(known)}.\n")
        new = [shape for shape in shapes if shape not in headings]
        shared = shared_entries(field for shape in new for field in shape.fields)
        if shared:
            rows = "".join(f"| `{field.name}` | {field.text} |\n" for field in shared)
            parts.append(f"| shared field | type | default and notes |\n|---|---|---|\n{rows}")
        for shape in new:
            # One name can have two shapes, since a command may leave out fields that an event always has.
            is_taken = shape.title in headings.values()
            headings[shape] = f"{shape.title} in {title.lower()}" if is_taken else shape.title
            parts += [f"### {headings[shape]}\n", *_section(shape, shared, title)]
    parts += [_REFUSALS, *sorted(f"- `{result.value}`" for result in _REFUSED)]
    return "\n".join(parts)


def _section(shape: _Shape, shared: Collection[Entry], part: str) -> Iterator[str]:
    yield f"{shape.description}\n"
    if shape.values:
        yield f"{shape.values}\n"
    if names := [field.name for field in shape.fields if field in shared]:
        groups = {
            "always": [name for name in names if name in shape.required],
            "optionally": [name for name in names if name not in shape.required],
        }
        listed = "; ".join(f"{how} {in_code_font(group)}" for how, group in groups.items() if group)
        yield f"[Shared fields](#{_anchor(part)}): {listed}.\n"
    if own := [field for field in shape.fields if field not in shared]:
        rows = "".join(
            f"| `{field.name}` | {'•' if field.name in shape.required else ''} | {field.text} |\n"
            for field in own
        )
        yield f"| field | always present | type | default and notes |\n|---|---|---|---|\n{rows}"


def _link(heading: str) -> str:
    return f"[{heading}](#{_anchor(heading)})"


def _anchor(heading: str) -> str:
    return heading.replace("`", "").replace(" ", "-").lower()


def _shape(name: str, definition: Schema) -> _Shape:
    properties, required = definition.get("properties"), definition.get("required")
    title = name
    fields: list[Entry] = []
    for field, value in properties.items() if isinstance(properties, dict) else ():
        match field, value:
            case "type", {"const": str(fixed)}:
                title = f"`{fixed}`"
            case _, dict(schema):
                fields.append(Entry(field, f"{_type(schema)} | {_notes(schema)}"))
    return _Shape(
        title,
        description=str(definition.get("description", "")),
        fields=tuple(fields),
        required=frozenset(map(str, required if isinstance(required, list) else ())),
        values=_type(definition) if "enum" in definition else "",
    )


def _notes(schema: Schema) -> str:
    default = f"`{json.dumps(schema['default'])}`" if "default" in schema else ""
    return ". ".join(filter(None, [default, str(schema.get("description", ""))]))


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
