"""Resets what a thread keeps between handlers: the application's thread hooks, and Django's connections."""

import inspect
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TypeAlias, TypeVar

from tidelog.handler.django_connections import own_connections, uses_django
from tidelog.handler.signature import DefinitionError

ThreadHook: TypeAlias = Callable[[], AbstractContextManager[object]]
"""Returns a context manager that surrounds a plain handler, in its thread."""

T = TypeVar("T")


def check_hooks(hooks: object) -> tuple[ThreadHook, ...]:
    """The hooks, with generator functions made into context managers.

    Raises:
        DefinitionError: a hook is async, or is not a function.
    """
    if not isinstance(hooks, Iterable):
        raise DefinitionError("thread_hooks must be a list of functions: thread_hooks=[hook].")
    checked: list[ThreadHook] = []
    for hook in hooks:
        inner = inspect.unwrap(hook)
        if not callable(hook) or inspect.iscoroutinefunction(inner) or inspect.isasyncgenfunction(inner):
            raise DefinitionError(
                f"The thread hook {getattr(hook, '__name__', hook)!r} must be a plain function that returns "
                "a context manager. For async code, use middleware."
            )
        checked.append(contextmanager(hook) if inspect.isgeneratorfunction(hook) else hook)
    return tuple(checked)


def call_with_hooks(hooks: tuple[ThreadHook, ...], handler: Callable[[], T]) -> T | None:
    """Call a plain handler within the hooks, the first one outermost. None if a hook suppressed its error."""
    with own_connections() if uses_django() else nullcontext(), ExitStack() as stack:
        for hook in hooks:
            stack.enter_context(hook())
        return handler()
    return None  # type: ignore[unreachable]
