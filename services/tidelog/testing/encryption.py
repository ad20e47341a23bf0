"""The encryption of a harness: data keys in memory, and plain values for its assertions."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from tidelog.encryption.cipher import Cipher
from tidelog.encryption.rows import readable

T = TypeVar("T")


def readable_now(cipher: Cipher | None, row: T) -> T:
    """`readable` without `await`."""
    return without_waiting(readable(cipher, row))


def without_waiting(decrypting: Coroutine[Any, Any, T]) -> T:
    """The result of a decryption. A store in memory never waits."""
    try:
        while True:
            decrypting.send(None)
    except StopIteration as ended:
        result: T = ended.value
        return result
