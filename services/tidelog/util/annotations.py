"""The only place that reads the signatures and type hints of an application's functions.

A hint may be valid only for type checkers, for example if its class is imported under `TYPE_CHECKING`. So
each hint is resolved by itself, and only if it is needed. Python computes the hints of a function
together, and the plain `inspect.signature` raises if one fails. Here such a hint stays a forward reference.
"""

import inspect
import re
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Annotated, Any, Final, get_args, get_origin, get_type_hints

signature_of = partial(inspect.signature, annotation_format=Format.FORWARDREF)

HINT_ERRORS: Final = (NameError, AttributeError, TypeError)
_CLASS: Final = re.compile(r"""['"]?((?:\w+\.)*(\w+))(?:\[.*\])?['"]?""")


def hints_of(function: Callable[..., object], names: Iterable[str]) -> dict[str, Any]:
    """The hints that a function has for these parameters, or for `return`. Raises one of `HINT_ERRORS`."""
    written = get_annotations(function, format=Format.FORWARDREF)
    needed = SimpleNamespace(
        __annotations__={name: written[name] for name in names if name in written},
        __type_params__=getattr(function, "__type_params__", ()),
    )
    return get_type_hints(needed, _globals_of(function), include_extras=True)


def handler_hints(handler: Callable[..., object], names: Iterable[str]) -> dict[str, Any]:
    """As `hints_of`, but with the rules of `typing` for classes, objects and `no_type_check`."""
    if inspect.isroutine(inspect.unwrap(handler)) and not hasattr(handler, "__no_type_check__"):
        return hints_of(handler, names)
    return get_type_hints(handler, include_extras=True)


def hinted_class(function: Callable[..., object], parameter: inspect.Parameter, *known: type) -> type | None:
    """The known class that a parameter's hint names. Neither it nor its type argument need be imported."""
    hint = parameter.annotation
    with suppress(Exception):  # the hint may be missing, or be any expression
        hint = handler_hints(function, [parameter.name])[parameter.name]
    text = getattr(hint, "__forward_arg__", hint)
    if isinstance(text, str) and (written := _CLASS.fullmatch(text)):
        try:
            hint = eval(written[1], _globals_of(function))  # noqa: S307  a dotted name in the function's source
        except (SyntaxError, *HINT_ERRORS):
            return next((each for each in known if each.__name__ == written[2]), None)
    return next((each for each in known if each is class_of(hint)), None)


def class_of(hint: Any) -> Any:
    """A hint without its type arguments, `Annotated` and `type` aliases."""
    hint = without_alias(hint)
    return class_of(get_args(hint)[0]) if get_origin(hint) is Annotated else get_origin(hint) or hint


def without_alias(hint: Any) -> Any:
    """What a `type` alias stands for, with its type arguments. Any other hint is returned as it is."""
    alias = get_origin(hint) or hint
    with suppress(Exception):  # the value of an alias is computed now, and may be any expression
        if type(alias).__name__ == "TypeAliasType":
            value, given = alias.__value__, dict(zip(alias.__type_params__, get_args(hint), strict=False))
            if given and (parameters := getattr(value, "__parameters__", ())):
                value = value[tuple(given.get(each, each) for each in parameters)]
            return without_alias(value)
    return hint


def _globals_of(function: Callable[..., object]) -> dict[str, Any]:
    return getattr(inspect.unwrap(function), "__globals__", {})
