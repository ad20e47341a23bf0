"""Finds the values that templates name in a JSON payload (docs/how-to/job-types.md#templates).

A value has one text, however its producer has spelt it. pydantic's core converts it as the worker will.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from enum import StrEnum
from functools import cached_property
from typing import Annotated, Any, Final

import msgspec

from tidelog_events.fields import Field, InvalidValue, choice, list_of, object_of, text
from tidelog_events.jsontext import Json, dumps
from tidelog_events.unset_fields import UNSET_FIELDS

FIT_VALUES: Final = "Use a string, an integer, a UUID, an enum or a date"
_ABSENT: Final[Any] = object()


class UnfitArgument(ValueError):
    """A payload lacks a value that a template needs, or the value cannot be in a key.

    `argument` is its name in the template, such as `order.tenant`. The message never has the value.
    """

    def __init__(self, argument: str, problem: str, option: str = "template") -> None:
        super().__init__(f"the declared {option} needs {argument}, which {problem}")
        self.argument = argument
        self.problem = problem
        self.option = option


class ValueKind(StrEnum):
    """What a value in a template is. `any` is a string, an integer or a boolean, just as it was sent."""

    ANY = "any"
    STR = "str"
    INT = "int"
    BOOL = "bool"
    UUID = "uuid"
    DATE = "date"
    TIME = "time"
    DATETIME = "datetime"
    TIMEDELTA = "timedelta"
    URL = "url"


_VERBATIM: Final = (ValueKind.ANY, ValueKind.STR, ValueKind.INT, ValueKind.BOOL)
"""The kinds that JSON has itself."""


class StringRule(StrEnum):
    """How the worker changes a string as it reads it."""

    STRIP = "strip_whitespace"
    LOWER = "to_lower"
    UPPER = "to_upper"
    FROM_NUMBER = "coerce_numbers_to_str"


class ValueForm(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """One type that a value may have. An enumeration has the texts of its members as `choices`."""

    kind: ValueKind
    choices: Annotated[tuple[str, ...], list_of(text())] = ()
    rules: Annotated[tuple[StringRule, ...], list_of(choice(StringRule))] = ()


def _read_key(value: object) -> object:
    if type(value) not in (str, int):
        raise InvalidValue("must be a string or an integer")
    return value


_JSON_PATH: Final = list_of(Field(_read_key, {"type": ["string", "integer"]}), min_items=1)


class ValueStep(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """An argument or a field on the way to a value.

    It is at the first of its `paths` that the JSON has, or under `unset_key` in `$unset_fields`. If it is
    absent and `optional`, the value has the text `default`, where null stands for no value.
    """

    paths: Annotated[tuple[tuple[str | int, ...], ...], list_of(_JSON_PATH)]
    unset_key: Annotated[str, text()] | None = None
    optional: bool = False
    default: Annotated[str, text()] | None = None


ANY_FORM: Final = (ValueForm(ValueKind.ANY),)


class TemplateValue(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """Where a payload has the value that templates call `name`, and which `forms` it may have."""

    name: Annotated[str, text(1)]
    steps: Annotated[tuple[ValueStep, ...], list_of(object_of(ValueStep), min_items=1)]
    forms: Annotated[tuple[ValueForm, ...], list_of(object_of(ValueForm), min_items=1)] = ANY_FORM


def undescribed_value(name: str) -> TemplateValue:
    """A value about which a declaration says nothing: it is required, and its name is its path."""
    return TemplateValue(name, tuple(ValueStep(((key,),), key) for key in name.split(".")))


def text_of(value: object, name: str) -> str | None:
    """The text of a value that has its declared type. Raises `UnfitArgument`."""
    if value is None or type(value) is str:
        return value
    if type(value) is int:
        return str(value)
    from pydantic_core import to_jsonable_python  # most engines never need it

    try:
        if isinstance(value, datetime) and value.utcoffset() is not None:
            value = value.astimezone(UTC)  # one instant has one key
        plain = to_jsonable_python(value)
    except OverflowError, ValueError:
        plain = None
    if not isinstance(plain, str | int):
        raise UnfitArgument(name, f"is a {type(value).__name__}. {FIT_VALUES}")
    return plain if isinstance(plain, str) else str(plain).lower()


class ValueReader:
    """Reads the text of one value from payloads."""

    def __init__(self, value: TemplateValue) -> None:
        self._value = value
        # In a union with a string, pydantic prefers a type such as a UUID, whose text may differ.
        is_verbatim = all(form.kind in _VERBATIM and not form.rules for form in value.forms)
        kinds = {form.kind for form in value.forms if is_verbatim}
        self._takes_strings = not kinds.isdisjoint((ValueKind.ANY, ValueKind.STR))
        self._takes_integers = not kinds.isdisjoint((ValueKind.ANY, ValueKind.INT))

    def text_in(self, payload: Json) -> str | None:
        """The text. None if the value, or an object on its way, is null. Raises `UnfitArgument`."""
        found: Json = {} if payload is None else payload
        for step in self._value.steps:
            if type(found) is not dict:
                raise UnfitArgument(self._value.name, "is missing")
            found = _member(found, step)
            if found is None:
                return None
            if found is _ABSENT:
                if not step.optional:
                    raise UnfitArgument(self._value.name, "is missing")
                return step.default
        if type(found) is str and self._takes_strings:
            return found
        if type(found) is int and self._takes_integers:
            return str(found)
        return text_of(self._converted(found), self._value.name)

    @cached_property
    def _convert(self) -> Callable[[bytes], object]:
        from pydantic_core import SchemaValidator

        schemas: list[Any] = [
            {"type": form.kind.value, **{rule.value: True for rule in form.rules}}
            for form in self._value.forms
        ]
        return SchemaValidator({"type": "union", "choices": schemas}).validate_json

    def _converted(self, found: Json) -> object:
        try:
            return self._convert(dumps(found))
        except ValueError:
            kinds = " or ".join(dict.fromkeys(form.kind for form in self._value.forms))
            raise UnfitArgument(self._value.name, f"is not a valid {kinds}") from None


def _member(fields: dict[str, Json], step: ValueStep) -> Json:
    for path in step.paths:
        found: Any = fields
        for key in path:
            if type(found) is dict:
                found = found.get(key, _ABSENT)
            elif type(found) is list and type(key) is int and -len(found) <= key < len(found):
                found = found[key]
            else:
                found = _ABSENT
        if found is not _ABSENT:
            return found  # type: ignore[no-any-return]
    unset = fields.get(UNSET_FIELDS)
    if type(unset) is dict and step.unset_key is not None:
        return unset.get(step.unset_key, _ABSENT)
    return _ABSENT  # type: ignore[no-any-return]
