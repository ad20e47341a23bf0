"""`Template`: derives a key or a tag from the arguments of a job (docs/how-to/job-types.md#templates)."""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from difflib import get_close_matches
from string import Formatter
from typing import Any, Final, TypeAlias

from pydantic import PydanticUserError, TypeAdapter
from pydantic_core import to_jsonable_python

from tidelog.handler.signature import DefinitionError, HandlerSignature, InvalidArguments

JsonSchema: TypeAlias = Mapping[str, Any]

_KEY_TYPES: Final = ("string", "integer", "boolean", "null")
"""Equal values of these types have equal texts. That does not hold for fractions and collections."""
_ADVICE: Final = "Use a string, an integer, a UUID, an enum or a date"


class Template:
    """A text with the names of arguments in braces, such as `meter-{order.customer}`.

    Args:
        text: the template.
        signature: the arguments of the job.
        what: the option and its job, for error messages ("order_key of job 'book'").

    Raises:
        DefinitionError: it is malformed, or names something that the job lacks or that cannot be in a key.
    """

    def __init__(self, text: object, signature: HandlerSignature, what: str) -> None:
        if not isinstance(text, str):
            raise DefinitionError(f'The {what} is {text!r}; it must be a template, such as "{{customer}}".')
        self._what = what
        try:
            self._parts = list(_parse(text, signature))
        except ValueError as error:
            raise DefinitionError(f"The {what} is {text!r}: {error}.") from None

    @property
    def has_arguments(self) -> bool:
        """Whether its text depends on the job."""
        return any(path for _, path in self._parts)

    @property
    def example(self) -> str:
        """Its shortest text."""
        return "".join(literal + ("x" if path else "") for literal, path in self._parts)

    def render(self, arguments: Mapping[str, object]) -> str | None:
        """The text for the arguments of a job. None if a value is None. Raises `InvalidArguments`."""
        text = ""
        for literal, path in self._parts:
            text += literal
            if path:
                value = self._value_at(path, arguments)
                if value is None:
                    return None
                text += value if type(value) is str else self._text_of(value, path)
        return text

    def _value_at(self, path: list[str], arguments: Mapping[str, object]) -> object:
        value = arguments[path[0]]
        try:
            for name in path[1:]:
                if value is not None:
                    value = value[name] if isinstance(value, Mapping) else getattr(value, name)
        except KeyError, AttributeError:
            raise InvalidArguments(f"The {self._what} needs {'.'.join(path)}, which is missing.") from None
        return value

    def _text_of(self, value: object, path: list[str]) -> str:
        if isinstance(value, datetime) and value.utcoffset() is not None:
            value = value.astimezone(UTC)  # one instant has one key
        plain = to_jsonable_python(value)
        if not isinstance(plain, str | int):
            kind = type(value).__name__
            raise InvalidArguments(f"The {self._what} needs {'.'.join(path)}, which is a {kind}. {_ADVICE}.")
        return plain if isinstance(plain, str) else str(plain).lower()


def _parse(text: str, signature: HandlerSignature) -> Iterator[tuple[str, list[str]]]:
    """Each literal text, and the path of the value after it, which may be empty. Raises `ValueError`."""
    if text in signature.hints:
        raise ValueError(f'that is the same for all jobs. For the argument, write "{{{text}}}"')
    path: list[str] = []
    for literal, name, format_spec, conversion in Formatter().parse(text):
        if format_spec or conversion:
            raise ValueError("braces may hold only the name of an argument, and of its fields")
        if path and not literal:
            raise ValueError('put a separator between two values, or "1" and "23" would equal "12" and "3"')
        path = [] if name is None else name.split(".")
        if path:
            _check_path(path, signature.hints)
        yield literal, path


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
            raise ValueError(f"{'.'.join(path)} may be a JSON {schema['type']}. {_ADVICE}")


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
