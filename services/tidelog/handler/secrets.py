"""Writes the values of secret arguments into a payload that will be encrypted. pydantic writes asterisks.

JSON has no bytes, and pydantic reads them only as UTF-8. So other `SecretBytes` are written as base64, and
the payload lists their paths under a name that no parameter can have.
"""

from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping
from typing import Any, Final

from pydantic import Secret, SecretBytes, SecretStr
from pydantic_core import to_jsonable_python

from tidelog.values.typed.roundtrip import MASK
from tidelog_events.jsontext import JsonBytes, loads

BASE64_PATHS: Final = "$base64"

_Path = list[str | int]


class WithSecrets(JsonBytes):
    """A payload that has the value of a secret."""

    __slots__ = ()


def revealed(objects: Mapping[str, Any], dumped: dict[str, Any]) -> dict[str, Any]:
    """The arguments as JSON values, with their secrets. `objects` is the same dump in Python mode."""
    paths: list[_Path] = []
    result: dict[str, Any] = _revealed(objects, dumped, [], paths)
    return {**result, BASE64_PATHS: paths} if paths else result


def _revealed(value: Any, dumped: Any, path: _Path, paths: list[_Path]) -> Any:
    if isinstance(value, Secret | SecretStr | SecretBytes) and dumped == MASK:
        secret = value.get_secret_value()
        if not isinstance(secret, bytes):
            return to_jsonable_python(secret)
        try:
            return secret.decode()
        except UnicodeDecodeError:
            paths.append(path)
            return b64encode(secret).decode()
    if not isinstance(value, Collection) or not isinstance(dumped, dict | list) or len(value) != len(dumped):
        return dumped
    if isinstance(dumped, list):
        pairs = enumerate(zip(value, dumped, strict=True))
        return [_revealed(item, text, [*path, index], paths) for index, (item, text) in pairs]
    if not isinstance(value, Mapping):
        return dumped
    named = zip(value.values(), dumped.items(), strict=True)  # the keys may have become strings
    return {name: _revealed(item, text, [*path, name], paths) for item, (name, text) in named}


def with_bytes(payload: bytes) -> dict[str, Any] | None:
    """The arguments, with bytes at the listed paths. None if the payload has no valid list."""
    try:
        arguments: Any = loads(payload)
        for *parents, last in arguments.pop(BASE64_PATHS):
            parent: Any = arguments
            for part in parents:
                parent = parent[part]
            parent[last] = b64decode(parent[last], validate=True)
    except AttributeError, LookupError, TypeError, ValueError:
        return None
    return dict(arguments)
