"""Converts the exception of a step to JSON and back, so that a later attempt can catch it again.

Nothing is imported because a record names it: only classes that the process has loaded are used. Arguments
and attributes are stored if they come back equal and have no secret. Any other is a `_Gap`, whose use raises.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import MemberDescriptorType
from typing import Any, Final, NoReturn

from pydantic import ValidationError
from pydantic_core import InitErrorDetails, PydanticCustomError

from tidelog.client.values import value_type
from tidelog.handler.failure import message_of, shortened
from tidelog.redaction import Redact, redacted
from tidelog_events.bounds import MAX_EXACT_INTEGER

_MAX_VALUE_BYTES: Final = 2_048
_MAX_DEPTH: Final = 3
"""Of exceptions within exceptions. The members of groups do not count."""
_COPY: Final = "_tidelog_copy"
"""Marks the subclasses that `Restorer` creates."""


class MissingClass(LookupError):
    """The class of a recorded exception is gone from its module."""


def describe(error: BaseException, redact: Redact, depth: int = 0) -> dict[str, Any]:
    """An exception as plain JSON values."""
    classes = [
        cls for cls in type(error).__mro__ if issubclass(cls, BaseException) and _COPY not in vars(cls)
    ]
    found: dict[str, Any] = {
        "class": _name(classes[0]),
        "message": _text(message_of(error), redact),
        "bases": [_name(cls) for cls in classes[1:] if cls not in (Exception, BaseException)] or None,
        "is_local": _in_module(_name(classes[0])) is not classes[0] or None,
    }
    if isinstance(error, ValidationError):  # it has no attributes, and only one constructor
        errors = error.errors(include_url=False, include_context=False, include_input=False)[:20]
        found["errors"] = [[each["type"], each["loc"], _text(each["msg"], redact)] for each in errors]
        found["message"] = error.title
    elif isinstance(error, BaseExceptionGroup):
        found["members"] = [describe(member, redact, depth) for member in error.exceptions]
        found["args"] = [_text(error.message, redact)]
    else:
        found["args"] = [
            _text(value, redact) if type(value) is str else _stored("", value, redact, depth)
            for value in error.args
        ]
    attributes = {name: _stored(name, value, redact, depth) for name, value in _attributes(error)}
    found["attributes"] = attributes or None
    if error.__cause__ is not None and depth < _MAX_DEPTH:
        found["cause"] = describe(error.__cause__, redact, depth + 1)
    return {name: value for name, value in found.items() if value is not None}


def _attributes(error: BaseException) -> Iterator[tuple[str, object]]:
    """Those in its `__dict__` and its slots, such as the `errno` of an `OSError`."""
    yield from ((name, value) for name, value in vars(error).items() if name != "__notes__")
    for cls in type(error).__mro__:
        for name, slot in () if cls is BaseExceptionGroup else vars(cls).items():
            is_slot = isinstance(slot, MemberDescriptorType) and not name.startswith("__")
            if (
                is_slot
                and hasattr(error, name)
                and ((value := getattr(error, name)) is not None or "__slots__" in vars(cls))
            ):
                yield name, value


def _stored(name: str, value: object, redact: Redact, depth: int) -> Any:
    if _is_number(value):
        if redacted(redact, text := f"{name}={value}", "") == text:
            return value
    elif isinstance(value, BaseException) and depth < _MAX_DEPTH:
        return {"error": describe(value, redact, depth + 1)}
    elif type(value) is not _Gap:
        with suppress(Exception):  # most objects are no JSON, and their methods are the application's
            stored = value_type(type(value)).encode_equal(value)
            text = f"{name}={stored.decode()}"
            is_found = _in_module(_name(type(value))) is type(value)
            if is_found and len(stored) <= _MAX_VALUE_BYTES and redact(text) == text:
                return value if type(value) is str else {"class": _name(type(value)), "json": stored.decode()}
    # Handlers often read `error.response.status_code`. Strings of unknown objects may be credentials.
    fields = list(getattr(value, "__dict__", {}).items())[:100]
    numbers = {name: item for name, item in fields if _is_number(item) and not name.startswith("_")}
    return {
        "gap": {name: item for name, item in numbers.items() if _stored(name, item, redact, depth) is item}
    }


def _is_number(value: object) -> bool:
    if type(value) is int or type(value) is float:
        return abs(value) <= MAX_EXACT_INTEGER  # false for NaN
    return value is None or type(value) is bool


def _text(text: str, redact: Redact) -> str:
    return shortened(redacted(redact, text.encode(errors="backslashreplace").decode(), ""))


def _name(cls: type) -> str:
    return f"{cls.__module__}:{cls.__qualname__}"


def _in_module(name: str) -> type | None:
    """A class of a loaded module. `getattr` is not used, since modules may import on demand."""
    module, _, path = name.partition(":")
    found: object = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found if isinstance(found, type) else None


def _exception_class(name: str) -> type[BaseException] | None:
    """A loaded class. Of those that a function or a factory creates under one name, the newest."""
    if (cls := _in_module(name)) is not None:
        return cls if issubclass(cls, BaseException) else None
    found, classes = None, [BaseException]
    for each in classes:
        classes += type.__subclasses__(each)
        if _name(each) == name and _COPY not in vars(each):
            found = each
    return found


class Restorer:
    """Creates the exception that `describe` has described.

    Args:
        refuse: raises, because the handler has used the part with this path, which was not stored.

    Attributes:
        unloaded: the class of the exception, if its module is not loaded. The exception then has another
            class with the same name and bases, which the handler can catch only by one of those bases.
    """

    def __init__(self, refuse: Callable[[str], NoReturn]) -> None:
        self._refuse = refuse
        self._is_trying = False
        self.unloaded: str | None = None

    def restore(self, stored: dict[str, Any], path: str = "error") -> BaseException:
        """The exception. Its constructor is not called. Raises `MissingClass`."""
        if "errors" in stored:
            details = [
                InitErrorDetails(
                    type=PydanticCustomError(kind, message),
                    loc=tuple(place),
                    input=self._gap(f"{path}.input"),
                )
                for kind, place, message in stored["errors"]
            ]
            return ValidationError.from_exception_data(stored["message"], details)
        cls = self._class_of(stored, is_outermost=path == "error")
        args = [self._value(each, f"{path}.args[{n}]") for n, each in enumerate(stored["args"])]
        if "members" in stored:
            args.append([self.restore(member, path) for member in stored["members"]])
        attributes = {
            name: self._value(each, f"{path}.{name}") for name, each in stored.get("attributes", {}).items()
        }
        self._is_trying = True
        error, overrides = _instance(cls, args, attributes)
        if message_of(error) != stored["message"]:
            overrides["__str__"] = lambda _: stored["message"]
        if overrides:
            error, _ = _instance(_subclass(_name(cls), (cls,), overrides), args, attributes)
        self._is_trying = False
        if "cause" in stored:
            with suppress(MissingClass):
                error.__cause__ = self.restore(stored["cause"], f"{path}.__cause__")
        return error

    def _class_of(self, stored: dict[str, Any], *, is_outermost: bool) -> type[BaseException]:
        name = stored["class"]
        if (cls := _exception_class(name)) is not None:
            return cls
        if not stored.get("is_local"):
            if name.partition(":")[0] in sys.modules:
                raise MissingClass(f"the class {name.replace(':', '.')} is gone")
            if is_outermost:
                self.unloaded = name.replace(":", ".")
        bases = filter(None, map(_exception_class, stored.get("bases", ())))
        return _subclass(name, tuple(dict.fromkeys((*bases, Exception))), {})

    def _value(self, stored: Any, path: str) -> object:
        if not isinstance(stored, dict):
            return stored
        with suppress(Exception):  # the class may have changed, and its validators are the application's
            if "error" in stored:
                return self.restore(stored["error"], path)
            if "class" in stored and (cls := _in_module(stored["class"])) is not None:
                return value_type(cls).decode(stored["json"].encode())
        return self._gap(path, stored.get("gap"))

    def _gap(self, path: str, numbers: dict[str, object] | None = None) -> _Gap:
        def use(part: str) -> NoReturn:
            if self._is_trying:
                raise LookupError(path)
            self._refuse(f"{path}{part}")

        return _Gap(use, numbers or {})


def _subclass(name: str, bases: tuple[type, ...], namespace: dict[str, object]) -> type[BaseException]:
    module, _, path = name.partition(":")
    names = {"__module__": module, "__qualname__": path, _COPY: True}
    return type(path.rpartition(".")[2], bases, namespace | names)


def _instance(
    cls: type[BaseException], args: list[object], attributes: dict[str, object]
) -> tuple[BaseException, dict[str, object]]:
    """An exception, and the attributes that it refuses because they are read-only."""
    builtin: Any = next(
        base for base in cls.__mro__ if base.__module__ == "builtins" and _COPY not in vars(base)
    )
    try:
        error: BaseException = builtin.__new__(cls, *args)
    except TypeError:  # a class of an extension has a layout of its own
        error = cls.__new__(cls, *args)
    with suppress(TypeError):
        builtin.__init__(error, *args)
    refused = {}
    for name, value in attributes.items():
        if not isinstance(slot := getattr(cls, name, None), MemberDescriptorType):
            vars(error)[name] = value
            continue
        try:
            slot.__set__(error, value)
        except (AttributeError, TypeError):
            refused[name] = value
    return error, refused


class _Gap:
    """Stands for a value that was not stored. It has the value's numbers, and raises at any other use."""

    __slots__ = ("__dict__", "_use")

    def __init__(self, use: Callable[[str], NoReturn], numbers: dict[str, object]) -> None:
        self._use = use
        vars(self).update(numbers)

    def __repr__(self) -> str:
        return "<not recorded>"

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # debuggers and error trackers probe for those
            raise AttributeError(name)
        self._use(f".{name}")

    def _refuse(self, *_: object) -> NoReturn:
        self._use("")

    __bool__ = __str__ = __len__ = __iter__ = __getitem__ = __contains__ = __call__ = __int__ = _refuse
    __eq__ = __lt__ = __gt__ = __le__ = __ge__ = __hash__ = _refuse
