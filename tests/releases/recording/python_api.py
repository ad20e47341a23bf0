"""The part of the surface that Python programs import."""

import ast
import dataclasses
import enum
import inspect
import re
import sys
import textwrap
from annotationlib import Format, get_annotations
from functools import cache
from importlib import import_module

_DIRECTIVE = re.compile(
    r"^::: ([\w.]+)(?: without (.*))?(?:\n    options:\n      filters: (.*))?$", re.MULTILINE
)
_SHOWN_IMPORT = re.compile(r"^from (tidelog[\w.]*) import (.+)$", re.MULTILINE)
_HIDDEN_BLOCK = re.compile(r"<!-- run:.*?-->", re.DOTALL)
_INTERNAL_CONSTRUCTORS = {"Batch", "Client", "JobContext", "JobDefinition", "JobList", "SyncClient"}


def documented_names(source):
    """The public names of a release, each with the members that its reference hides."""
    import tidelog.testing
    from tidelog_events import transitions

    names = {
        f"{module.__name__}.{name}": set() for module in (tidelog, tidelog.testing) for name in module.__all__
    }
    for name, found in vars(transitions).items():
        if isinstance(found, type) and issubclass(found, transitions.Transition) and "TYPE" in vars(found):
            names[f"{transitions.__name__}.{name}"] = set()
    for page in sorted((source / "docs").rglob("*.md")):
        text = _HIDDEN_BLOCK.sub("", page.read_text(encoding="utf-8"))
        for module, imported in _SHOWN_IMPORT.findall(text):
            for name in imported.split(","):
                names.setdefault(f"{module}.{name.split()[0]}", set())
    for page in (*source.glob("docs/reference/*.md"), *source.glob("scripts/docs_site/api/*.md")):
        for path, *hidden in _DIRECTIVE.findall(page.read_text(encoding="utf-8")):
            names[path] = set(re.findall(r"\w+", " ".join(hidden)))
    if names.pop("tidelog.testing.pytest_plugin", None) is not None:
        names |= {f"tidelog.testing.pytest_plugin.tidelog_{name}": set() for name in ("app", "harness")}
    return names


def describe(names):
    """Leaves out the names that do not exist."""
    surface = {}
    for path, hidden in sorted(names.items()):
        module, _, name = path.rpartition(".")
        try:
            found = getattr(import_module(module), name)
        except ImportError, AttributeError:
            continue
        surface[f"import {path}"] = _traits(found, hidden) if isinstance(found, type) else []
        if isinstance(found, type):
            surface |= _methods(path, found, hidden)
        elif inspect.isfunction(found):
            surface[f"call {path}"] = _parameters(found)
    return surface


def _ours(cls):
    return [base for base in cls.__mro__ if base.__module__.startswith("tidelog")]


def _traits(cls, hidden):
    import tidelog

    members = [f"{member.name}={member.value}" for member in cls] if issubclass(cls, enum.Enum) else []
    for base in _ours(cls):
        members += [*vars(base), *get_annotations(base, format=Format.STRING), *_assigned_attributes(base)]
    traits = {name for name in members if not name.startswith(("_", "model_")) and name not in hidden}
    traits |= {name for name in ("__aenter__", "__enter__", "__aiter__", "__iter__") if name in members}
    for base in cls.__mro__[1:-1]:
        if base.__name__ in tidelog.__all__ or base.__module__ == "builtins":
            traits.add(f"is {base.__name__}")
    if dataclasses.is_dataclass(cls):
        traits.add("is dataclass")
    if cls.__hash__ is not None:
        traits.add("is hashable")
    return sorted(traits)


@cache
def _assigned_attributes(cls):
    if not inspect.isfunction(vars(cls).get("__init__")) or dataclasses.is_dataclass(cls):
        return []
    tree = ast.parse(textwrap.dedent(inspect.getsource(cls.__init__)))
    return [
        node.attr
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
    ]


def _methods(path, cls, hidden):
    methods = {}
    if cls.__name__ not in {*_INTERNAL_CONSTRUCTORS, "Settings"} and not issubclass(cls, enum.Enum):
        try:
            methods[f"call {path}"] = _parameters(cls)
        except ValueError:  # the constructor of a built-in class
            methods[f"call {path}"] = ["*"]
    for name in {name for base in _ours(cls) for name in vars(base)} - hidden:
        member = inspect.getattr_static(cls, name)
        function = getattr(member, "__func__", member)
        if inspect.isfunction(function) and not name.startswith(("_", "model_", "settings_")):
            methods[f"call {path}.{name}"] = _parameters(function)
    return dict(sorted(methods.items()))


def _parameters(function):
    """`0` stands for the first positional parameter, and `0=x` says that its keyword is `x`."""
    traits = ["async"] if inspect.iscoroutinefunction(function) else ["!not async"]
    parameters = [
        each
        for each in inspect.signature(function, annotation_format=Format.STRING).parameters.values()
        if each.name not in ("self", "cls")
    ]
    for position, parameter in enumerate(parameters):
        if parameter.kind is parameter.VAR_KEYWORD:
            traits += _unpacked_keywords(parameter)
        elif parameter.kind is parameter.VAR_POSITIONAL:
            traits.append("*")
        else:
            if parameter.kind is not parameter.KEYWORD_ONLY:
                traits.append(str(position))
            if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
                traits.append(f"{position}={parameter.name}")
            if parameter.kind is not parameter.POSITIONAL_ONLY:
                traits.append(parameter.name)
            if parameter.default is parameter.empty:
                traits.append(
                    f"!{position if parameter.kind is parameter.POSITIONAL_ONLY else parameter.name}"
                )
    return traits


def _unpacked_keywords(parameter):
    unpacked = re.fullmatch(r"Unpack\[(\w+)\]", str(parameter.annotation))
    if unpacked is None:
        return ["**"]
    modules = [module for name, module in sorted(sys.modules.items()) if name.startswith("tidelog.")]
    options = next(vars(module)[unpacked[1]] for module in modules if unpacked[1] in vars(module))
    return sorted(options.__annotations__)
