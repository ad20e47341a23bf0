"""`Keys` and `Encryption`: how an application configures its encryption."""

from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, Final

from tidelog.values.batch_keys import BatchKeys
from tidelog.values.envelope import KEY_BYTES, KEY_ID, Envelope, Key, Place, Undecryptable
from tidelog.values.key_stores import KeyStore
from tidelog_events.spellings import in_seconds

_NEW_KEY: Final = "Create one with `openssl rand -base64 32`, and pass base64.b64decode(text)"


class Keys:
    """The keys of an application. `current` encrypts, and each of them decrypts what it has encrypted.

    Args:
        keys: 32 random bytes for each id. An id has 1 to 64 characters of `A-Z a-z 0-9 . _ : @ + = -`. It is
            not secret: each envelope has it.
        current: the id of the key that encrypts. It may be left out if there is only one.

    Raises:
        ValueError: an id or a key is malformed, or `current` is not among them.
    """

    def __init__(self, keys: Mapping[str, bytes], *, current: str | None = None) -> None:
        if not keys or not hasattr(keys, "items"):
            raise ValueError('keys must have at least one id and its key: Keys({"2026-12": key})')
        for key_id, secret in keys.items():
            if type(key_id) is not str or KEY_ID.fullmatch(key_id) is None:
                # Not quoted: if id and key were swapped, this is the key.
                raise ValueError("the id of a key must be 1 to 64 characters of A-Z a-z 0-9 . _ : @ + = -")
            if not isinstance(secret, bytes | bytearray):
                raise ValueError(f"the key {key_id!r} is a {type(secret).__name__}, not bytes. {_NEW_KEY}")  # noqa: TRY004
            if len(secret) != KEY_BYTES:
                raise ValueError(f"the key {key_id!r} has {len(secret)} bytes, not {KEY_BYTES}. {_NEW_KEY}")
        if current is None and len(keys) == 1:
            [current] = keys
        if current is None or current not in keys:
            raise ValueError(f"current must be the id of one of the keys: {', '.join(keys)}")
        self.by_id = {key_id: Key(key_id, bytes(secret)) for key_id, secret in keys.items()}
        self.current = self.by_id[current]

    def rewrap(self, name: str, wrapped: bytes) -> bytes:
        """Wrap a data key from a `KeyStore` with the current key. Returns `wrapped` if it already is.

        `tidelog rewrap` does this for the default store. In your own store, replace the key only if it still
        has the old value, or an erased key could come back. Check first that the current key is the right
        one: this method cannot.

        Raises:
            TidelogError: the key that it is wrapped with is not among these, or it is damaged.
        """
        key, secret = unwrap(self, name, wrapped)
        return wrapped if key is self.current else wrap(self, name, secret)

    def __repr__(self) -> str:
        return f"Keys({list(self.by_id)}, current={self.current.id!r})"


def key_named(keys: Keys, envelope: Envelope, what: str) -> Key:
    """The application's key that an envelope names. Raises `Undecryptable`."""
    key = keys.by_id.get(envelope.key)
    if key is None:
        raise Undecryptable(f"{what} is encrypted with {envelope.key_name}, which this process lacks")
    return key


def place_of_data_key(name: str) -> Place:
    """Where a wrapped data key belongs."""
    return Place(f"data_key:{name}")


def wrap(keys: Keys, name: str, secret: bytes) -> bytes:
    """A data key as its store gets it."""
    return keys.current.encrypt(secret, place_of_data_key(name))


def unwrap(keys: Keys, name: str, wrapped: bytes) -> tuple[Key, bytes]:
    """The key that a data key is wrapped with, and the data key. Raises `Undecryptable`."""
    envelope = Envelope.parse(wrapped)
    if envelope is None:
        raise Undecryptable(f"the data key {name!r} is damaged in its store")
    key = key_named(keys, envelope, f"the data key {name!r}")
    return key, key.decrypt(envelope, place_of_data_key(name))


class Encryption:
    """Encrypts payloads, outputs, steps, cursors, signals and tracebacks. Pass it to `App`.

    Args:
        keys: the application's keys.
        store: where data keys are kept. By default in the table `tidelog.data_keys`.
        cache: for how many seconds a process reads with a data key before it asks the store again. For that
            long after an `erase`, other processes may still use the key. 0 turns the cache off.

    Raises:
        TypeError: `keys` are not `Keys`, or `store` lacks a method.
        ValueError: `cache` is negative.
    """

    def __init__(self, keys: Keys, *, store: KeyStore | None = None, cache: float | timedelta = 10.0) -> None:
        if not isinstance(keys, Keys):
            raise TypeError(f'keys is a {type(keys).__name__}; pass Keys({{"2026-12": key}})')
        if store is not None and not isinstance(store, KeyStore):
            raise TypeError(f"store is a {type(store).__name__}; a KeyStore has get, add and delete")
        self.keys = keys
        self.store = store
        self.cache_seconds = in_seconds(cache)
        if not self.cache_seconds >= 0:
            raise ValueError(f"cache is {cache}; it must be 0 seconds or more")
        self.batch_keys = BatchKeys()
        self.client: Callable[[float], Any] | None = None
        """Set by `App`: returns, within a timeout, the client through which the outbox gets data keys."""

    def __deepcopy__(self, _: object) -> Encryption:
        return self  # for `dataclasses.asdict` of a `JobRequest`: keys cannot be copied
