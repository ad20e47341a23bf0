"""Finds bytes that a hint such as `Base64Bytes` has taken for base64. pydantic skips what is not base64."""

from base64 import b64decode, b64encode, urlsafe_b64decode
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from typing import Any, Final

from pydantic import BaseModel, EncodedBytes, EncodedStr, Secret

from tidelog.values.typed.roundtrip import Loss

_STANDARD: Final = bytes.maketrans(b"-_", b"+/")
_NOT_BASE64: Final = Loss(
    "", "is not base64 where its type hint decodes it, so data would be lost. Pass base64.b64encode(data)"
)


def decodes_base64(schema: object) -> bool:
    """Whether any part of a core schema of pydantic decodes its input."""
    if isinstance(schema, dict | list | tuple):
        return any(map(decodes_base64, schema.values() if isinstance(schema, dict) else schema))
    return isinstance(getattr(schema, "__self__", None), EncodedBytes | EncodedStr)


def with_lists(value: Any) -> Any:
    """The value with lists in place of its iterators, which a validation would use up."""
    if type(value) is dict:
        return {key: with_lists(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(with_lists, value))
    return list(map(with_lists, value)) if isinstance(value, Iterator) else value


def misread(given: object, converted: object) -> Loss | None:
    """Return a `Loss` if the conversion has decoded a string of `given` that was not valid base64."""
    before, after = Counter(_strings(given)), Counter(_strings(converted))
    decoded = after - before
    for text in before - after:
        whole = b"".join(line.strip() for line in text.splitlines()).rstrip(b"=").translate(_STANDARD)
        for decode in (b64decode, urlsafe_b64decode):
            with suppress(ValueError):
                if (data := decode(text)) in decoded and b64encode(data).rstrip(b"=") != whole:
                    return _NOT_BASE64
    return None


def _strings(value: Any) -> Iterator[bytes]:
    if isinstance(value, str | bytes | bytearray):
        yield value.encode(errors="surrogatepass") if isinstance(value, str) else bytes(value)
        return
    parts: Any = value if isinstance(value, Collection) else ()
    if isinstance(value, Secret):
        parts = [value.get_secret_value()]
    elif isinstance(value, Mapping):
        parts = [*value, *value.values()]
    elif isinstance(value, BaseModel):
        parts = [item for _, item in value]
    elif is_dataclass(type(value)):
        parts = [getattr(value, name, None) for name in value.__dataclass_fields__]
    for part in parts:
        yield from _strings(part)
