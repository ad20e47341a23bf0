"""The reference of the Python API, from signatures and docstrings.

The pages in `api/` have the texts and the order. A line such as `::: tidelog.Retry` stands for a documented
object; `::: tidelog.NewJob without command` leaves members out, and `only` all others.
"""

import ast
import enum
import inspect
import re
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from dataclasses import is_dataclass
from functools import cached_property
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from pkgutil import resolve_name
from textwrap import dedent
from types import NoneType
from typing import Annotated, Any, Final, Union, get_args, get_origin, get_type_hints

import tidelog

_TEMPLATES: Final = Path(__file__).with_name("api")
_DIRECTIVE: Final = re.compile(
    r"^::: (?P<path>[\w.]+)(?: (?P<how>without|only) (?P<names>[\w, ]+))?$", re.MULTILINE
)
_HEADING: Final = re.compile(r"^(?P<level>#+) ", re.MULTILINE)
_SECTION: Final = re.compile(
    r"^(?P<title>[A-Z][\w ,]+):\n(?P<entries>(?:    .*\n|\n(?=    ))+)", re.MULTILINE
)
_ENTRY: Final = re.compile(r"^    (?! |\* )(?P<names>\*{0,2}\w[\w., *]*): ", re.MULTILINE)
_CITED_PAGE: Final = re.compile(r" \(docs/[\w/-]+\.md\)")
_LINE: Final = 90
"""Longer signatures get a line for each parameter."""
_HIDDEN_PARAMETERS: Final = ("self", "cls", "edition")
"""`App` still accepts `edition=2`, which chooses nothing."""


def api_page(name: str) -> str:
    """A page of the reference.

    Raises:
        ValueError: a public name of `tidelog` is on no page, or the page hides a member that does not exist.
    """
    text = (_TEMPLATES / name).read_text(encoding="utf-8")
    if name == "python.md":
        _check_complete()
    pieces, end, level = [], 0, 1
    for directive in _DIRECTIVE.finditer(text):
        before = text[end : directive.start()]
        level = max([len(heading["level"]) for heading in _HEADING.finditer(before)], default=level)
        hidden = set(re.findall(r"\w+", directive["names"] or ""))
        if directive["how"] == "only":
            hidden ^= dict(_members(resolve_name(directive["path"]))).keys()
        pieces += [before, "\n".join(_object(directive["path"], level + 1, hidden)).rstrip()]
        end = directive.end()
    return "".join([*pieces, text[end:]])


def _check_complete() -> None:
    pages = "".join(page.read_text(encoding="utf-8") for page in _TEMPLATES.glob("*.md"))
    documented = {directive["path"] for directive in _DIRECTIVE.finditer(pages)}
    missing = {f"tidelog.{name}" for name in tidelog.__all__} - documented - {"tidelog.Settings"}
    if missing:
        raise ValueError(f"{_TEMPLATES} has no line for {sorted(missing)}")


def _object(path: str, level: int, hidden: set[str]) -> Iterator[str]:
    module, _, name = path.rpartition(".")
    documented = getattr(import_module(module), name)
    yield f"{'#' * level} `{name}`\n"
    if isinstance(documented, type):
        yield from _class(documented, name, level, hidden)
    else:
        yield _signature(documented, name)
        yield _docstring(documented)


def _class(cls: type, name: str, level: int, hidden: set[str]) -> Iterator[str]:
    docstring = inspect.getdoc(cls) or ""
    if issubclass(cls, enum.Enum):
        yield _docstring(cls)
        yield _values(cls)
        return
    is_data = hasattr(cls, "__struct_fields__") or (is_dataclass(cls) and not issubclass(cls, BaseException))
    if is_data or "\nArgs:\n" in docstring:
        yield _signature(cls, name)
    yield _docstring(cls)
    members, of_client = dict(_members(cls)), dict(_members(tidelog.Client)).values()
    if unknown := hidden - members.keys():
        raise ValueError(f"{name} has no member {sorted(unknown)}, which its page hides")
    for member_name, member in members.items():
        if member_name not in hidden:
            yield f"{'#' * (level + 1)} `{name}.{member_name}`\n"
            if getattr(member, "__wrapped__", None) in of_client:
                yield f"As [`Client.{member.__name__}`](python.md#client{member.__name__}).\n"
                continue
            if callable(member):
                yield _signature(member, member_name)
            yield _docstring(member)


def _values(cls: type[enum.Enum]) -> str:
    """The values of an enum, as a table if each of them has a docstring."""
    meanings = {}
    for statements in pairwise(ast.iter_child_nodes(ast.parse(inspect.getsource(cls)).body[0])):
        match statements:
            case ast.Assign(targets=[ast.Name(id=name)]), ast.Expr(value=ast.Constant(value=str(text))):
                meanings[cls[name].value] = " ".join(text.split())
    if len(meanings) < len(cls):
        return "Values: " + ", ".join(f"`{member.value}`" for member in cls) + ".\n"
    rows = (f"| `{value}` | {meaning} |\n" for value, meaning in meanings.items())
    return "| value | meaning |\n|---|---|\n" + "".join(rows)


