"""Describes a value of a template, so that a process without the type hints finds it in a payload.

It follows pydantic's core schema, which has the aliases and the defaults by which a worker reads the payload.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from inspect import Parameter
from typing import Any, Final

from pydantic import TypeAdapter

from tidelog.handler.hints import Schema
from tidelog.handler.signature import HandlerSignature
from tidelog.values.typed.hints import nodes_in
from tidelog_events.template_values import (
    ANY_FORM,
    StringRule,
    TemplateValue,
    UnfitArgument,
    ValueForm,
    ValueKind,
    ValueStep,
    text_of,
)

_ANY: Final[Schema] = {"type": "any"}
_WITH_FIELDS: Final = ("model-fields", "dataclass-args", "typed-dict")
_INNER: Final = ("schema", "json_schema", "lax_schema")
"""Where a node that only wraps another has the one that reads JSON."""
_WITH_CODE: Final = ("post_init", "custom_init", "validate_default")
"""The settings by which a model, a dataclass or a default runs code, without a node for it."""
_KINDS_OF_CHOICES: Final = {str: ValueKind.STR, int: ValueKind.INT, bool: ValueKind.BOOL}
_CONFIG_OF_RULES: Final = {
    StringRule.STRIP: "str_strip_whitespace",
    StringRule.LOWER: "str_to_lower",
    StringRule.UPPER: "str_to_upper",
    StringRule.FROM_NUMBER: "coerce_numbers_to_str",
}


@dataclass(frozen=True, slots=True)
class _Node:
    """A part of a core schema, and the config of the model that it belongs to."""

    schema: Schema
    config: Mapping[str, Any]


def text_at(value: object, path: Sequence[str], name: str) -> str | None:
    """The text of the value at a path of attributes or keys. Raises `UnfitArgument`."""
    try:
        for part in path:
            if value is not None:
                value = value[part] if isinstance(value, Mapping) else getattr(value, part)
    except KeyError, AttributeError:
        raise UnfitArgument(name, "is missing") from None
    return text_of(value, name)


def has_validators(hint: Any) -> bool:
    """Whether code may change a value of this type as it is read. That code may also only check it."""
    return any(map(_runs_code, nodes_in(TypeAdapter(hint).core_schema)))


def _runs_code(node: Schema) -> bool:
    kind = str(node.get("type"))
    if kind == "enum":
        return any("_missing_" in vars(base) for base in node["cls"].__mro__ if base is not Enum)
    return kind.startswith("function-") or any(map(node.get, _WITH_CODE))


class ValuePlace:
    """Where payloads have the value that templates call `name`. The attribute `value` describes that."""

    def __init__(self, name: str, signature: HandlerSignature) -> None:
        self._name = name
        self._definitions = {
            node["ref"]: node for node in nodes_in(signature.schema) if type(node.get("ref")) is str
        }
        path = name.split(".")
        number = list(signature.hints).index(path[0])
        owners = list(self._alternatives(_Node(signature.schema, {})))
        _, nodes = self._step(owners, f"a{number}", path[1:])
        steps = [self._with_default(ValueStep(((path[0],),)), signature.parameters[number].default, path[1:])]
        for depth in range(1, len(path)):
            step, nodes = self._step(nodes, path[depth], path[depth + 1 :])
            steps.append(step)
        forms = dict.fromkeys(form for node in nodes for form in self._forms(node))
        self.value = TemplateValue(name, tuple(steps), tuple(forms) or ANY_FORM)

    def _alternatives(self, node: _Node) -> Iterator[_Node]:
        """The members of a union other than None, each without the nodes that wrap it."""
        schema = node.schema
        kind = schema["type"]
        config = schema.get("config", node.config)
        inner: list[Schema]
        if kind == "definition-ref":
            inner = [self._definitions.get(schema["schema_ref"], _ANY)]
        elif kind == "union":
            inner = [each[0] if isinstance(each, tuple) else each for each in schema["choices"]]
        elif kind == "tagged-union":
            inner = list(schema["choices"].values())
        elif kind == "chain":
            inner = schema["steps"][:1]
        else:
            inner = [schema[key] for key in _INNER if key in schema][:1]
        for each in inner:
            yield from self._alternatives(_Node(each, config))
        if not inner and kind != "none":
            yield _Node(schema, config)

    def _step(self, owners: list[_Node], field: str, rest: list[str]) -> tuple[ValueStep, list[_Node]]:
        """The way to a field of any of these objects, and the types of the field."""
        steps: list[ValueStep] = []
        nodes: list[_Node] = []
        for owner in owners:
            if (declared := _fields_of(owner.schema).get(field)) is None:
                steps.append(ValueStep(((field,),), field))
                nodes += self._alternatives(_Node(owner.schema.get("values_schema", _ANY), owner.config))
                continue
            schema = declared["schema"]
            step = ValueStep(
                _paths(field, declared, owner.config), declared.get("serialization_alias", field)
            )
            steps.append(self._with_default(step, schema.get("default", Parameter.empty), rest))
            nodes += self._alternatives(_Node(schema, owner.config))
        if len(set(steps)) == 1:
            return steps[0], nodes
        # Only pydantic knows which member of the union a payload is, so no default applies.
        return ValueStep(tuple(dict.fromkeys(path for step in steps for path in step.paths)), field), nodes

    def _with_default(self, step: ValueStep, default: object, rest: list[str]) -> ValueStep:
        """Only the text of the value is published, and no other part of the default."""
        if default is Parameter.empty:
            return step
        try:
            text = text_at(default, rest, self._name)
        except UnfitArgument:
            return step
        return ValueStep(step.paths, step.unset_key, optional=True, default=text)

    def _forms(self, node: _Node) -> Iterator[ValueForm]:
        schema = node.schema
        kind = schema["type"]
        if kind in ("enum", "literal"):
            yield from self._choices(schema["members"] if kind == "enum" else schema["expected"])
        elif kind == "str":
            rules = [r for r, setting in _CONFIG_OF_RULES.items() if schema.get(r, node.config.get(setting))]
            yield ValueForm(ValueKind.STR, rules=tuple(rules))
        elif kind in ValueKind:
            yield ValueForm(ValueKind(kind))
        else:
            yield from ANY_FORM

    def _choices(self, members: list[object]) -> Iterator[ValueForm]:
        texts: dict[ValueKind, list[str]] = {}
        for member in members:
            value = getattr(member, "value", member)
            kind = _KINDS_OF_CHOICES.get(type(value))
            if kind is not None:
                texts.setdefault(kind, []).append(text_of(value, self._name) or "")
            elif value is not None:
                yield from ANY_FORM
        for kind, choices in texts.items():
            yield ValueForm(kind, tuple(choices))


def _fields_of(schema: Schema) -> Mapping[str, Schema]:
    fields = schema["fields"] if schema["type"] in _WITH_FIELDS else {}
    return fields if isinstance(fields, Mapping) else {field["name"]: field for field in fields}


def _paths(name: str, field: Schema, config: Mapping[str, Any]) -> tuple[tuple[str | int, ...], ...]:
    """The places from which pydantic reads a field, in its order."""
    alias = field.get("validation_alias")
    if alias is None or not config.get("validate_by_alias", True):
        return ((name,),)
    path_or_paths = [alias] if isinstance(alias, str) else alias
    aliases = path_or_paths if isinstance(path_or_paths[0], list) else [path_or_paths]
    if config.get("validate_by_name"):
        aliases = [*aliases, [name]]
    return tuple(dict.fromkeys(map(tuple, aliases)))
