"""The options that a job gets from its type's declaration, through every entrance.

The engine calls this too, so the result depends on nothing but the arguments.
"""

import re
from collections.abc import Callable, Container
from contextlib import suppress
from functools import lru_cache
from typing import Final, TypeAlias

from tidelog_events.bounds import MAX_CONTROL_KEY_CHARS, MAX_DATA_KEY_CHARS, MAX_KEY_CHARS, MAX_TAG_CHARS
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.fields import CONTROL_CHARACTER
from tidelog_events.identity import NOT_IN_KEY
from tidelog_events.instants import to_seconds
from tidelog_events.jsontext import Json, loads
from tidelog_events.key_texts import KeyBounds, KeyTemplate, parse_template
from tidelog_events.options import REMOVABLE_OPTIONS, OptionTrait, options_with
from tidelog_events.template_values import TemplateValue, UnfitArgument, ValueReader, undescribed_value

KEY_OPTIONS: Final = tuple(name for name in REMOVABLE_OPTIONS if name != "debounce")
"""The options whose declaration is just a template."""

TextOf: TypeAlias = Callable[[str], str | None]
"""Gives the text of the value that templates call by this name. Raises `UnfitArgument`."""

_JOB_KEY: Final = KeyBounds(MAX_KEY_CHARS, NOT_IN_KEY)
_CONTROL_KEY: Final = KeyBounds(MAX_CONTROL_KEY_CHARS, CONTROL_CHARACTER)
_TAG: Final = KeyBounds(MAX_TAG_CHARS, re.compile(r"[\ud800-\udfff]"))


def declared_options(
    wire_name: str, declaration: JobTypeDeclaration, payload: bytes | TextOf, *, without: Container[str] = ()
) -> dict[str, Json]:
    """The options of a job, in the form that an `enqueue` has them.

    They may be `priority`, `continue_on_failure`, `debounce`, `tags`, and those of `KEY_OPTIONS`. Two of
    them are no fields of the command: `key` is the end of the job's id, and `data_key` is for its encryption.
    Check them like a sender's options, since a key may be empty, and the name of a data key invalid.

    Args:
        wire_name: the job's type.
        declaration: what that type declares.
        payload: the plain JSON of the arguments. A process that has decoded them may give their texts.
        without: the keys, `debounce` or `tags` that the sender overrides, and whose values need not exist.

    Raises:
        UnfitArgument: a value is missing, or cannot be in a key.
    """
    rules = _rules_of(wire_name, declaration)
    options = dict(rules.constants)
    text_of = payload if callable(payload) else rules.texts_in(payload)
    for option, template in rules.keys:
        if option not in without and (text := template.render(text_of)) is not None:
            options[option] = rules.debounce | {"key": text} if option == "debounce" else text
    if rules.tags and "tags" not in without:
        texts = [(key, template.render(text_of)) for key, template in rules.tags]
        options["tags"] = [text if key is None else {key: text} for key, text in texts if text]
    return options


def declared_key(
    wire_name: str, declaration: JobTypeDeclaration, option: str, payload: bytes | TextOf
) -> str | None:
    """One key of a job, or that of its debounce. None if the type lacks it, or the payload gives none."""
    rules = _rules_of(wire_name, declaration)
    if (template := dict(rules.keys).get(option)) is not None:
        with suppress(UnfitArgument):
            return template.render(payload if callable(payload) else rules.texts_in(payload))
    return None


def find_changed_value(
    wire_name: str,
    declaration: JobTypeDeclaration,
    options: Container[str],
    payload: bytes,
    validated: TextOf,
) -> tuple[str, str] | None:
    """One of the options, and the name of a value in its template whose text the validators have changed."""
    rules = _rules_of(wire_name, declaration)
    sent = rules.texts_in(payload)
    for option, template in (*rules.keys, *(("tags", template) for _, template in rules.tags)):
        for name in template.names if option in options else ():
            with suppress(UnfitArgument):  # the template has changed since the enqueue
                if sent(name) != validated(name):
                    return option, name
    return None