def _members(cls: type) -> Iterator[tuple[str, Any]]:
    """Public methods and properties, those of our base classes included."""
    seen: set[str] = set()
    for base in cls.__mro__:
        if not base.__module__.startswith("tidelog"):
            continue
        for name, member in vars(base).items():
            member = member.__func__ if isinstance(member, (classmethod, staticmethod)) else member
            is_documented = inspect.isfunction(member) or isinstance(member, (property, cached_property))
            # A public name for a private function only explains an error, as `JobContext.step` does.
            is_private = name.startswith("_") or getattr(member, "__name__", "").startswith("_")
            if is_documented and not is_private and name not in seen:
                seen.add(name)
                yield name, member


def _signature(documented: Any, name: str) -> str:
    signature = inspect.signature(documented, annotation_format=Format.STRING)
    parameters = [
        parameter.replace(
            annotation=_source(parameter.annotation), default=_source_if_opaque(parameter.default)
        )
        for parameter in _spelt_out(documented, signature)
        if parameter.name not in _HIDDEN_PARAMETERS and not parameter.name.startswith("_")
    ]
    result = signature.return_annotation
    if isinstance(documented, type) or result in (inspect.Signature.empty, "None"):
        returned = ""
    else:
        returned = f" -> {_Source(result)!r}"
    prefix = "async " if inspect.iscoroutinefunction(documented) else ""
    arguments = str(signature.replace(parameters=parameters, return_annotation=inspect.Signature.empty))
    line = f"{prefix}{name}{arguments}{returned}"
    if len(line) > _LINE:
        parts = "".join(f"    {part},\n" for part in _parts(parameters))
        line = f"{prefix}{name}(\n{parts}){returned}"
    return f"```python\n{line}\n```\n"


def _spelt_out(documented: Any, signature: inspect.Signature) -> Iterator[inspect.Parameter]:
    """The parameters. A class shows each of its `**options`, since the methods that take them refer to it."""
    for parameter in signature.parameters.values():
        if isinstance(documented, type) and str(parameter.annotation).startswith("Unpack["):
            [options] = get_args(get_type_hints(documented.__init__)[parameter.name])  # type: ignore[misc]
            for name, hint in get_annotations(options, format=Format.STRING).items():
                yield inspect.Parameter(name, parameter.KEYWORD_ONLY, default=_Source("…"), annotation=hint)
        else:
            yield parameter


def _parts(parameters: list[inspect.Parameter]) -> Iterator[str]:
    has_star = False
    for parameter in parameters:
        has_star |= parameter.kind is inspect.Parameter.VAR_POSITIONAL
        if parameter.kind is inspect.Parameter.KEYWORD_ONLY and not has_star:
            has_star = True
            yield "*"
        yield str(parameter)


class _Source:
    """Text that a signature shows as it is, without quotes."""

    def __init__(self, text: object) -> None:
        self._text = text if isinstance(text, str) else _type_name(text)

    def __repr__(self) -> str:
        return self._text


def _type_name(hint: Any) -> str:
    """A type as a reader writes it: without modules, and without how its JSON is read."""
    if get_origin(hint) is Annotated:
        return _type_name(get_args(hint)[0])
    if get_origin(hint) is Union:
        return " | ".join(map(_type_name, get_args(hint)))
    if hint is NoneType:
        return "None"
    if get_args(hint):
        return inspect.formatannotation(hint)
    return getattr(hint, "__name__", None) or inspect.formatannotation(hint)


def _source(annotation: object) -> object:
    return annotation if annotation is inspect.Parameter.empty else _Source(annotation)


def _source_if_opaque(default: object) -> object:
    """Defaults without a readable `repr` are shown as `…`."""
    is_opaque = default is not inspect.Parameter.empty and repr(default).startswith("<")
    return _Source("…") if is_opaque else default


def _docstring(documented: Any) -> str:
    """A docstring as Markdown: its sections become lists, except for an example."""
    text = _CITED_PAGE.sub("", inspect.getdoc(documented) or "")
    return _SECTION.sub(_section, text + "\n")


def _section(section: re.Match[str]) -> str:
    if section["title"] == "Example":
        return f"**Example**\n\n{dedent(section['entries'])}"
    entries = _ENTRY.sub(lambda entry: f"- {_names(entry['names'])}: ", section["entries"])
    lines = (line.removeprefix("    ") for line in entries.splitlines())
    return f"**{section['title']}**\n\n" + "\n".join(re.sub(r"^    ", "  ", line) for line in lines) + "\n"


def _names(names: str) -> str:
    return ", ".join(f"`{name.strip()}`" for name in names.split(","))
