"""`Cipher`: finds the keys of an application, and creates and erases its data keys."""

import os
import time
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple, TypeVar

from tidelog.values.data_keys import DataKeys, Mark, asking
from tidelog.values.envelope import (
    KEY_BYTES,
    DataKeyErased,
    DataKeyMissing,
    Envelope,
    Key,
    Place,
    Undecryptable,
)
from tidelog.values.key_stores import KeyStoreUnavailable
from tidelog.values.keys import Encryption, key_named, unwrap, wrap
from tidelog_events.causes import data_key_erased
from tidelog_events.identity import queue_of
from tidelog_events.steps import StepKind, StepValue
from tidelog_events.transitions import StepRecorded
from tidelog_projections.tables.data_keys import StoredKey

STORE_SECONDS: Final = 10.0
_MAX_CACHED: Final = 10_000

T = TypeVar("T")

_last_erasure = object()
"""Replaced at each erasure in this process. That invalidates the caches of all threads without a lock."""


class _CachedKey(NamedTuple):
    key: Key
    until: float
    erasure: object


async def erase(
    store: DataKeys, cipher: Cipher | None, name: str, actor: str | None, timeout: float = STORE_SECONDS
) -> bool:
    """Delete a data key and leave a mark. Returns whether there was a key. Raises `KeyStoreUnavailable`."""
    global _last_erasure

    def ids_of(deleted: list[StoredKey]) -> list[str] | None:
        known = [key_id for key in deleted if (key_id := _id_of(cipher, name, key)) is not None]
        return known if deleted and len(known) == len(deleted) else None

    try:
        async with asking(store, timeout):
            return await store.erase(name, actor, ids_of)
    finally:
        _last_erasure = object()


async def find_erased(
    store: DataKeys, cipher: Cipher | None, values: Mapping[T, bytes], timeout: float = STORE_SECONDS
) -> dict[T, str]:
    """Map each value whose data key is erased to the name of that key. Raises `KeyStoreUnavailable`."""
    keys = {
        owner: (found.data_key, found.key)
        for owner, value in values.items()
        if (found := Envelope.of_payload(value)) and found.data_key is not None
    }
    if not keys:
        return {}
    async with asking(store, timeout):
        stored = await store.find(sorted({name for name, _ in keys.values()}))
        ids = {name: {_id_of(cipher, name, key) for key in found} for name, found in stored.items()}
        # A key is not absent if a stored key with its name has an unknown id, since the two may be the same.
        absent = {key for key in keys.values() if ids.get(key[0], set()).isdisjoint({key[1], None})}
        marks = list(await store.marks(sorted({name for name, _ in absent}))) if absent else []
    return {owner: key[0] for owner, key in keys.items() if key in absent and _is_marked(marks, *key)}


def _id_of(cipher: Cipher | None, name: str, key: StoredKey) -> str | None:
    if key.key_id is None and cipher is not None:
        with suppress(Undecryptable):
            return cipher.data_key(name, key.wrapped).id
    return key.key_id


def _is_marked(marks: Iterable[Mark], name: str, key_id: str) -> bool:
    """Whether a key that is absent was erased. A mark without ids covers every such key of its name."""
    return any(marked == name and (ids is None or key_id in ids) for marked, ids in marks)


class Cipher:
    """The keys of an application on one event loop. Each method may raise `KeyStoreUnavailable`."""

    def __init__(self, encryption: Encryption, store: DataKeys) -> None:
        self.current = encryption.keys.current
        self.encryption = encryption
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
                await self._store.add({name: self._new_key(name) for name in missing})
                found |= await self._store.get(missing)  # another process may have been first
        for name in wanted:
            if name not in found:
                raise KeyStoreUnavailable(f"The store does not have the data key {name} that was just added.")
            keys[name] = self.data_key(name, found[name])
        return keys

    async def key_of(self, envelope: Envelope) -> Key:
        """The key that an envelope names. Raises `Undecryptable` or one of its subclasses."""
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
        key = await self._fetch(name, envelope.key)
        self._cache[name, key.id] = _CachedKey(key, now + self._cache_seconds, erasure)
        return key

    async def _fetch(self, name: str, key_id: str) -> Key:
        async with asking(self._store, STORE_SECONDS):
            stored = (await self._store.find([name])).get(name, [])
        lacking: Undecryptable | None = None
        for candidate in stored:
            if candidate.key_id in {key_id, None}:
                try:
                    if (key := self.data_key(name, candidate.wrapped)).id == key_id:
                        return key
                except Undecryptable as error:
                    lacking = error
        if lacking is not None:
            raise lacking
        async with asking(self._store, STORE_SECONDS):
            is_marked = _is_marked(await self._store.marks([name]), name, key_id)
            # A backup may have brought the key back since `find`, and the marks only cover absent keys.
            has_changed = is_marked and (await self._store.find([name])).get(name, []) != stored
        if has_changed:
            return await self._fetch(name, key_id)
        if is_marked:
            raise DataKeyErased(data_key_erased(name))
        raise DataKeyMissing(f"its data key {name!r} is not in the store, and no erasure is recorded")

    def _new_key(self, name: str) -> StoredKey:
        secret = os.urandom(KEY_BYTES)
        return StoredKey(Key.for_data(name, secret).id, wrap(self._keys, name, secret))

    def data_key(self, name: str, wrapped: bytes) -> Key:
        """A data key from its store. Raises `Undecryptable`."""
        return Key.for_data(name, unwrap(self._keys, name, wrapped)[1])


def place_of_step(step: StepValue | StepRecorded, queue: str, wire_name: str) -> Place:
    """Where a recorded value belongs. The sender of a signal does not know the wire name."""
    if step.kind is StepKind.SIGNAL:
        return Place(f"signal:{step.name}", queue)
    if step.child:
        return Place("output", queue_of(step.child.job_id), step.child.wire_name)
    return Place(f"step:{step.name}", queue, wire_name)
