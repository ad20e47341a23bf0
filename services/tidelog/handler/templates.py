"""Checks a template against the type hints of its job (docs/how-to/job-types.md#templates)."""

from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import Any, Final, TypeAlias

from pydantic import PydanticUserError, TypeAdapter

from tidelog.handler.signature import DefinitionError, HandlerSignature
from tidelog_events.key_texts import parse_template
from tidelog_events.template_values import FIT_VALUES

JsonSchema: TypeAlias = Mapping[str, Any]

_KEY_TYPES: Final = ("string", "integer", "boolean", "null")
"""Equal values of these types have equal texts. That does not hold for fractions and collections."""


class Template:
    """A text with the names of arguments in braces, such as `meter-{order.customer}`.

    Args:
        text: the template.
        signature: the arguments of the job.
        what: the option and its job, for error messages ("order_key of job 'book'").

    Attributes:
        names: the names in its braces.
        example: its shortest text.

    Raises:
        DefinitionError: it is malformed, or names something that the job lacks or that cannot be in a key.
    """

    def __init__(self, text: object, signature: HandlerSignature, what: str) -> None:
        if not isinstance(text, str):
            raise DefinitionError(f'The {what} is {text!r}; it must be a template, such as "{{customer}}".')
        try:
            literals, self.names = _parse(text, signature)
        except ValueError as error:
            raise DefinitionError(f"The {what} is {text!r}: {error}.") from None
        self.text = text
        self.example = "x".join(literals)


def _parse(text: str, signature: HandlerSignature) -> tuple[list[str], list[str]]:
    """As `parse_template`, and the type hints must allow the names."""
    if text in signature.hints:
        raise ValueError(f'that is the same for all jobs. For the argument, write "{{{text}}}"')
    literals, names = parse_template(text)
    for name in names:
        _check_path(name.split("."), signature.hints)
    return literals, names


def _check_path(path: list[str], hints: Mapping[str, Any]) -> None:
    """Raise `ValueError` unless the type hints allow the path, and its value can be in a key."""
    if path[0] not in hints:
        raise ValueError(f"the job has no argument {path[0]!r}. {_suggestion(path[0], list(hints))}")
    try:
        root = TypeAdapter(hints[path[0]]).json_schema(by_alias=False)
    except PydanticUserError as error:
        raise ValueError(f"the type of {path[0]} cannot be read: {error.message}") from None
    schemas = list(_alternatives(root, root))
    for depth, name in enumerate(path[1:], 1):
        fields = [_field_of(schema, name, ".".join(path[:depth])) for schema in schemas]
        schemas = [schema for field in fields for schema in _alternatives(field, root)]
    for schema in schemas:
        if schema.get("writeOnly"):
            raise ValueError(f"{'.'.join(path)} is a secret, and keys and tags are never encrypted")
        if schema.get("type", "string") not in _KEY_TYPES:
            raise ValueError(f"{'.'.join(path)} may be a JSON {schema['type']}. {FIT_VALUES}")


def _alternatives(schema: JsonSchema, root: JsonSchema) -> Iterator[JsonSchema]:
    """The schemas of the members of a union, without references."""
    if "$ref" in schema:
        yield from _alternatives(root["$defs"][schema["$ref"].rpartition("/")[2]], root)
    elif members := schema.get("anyOf") or schema.get("oneOf"):
        for member in members:
            yield from _alternatives(member, root)
    else:
        yield schema


def _field_of(schema: JsonSchema, name: str, owner: str) -> JsonSchema:
    """The schema of a field. It is empty where the type hint leaves the field open."""
    fields = schema.get("properties", {})
    found: JsonSchema | bool = fields.get(name, schema.get("additionalProperties", False))
    if isinstance(found, Mapping):
        return found
    if found or schema.get("type", "null") == "null":
        return {}
    raise ValueError(f"{owner} has no field {name!r}. {_suggestion(name, list(fields))}")


def _suggestion(name: str, known: list[str]) -> str:
    similar = get_close_matches(name, known, n=1)
    return f"Write {similar[0]!r} if you mean that" if similar else f"It has: {', '.join(known) or 'none'}"