def key_of_type(wire_name: str, key: str) -> str:
    """A unique key that begins with its job type, and so never meets the declared keys of another type."""
    prefix = f"{wire_name}:"
    return key if key.startswith(prefix) else f"{prefix}{key}"


class _Template:
    """The template of a key. The key identifies its values, and a job lacks it only if all are None."""

    def __init__(self, option: str, text: str, values: dict[str, TemplateValue], bounds: KeyBounds) -> None:
        literals, self.names = parse_template(text)
        self._option = option
        self._bounds = bounds
        self._template = KeyTemplate(
            literals, [values.get(name) or undescribed_value(name) for name in self.names]
        )

    def render(self, text_of: TextOf) -> str | None:
        """The text for a job, if it has one. Raises `UnfitArgument`."""
        try:
            return self._text(list(map(text_of, self.names)))
        except UnfitArgument as error:
            raise UnfitArgument(error.argument, error.problem, self._option) from None

    def _text(self, texts: list[str | None]) -> str | None:
        if None in texts and texts.count(None) == len(texts):
            return None
        return self._template.key(texts, self._bounds)


class _TagTemplate(_Template):
    """A tag only selects jobs, by a text that people spell. So it is plain whenever that fits."""

    def _text(self, texts: list[str | None]) -> str | None:
        if None in texts:
            return None
        plain = self._template.plain(texts)
        return plain if len(plain) <= self._bounds.max_chars else self._template.marked(texts, self._bounds)


class _DataKeyTemplate(_Template):
    """An erasure spells the name of its data key, and would miss a marked text. So it is plain or refused."""

    def _text(self, texts: list[str | None]) -> str | None:
        if None in texts:
            return None
        plain = self._template.plain(texts)
        if len(plain) > MAX_DATA_KEY_CHARS or self._template.keeps(plain, texts):
            return plain
        problem = "would give it the name of other values. Use a separator that the values do not contain"
        raise UnfitArgument(" and ".join(self.names), problem)


class _Rules:
    """A declaration with its templates parsed."""

    def __init__(self, wire_name: str, declaration: JobTypeDeclaration) -> None:
        values = {value.name: value for value in declaration.values}
        self.constants: dict[str, Json] = {}
        for option in options_with(OptionTrait.CONSTANT):
            if (value := getattr(declaration, option)) is not None and value is not False:
                self.constants[option] = value
        self.keys: list[tuple[str, _Template]] = []
        for option in KEY_OPTIONS:
            if (text := getattr(declaration, option)) is not None:
                if option == "unique_key":
                    text = key_of_type(wire_name.replace("{", "{{").replace("}", "}}"), text)
                cls = _DataKeyTemplate if option == "data_key" else _Template
                bounds = _JOB_KEY if option == "key" else _CONTROL_KEY
                self.keys.append((option, cls(option, text, values, bounds)))
        self.debounce: dict[str, Json] = {}
        if (debounce := declaration.debounce) is not None:
            self.debounce["quiet_seconds"] = to_seconds(debounce.quiet_seconds)
            self.debounce["at_most_seconds"] = to_seconds(debounce.at_most_seconds)
            bounds = _CONTROL_KEY._replace(max_chars=MAX_CONTROL_KEY_CHARS - len(f"{wire_name}:"))
            self.keys.append(("debounce", _Template("debounce", debounce.key, values, bounds)))
        self.tags: list[tuple[str | None, _Template]] = []
        for tag in declaration.tags:
            key, text = (None, tag) if isinstance(tag, str) else tag
            self.tags.append((key, _TagTemplate("tag", text, values, _TAG)))
        self._readers = {
            name: ValueReader(values.get(name) or undescribed_value(name))
            for _, template in (*self.keys, *self.tags)
            for name in template.names
        }

    def texts_in(self, payload: bytes) -> TextOf:
        """The texts of the values in a payload."""
        readers = self._readers
        arguments = loads(payload) if readers else None
        return lambda name: readers[name].text_in(arguments)


_rules_of: Final = lru_cache(maxsize=4_096)(_Rules)
