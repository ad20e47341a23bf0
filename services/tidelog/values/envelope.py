"""The envelope: an encrypted value as JSON (docs/how-to/encryption.md).

Each value is encrypted with a key of its own, derived from a salt of 24 bytes. So the nonce can be constant.
AES-GCM with one key and random nonces is safe for 2**32 values, which a busy installation writes in days.
"""

import os
import re
from functools import lru_cache
from typing import Final, Literal, NamedTuple

import msgspec

from tidelog.values.errors import ValueUnreadable
from tidelog.values.reference import Reference
from tidelog_events.bounds import MAX_DATA_KEY_CHARS
from tidelog_events.jsontext import JsonBytes

KEY_BYTES: Final = 32
KEY_ID: Final = re.compile(r"[A-Za-z0-9._:@+=-]{1,64}")
_SALT_BYTES: Final = 24
_TAG_BYTES: Final = 16
_NONCE: Final = bytes(12)
# The first byte of each HMAC's message says what it derives, so that no result has two uses.
_VALUE_KEY, _FIXED_SALT, _DATA_KEY_ID = b"\x01", b"\x02", b"\x03"


class Undecryptable(ValueUnreadable):
    """This process lacks the key of an envelope, or the envelope was changed or belongs elsewhere."""


class DataKeyErased(Undecryptable):
    """The data key of a value was erased. No process can decrypt the value any more."""


class DataKeyMissing(Undecryptable):
    """The store does not have the data key of a value, although nobody erased it. Restore a backup."""


class Place(NamedTuple):
    """Where a value belongs. Its envelope cannot be decrypted anywhere else."""

    field: str
    queue: str = ""
    wire_name: str = ""


def is_data_key(name: object) -> bool:
    """Whether this may be the name of a data key."""
    return isinstance(name, str) and 0 < len(name) <= MAX_DATA_KEY_CHARS and name.isprintable()


def _are_names(key: str, data_key: str | None) -> bool:
    """Anybody who may enqueue can write these names, and they reach logs and the key store."""
    return KEY_ID.fullmatch(key) is not None and (data_key is None or is_data_key(data_key))


class Envelope(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """An encrypted value. `key` is the id of its key, and `data_key` the name if that is a data key."""

    version: Literal[1] = msgspec.field(name="$encrypted")
    key: str
    data_key: str | None = None
    data: bytes

    @staticmethod
    def parse(text: bytes | str) -> Envelope | None:
        """The envelope in a JSON value or a traceback. None if it is a plain one."""
        # For bytes, `in` first tries its operand as a number, which takes longer than the search.
        if (text.find('"$encrypted"') if isinstance(text, str) else text.find(b'"$encrypted"')) < 0:
            return None
        try:
            found = _DECODER.decode(text)
        except msgspec.DecodeError, UnicodeError, RecursionError:
            return None
        return found if _are_names(found.key, found.data_key) else None

    @staticmethod
    def of_payload(text: bytes) -> Envelope | None:
        """Parse the envelope of a payload, to find the key of its job.

        For the reference of a large payload, the result names the key but contains no data.
        """
        if (found := Reference.parse(text)) is None:
            return Envelope.parse(text)
        if found.key is None or not _are_names(found.key, found.data_key):
            return None
        return Envelope.naming(found.key, found.data_key)

    @staticmethod
    def naming(key: str, data_key: str | None) -> Envelope:
        """An envelope without data, with which to look up a key."""
        return Envelope(version=1, key=key, data_key=data_key, data=b"")

    @property
    def key_name(self) -> str:
        """Its key, for messages."""
        return f"key {self.key}" if self.data_key is None else f"data key {self.data_key}"


def without_encryption(envelope: Envelope) -> str:
    """Why an application that has no keys at all cannot read an envelope."""
    return f"it is encrypted with {envelope.key_name}, and this application has no encryption"


_DECODER: Final = msgspec.json.Decoder(Envelope)
_ENCODER: Final = msgspec.json.Encoder()


class Key:
    """A key of the application, or a data key. The first one imports `cryptography`."""

    __slots__ = ("_aes", "_hmac", "_invalid_tag", "data_key", "id")

    def __init__(self, key_id: str, secret: bytes, data_key: str | None = None) -> None:
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.hmac import HMAC

        self.id = key_id
        self.data_key = data_key
        self._hmac = HMAC(secret, SHA256())
        self._aes, self._invalid_tag = AESGCM, InvalidTag

    @classmethod
    def for_data(cls, name: str, secret: bytes) -> Key:
        """A data key. Its id distinguishes it from erased keys with the same name."""
        key = cls("", secret, name)
        key.id = key._derive(_DATA_KEY_ID)[:8].hex()
        return key

    def encrypt(self, plain: bytes, place: Place, *, repeatable: bool = False) -> JsonBytes:
        """The envelope of a value. With `repeatable`, the same value and place give the same envelope."""
        bound = _associated_data(place, self.id, self.data_key)
        salt = (
            self._derive(_FIXED_SALT + bound + plain)[:_SALT_BYTES] if repeatable else os.urandom(_SALT_BYTES)
        )
        return self._envelope(salt + self._aes(self._derive(_VALUE_KEY + salt)).encrypt(_NONCE, plain, bound))

    def decrypt(self, envelope: Envelope, place: Place) -> bytes:
        """The value in an envelope that names this key. Raises `Undecryptable`."""
        bound = _associated_data(place, self.id, self.data_key)
        salt, sealed = envelope.data[:_SALT_BYTES], envelope.data[_SALT_BYTES:]
        aes = self._aes(self._derive(_VALUE_KEY + salt))
        try:
            return aes.decrypt(_NONCE, sealed, bound)
        except self._invalid_tag:
            raise Undecryptable(
                f"its {place.field} does not match {envelope.key_name}: it was encrypted with another key "
                "of that name, it was changed, or it was copied from elsewhere"
            ) from None

    def capacity(self, envelope_bytes: int) -> int:
        """The size of the largest value whose envelope has at most this many bytes."""
        return (envelope_bytes - len(self._envelope(b""))) // 4 * 3 - _SALT_BYTES - _TAG_BYTES

    def _envelope(self, data: bytes) -> JsonBytes:
        return JsonBytes(_ENCODER.encode(Envelope(version=1, key=self.id, data_key=self.data_key, data=data)))

    def _derive(self, message: bytes) -> bytes:
        state = self._hmac.copy()
        state.update(message)
        return state.finalize()


@lru_cache(maxsize=1_024)
def _associated_data(place: Place, key_id: str, data_key: str | None) -> bytes:
    """Each part has its length before it, so that no two places have the same bytes."""
    parts = map(str.encode, (*place, key_id, data_key or ""))
    return b"".join(len(part).to_bytes(4, "big") + part for part in parts)
