"""Whether a second declaration of a handler repeats the first, as when an application factory runs twice."""

from __future__ import annotations

from collections.abc import Mapping


def name_of(function: object) -> str:
    """The module and the qualified name of a function, for messages."""
    return f"{getattr(function, '__module__', '?')}.{getattr(function, '__qualname__', repr(function))}"


def conflict(first: Mapping[str, object], second: Mapping[str, object], *, key: str) -> str | None:
    """What to tell the author of two declarations with one key. None if they are equal.

    Two functions from the same `def` are not equal, because each may have captured other values.

    Args:
        first, second: the options of a declaration, and its `function`.
        key: what identifies a declaration, such as `id`.
    """
    differing = [name for name, value in first.items() if value is not second[name] and value != second[name]]
    if not differing:
        return None
    if "function" not in differing:
        return (
            f"The declarations differ in {', '.join(differing)}. Make them equal, or give one another {key}."
        )
    remedy = f"Give one of them another {key}."
    if name_of(first["function"]) == name_of(second["function"]):
        remedy += (
            " If an application factory has created the function again, create it outside the factory, or let"
            " the factory create the App too."
        )
    return remedy
