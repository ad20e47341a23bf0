"""The encryption of a harness: data keys in memory, and plain values for its assertions."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from tidelog.encryption.cipher import Cipher

T = TypeVar("T")


def readable_now(cipher: Cipher | None, row: T) -> T:
    """`Cipher.readable` without `await`: a store in memory never waits."""
    if cipher is None:
        return row
    decrypting: Coroutine[Any, Any, T] = cipher.readable(row)
    try:
        while True:
            decrypting.send(None)
    except StopIteration as ended:
        result: T = ended.value
        return result
