"""The reference of settings, from the class `Settings`."""

import re
from inspect import cleandoc
from textwrap import dedent
from typing import Any, Final, Literal, get_args, get_origin

from pydantic.fields import FieldInfo

from tidelog.settings import PREFIX, SETTINGS_FILE, Settings

_ENTRY: Final = re.compile(r"^([\w,\s]+?): (.*(?:\n .*)*)", re.MULTILINE)
_HEAD: Final = f"""\
# Settings

Set them as environment variables or in `{SETTINGS_FILE}` in the working directory. In the file, leave out
`{PREFIX}` and use lower case. The environment takes precedence. Tidelog does not start with an invalid value,
and warns about unknown names. An empty variable is not set. A file `.env` is read only with
`tidelog --env-file .env`. This page is generated.

| variable | default | description |
|---|---|---|
"""


def settings_page() -> str:
    """Return a row for each setting.

    Raises:
        KeyError: the docstring of `Settings` has no entry for a setting.
    """
    described = _descriptions()
    rows = [
        f"| `{PREFIX}{name.upper()}` | {_default(field)} | {described[name]}{_choices(field)} |"
        for name, field in Settings.model_fields.items()
    ]
    return _HEAD + "\n".join(rows) + "\n"


def _descriptions() -> dict[str, str]:
    """Return the entry of each setting in the docstring. Several settings may share one."""
    docstring = cleandoc(Settings.__doc__ or "")
    attributes = docstring.partition("Attributes:\n")[2].partition("\n\n")[0]
    found: dict[str, str] = {}
    for names, text in _ENTRY.findall(dedent(attributes)):
        sentence = " ".join(text.split())
        found |= {name.strip(): sentence[:1].upper() + sentence[1:] for name in names.split(",")}
    return found


def _default(field: FieldInfo) -> str:
    default: object = field.default
    if default is None or default == () or field.default_factory is not None:  # the description has it
        return "none"
    if isinstance(default, bool):
        return "`on`" if default else "`off`"
    if isinstance(default, float):  # only durations are
        if default < 3_600:
            return f"`{default:g}s`"
        hours = default / 3_600
        return f"`{hours / 24:g}d`" if hours > 24 else f"`{hours:g}h`"
    return f"`{default}`"


def _choices(field: FieldInfo) -> str:
    choices = _literals(field.annotation)
    return f" One of {', '.join(f'`{choice}`' for choice in choices)}." if choices else ""


def _literals(annotation: Any) -> tuple[object, ...]:
    if get_origin(annotation) is Literal:
        return get_args(annotation)
    return tuple(getattr(annotation, "__members__", {}).values())
