"""Checks that jobs, observers and tasks share, such as whether a second declaration repeats the first."""

import inspect
from collections.abc import Callable, Mapping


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


def hidden_coroutine(function: Callable[..., object]) -> str | None:
    """What to tell the author of a plain function that wraps an `async def`. None for other functions.

    Only a call would show whether the wrapper runs the coroutine, or returns it from a thread without a loop.
    """
    if not inspect.isfunction(function) or inspect.iscoroutinefunction(function):
        return None
    if not inspect.iscoroutinefunction(inspect.unwrap(function, stop=inspect.iscoroutinefunction)):
        return None
    return (
        f"{name_of(function)} is an `async def`, but its decorator has replaced it with the plain function "
        f"{function.__code__.co_qualname}. Make that an `async def` that awaits it. If the decorator runs "
        "the coroutine itself, declare a plain function that calls the decorated one."
    )
