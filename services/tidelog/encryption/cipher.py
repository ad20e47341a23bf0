"""`Cipher`: finds the keys of an application, also its data keys, and decrypts what a process reads."""

from __future__ import annotations

import os
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import is_dataclass
from dataclasses import replace as replace_fields
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from tidelog.encryption.envelope import KEY_BYTES, Envelope, Key, Place, Undecryptable
from tidelog.encryption.keys import Encryption, key_named, unwrap, wrap
from tidelog.encryption.stores import KeyStore, KeyStoreUnavailable, PostgresKeyStore, asking
from tidelog_events.causes import data_key_erased
from tidelog_events.jsontext import JsonBytes
from tidelog_events.specs import JobSignal
from tidelog_events.steps import StepKind, StepValue
from tidelog_events.transitions import Signalled, StepRecorded

if TYPE_CHECKING:
    from tidelog_projections.projection import Projection

STORE_SECONDS: Final = 10.0
_MAX_CACHED: Final = 10_000
_FIELDS: Final = {
    "payload": "payload",
    "output": "output",
    "value": "step",
    "cursor": "cursor",
    "failure_detail": "traceback",
    "traceback": "traceback",
}
"""The attributes of records, events and rows that may be envelopes, and the field of their `Place`."""

T = TypeVar("T")

_last_erasure = object()
"""Replaced at each erasure in this process. That ends all of its caches, in any thread, without a lock."""


class DataKeyErased(Undecryptable):
    """The store has answered, and does not have the data key. No process can decrypt the value."""


class _CachedKey(NamedTuple):
    key: Key
    until: float
    erasure: object


def store_of(encryption: Encryption | None, projection: Callable[[], Awaitable[Projection]]) -> KeyStore:
    """The store that an application has chosen, or else the table in Postgres."""
    chosen = None if encryption is None else encryption.store
    return PostgresKeyStore(projection) if chosen is None else chosen


async def erase(store: KeyStore, name: str, timeout: float = STORE_SECONDS) -> bool:
    """Delete a data key. Returns whether there was one. Raises `KeyStoreUnavailable`."""
    global _last_erasure
    try:
        async with asking(store, timeout):
            return await store.delete(name)
    finally:
        _last_erasure = object()


async def find_erased(
    store: KeyStore, cipher: Cipher | None, values: Mapping[T, bytes], timeout: float = STORE_SECONDS
) -> dict[T, str]:
    """Those of the values whose data key is erased, with its name. Raises `KeyStoreUnavailable`.

    Without the application's keys, an erased key cannot be told from a later one with the same name.
    """
    envelopes = {owner: found for owner, value in values.items() if (found := Envelope.parse(value))}
    names = {owner: found.data_key for owner, found in envelopes.items() if found.data_key is not None}
    if not names:
        return {}
    async with asking(store, timeout):
        stored = await store.get(sorted(set(names.values())))

    def is_erased(name: str, key_id: str) -> bool:
        if name not in stored:
            return True
        with suppress(Undecryptable):
            return cipher is not None and cipher.data_key(name, stored[name]).id != key_id
        return False

    return {owner: name for owner, name in names.items() if is_erased(name, envelopes[owner].key)}


class Cipher:
    """The keys of an application on one event loop. Each method may raise `KeyStoreUnavailable`."""

    def __init__(self, encryption: Encryption, store: KeyStore) -> None:
        self.current = encryption.keys.current
        self._keys = encryption.keys
        self._cache_seconds = encryption.cache_seconds
        self._store = store
        self._cache: OrderedDict[tuple[str, str], _CachedKey] = OrderedDict()

    async def keys_to_write(
        self, names: Iterable[str | None], timeout: float = STORE_SECONDS
    ) -> dict[str | None, Key]:
        """The data keys with these names, which are created if necessary, and the current key for None.

        They never come from the cache: what is written with a key that another process has erased is lost.

        Raises:
            Undecryptable: this process lacks the key that a data key is wrapped with.
        """
        keys: dict[str | None, Key] = {None: self.current}
        wanted = sorted({name for name in names if name is not None})
        if not wanted:
            return keys
        async with asking(self._store, timeout):
            found = dict(await self._store.get(wanted))
            if missing := [name for name in wanted if name not in found]:
                await self._store.add(
                    {name: wrap(self._keys, name, os.urandom(KEY_BYTES)) for name in missing}
                )
                found |= await self._store.get(missing)  # another process may have been first
        for name in wanted:
            if name not in found:
                raise KeyStoreUnavailable(f"The store does not have the data key {name} that was just added.")
            keys[name] = self.data_key(name, found[name])
        return keys

    async def key_of(self, envelope: Envelope) -> Key:
        """The key that an envelope names. Raises `Undecryptable`, or its subclass `DataKeyErased`."""
        name = envelope.data_key
        if name is None:
            return key_named(self._keys, envelope, "it")
        now, erasure = time.monotonic(), _last_erasure  # before the store answers, which may take long
        while self._cache and (
            len(self._cache) > _MAX_CACHED or next(iter(self._cache.values())).until <= now
        ):
            self._cache.popitem(last=False)
        cached = self._cache.get((name, envelope.key))
        if cached is not None and cached.until > now and cached.erasure is erasure:
            return cached.key
        self._cache.pop((name, envelope.key), None)
        async with asking(self._store, STORE_SECONDS):
            wrapped = (await self._store.get([name])).get(name)
        key = None if wrapped is None else self.data_key(name, wrapped)
        if key is None or key.id != envelope.key:
            raise DataKeyErased(data_key_erased(name))
        self._cache[name, key.id] = _CachedKey(key, now + self._cache_seconds, erasure)
        return key

    async def readable(self, row: T, job: object = None) -> T:
        """A copy of a record, a schedule, an event or a row, with the values decrypted that can be.

        `job` has the queue and the wire name, if the row does not. None stays None.
        """
        queue, wire_name = (getattr(job or row, name, "") for name in ("queue", "wire_name"))
        changes: dict[str, Any] = {}
        for name, field in _FIELDS.items():
            value = getattr(row, name, None)
            if value is None or (envelope := Envelope.parse(value)) is None:
                continue
            place = _place_in(row, field, queue, wire_name)
            with suppress(Undecryptable):
                plain = (await self.key_of(envelope)).decrypt(envelope, place)
                changes[name] = plain.decode(errors="replace") if isinstance(value, str) else JsonBytes(plain)
        if isinstance(signal := getattr(row, "signal", None), JobSignal):
            changes["signal"] = await self.readable(signal, row)
        if is_dataclass(row) and not hasattr(row, "__struct_fields__"):
            return replace_fields(row, **changes)  # type: ignore[type-var]
        result = copy(row)
        for name, value in changes.items():
            setattr(result, name, value)
        return result

    def data_key(self, name: str, wrapped: bytes) -> Key:
        """A data key from its store. Raises `Undecryptable`."""
        return Key.for_data(name, unwrap(self._keys, name, wrapped)[1])


def place_of_step(step: StepValue | StepRecorded, queue: str, wire_name: str) -> Place:
    """Where a recorded value belongs. The sender of a signal does not know the wire name."""
    if step.kind is StepKind.SIGNAL:
        return Place(f"signal:{step.name}", queue)
    return Place(f"step:{step.name}", queue, wire_name)


def _place_in(row: object, field: str, queue: str, wire_name: str) -> Place:
    if isinstance(row, StepValue | StepRecorded):
        return place_of_step(row, queue, wire_name)
    return (
        Place("signal", queue) if isinstance(row, Signalled | JobSignal) else Place(field, queue, wire_name)
    )
