"""Converts the values of steps, signals and cursors to JSON and back, by a type hint."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any, Final, get_args, get_origin, get_type_hints

from pydantic import PydanticUserError, TypeAdapter, ValidationError

from tidelog.client.roundtrip import NOT_ENCRYPTED, first_error, is_json, omission
from tidelog_events.jsontext import JsonBytes, NotStorable, from_python, loads

_MASKED: Final = (
    "is a secret, which a step or a signal cannot hold. Use its name or id, and look it up where it is needed"
)
"""Takes the place of `NOT_ENCRYPTED`, since this is so with encryption, too."""


class UnfitValue(ValueError):
    """A value or its JSON does not fit a type. The message continues "the value", and does not quote it."""


class ValueType:
    """The type of a value that is stored as JSON. Get one from `value_type`."""

    def __init__(self, hint: Any) -> None:
        self._adapter: TypeAdapter[Any] = TypeAdapter(hint)

    @property
    def schema(self) -> object:
        """pydantic's core schema of the type."""
        return self._adapter.core_schema

    def encode(self, value: object) -> JsonBytes:
        """The value as JSON. Raises `UnfitValue` if that would lack a part of it, as for an output."""
        try:
            dumped = self._adapter.dump_python(
                value, mode="json", by_alias=True, round_trip=True, warnings=False
            )
            text = from_python(dumped)
            loss = None if is_json(value, dumped) else omission(value, dumped)
        except Exception as error:  # noqa: BLE001  serializers may be the application's
            raise UnfitValue(f"is not valid JSON: {error}") from None
        if loss is not None:
            reason = _MASKED if loss.reason == NOT_ENCRYPTED else loss.reason
            raise UnfitValue(f"at {loss.path} {reason}" if loss.path else reason)
        return text

    def decode(self, text: bytes) -> Any:
        """The value in JSON. Raises `UnfitValue`."""
        try:
            return self._adapter.validate_json(text)
        except ValidationError as error:
            raise UnfitValue(f"does not fit its type: {first_error(error)}") from None


class PlainJson(ValueType):
    """Only values that come back from JSON as they are, because no type hint could restore others."""

    def __init__(self) -> None:
        pass

    def encode(self, value: object) -> JsonBytes:
        try:
            text = from_python(value)
        except NotStorable as error:
            raise UnfitValue(f"is {error}") from None
        if not is_json(value, loads(text)):
            raise UnfitValue("would not come back from JSON as it is. Use lists, and strings as keys")
        return text

    def decode(self, text: bytes) -> Any:
        return loads(text)


_cached_type = lru_cache(maxsize=1_024)(ValueType)


def value_type(hint: Any) -> ValueType:
    """The type for a hint. Raises `UnfitValue` if pydantic cannot convert such values."""
    try:
        return _cached_type(hint) if _is_hashable(hint) else ValueType(hint)
    except (PydanticUserError, TypeError, NameError):
        raise UnfitValue(f"has the type {hint!r}. Use a model, a dataclass or plain JSON values") from None


def _is_hashable(hint: Hashable) -> bool:
    try:
        hash(hint)
    except TypeError:  # `Annotated` with a list, for example
        return False
    return True


def return_hint(function: Callable[..., object]) -> Any:
    """What a function returns, after `await` if it needs one. Raises `UnfitValue`.

    The hints of its parameters are not read, since they may be imported only for type checkers.
    """
    while isinstance(function := inspect.unwrap(function), partial):
        function = function.func
    if inspect.isclass(function):
        return function
    routine = function if inspect.isroutine(function) else type(function).__call__
    hint = getattr(routine, "__annotations__", {}).get("return", Any)
    try:
        only_result = SimpleNamespace(__annotations__={"return": hint})
        hint = get_type_hints(only_result, getattr(routine, "__globals__", {}), include_extras=True)["return"]
    except (NameError, AttributeError, TypeError) as error:
        raise UnfitValue(
            f"has a type hint that cannot be read: {error}. Import the type at the top of the module"
        ) from None
    return get_args(hint)[-1] if get_origin(hint) in (Awaitable, Coroutine) else hint
