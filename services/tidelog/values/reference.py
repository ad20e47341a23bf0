"""The reference: what the log has in place of a large value."""

import os
import re
from hashlib import sha256
from typing import Annotated, Final

import msgspec

from tidelog_events.jsontext import JsonBytes

VALUE_ID: Final = re.compile(r"\A[0-9a-f]{32}\Z")
"""An id is all that a reference says about a place, so it can name nothing outside of the store."""
REFERENCE_START: Final = b'{"$large":"'
MAX_REFERENCE_BYTES: Final = 1_100
MAX_SHARED_BYTES: Final = 512
"""A larger signal or output of a call goes to the store. Its writer cannot see how much room is left among
the steps of the job that gets it."""


class Reference(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Names a stored value. For an encrypted payload, `key` and `data_key` are those of its envelope.

    The id is random. With a hash as its id, a value could be deleted just as another job stores it again, and
    anybody who may enqueue could find out whether a value exists.
    """

    id: Annotated[str, msgspec.Meta(pattern=VALUE_ID.pattern)] = msgspec.field(name="$large")
    size: Annotated[int, msgspec.Meta(gt=0, lt=2**31)]
    sha256: bytes
    key: str | None = None
    data_key: str | None = None

    @staticmethod
    def new(text: bytes) -> Reference:
        """The reference for a value that is about to be stored."""
        return Reference(id=os.urandom(16).hex(), size=len(text), sha256=sha256(text).digest())

    @staticmethod
    def parse(text: bytes) -> Reference | None:
        """The reference in a compact JSON value. None if it is any other value."""
        if not text.startswith(REFERENCE_START) or len(text) > MAX_REFERENCE_BYTES:
            return None
        try:
            return _DECODER.decode(text)
        except msgspec.DecodeError, UnicodeError:
            return None

    def matches(self, text: bytes) -> bool:
        """Whether this is the value that was stored."""
        return len(text) == self.size and sha256(text).digest() == self.sha256

    def text(self) -> JsonBytes:
        """Its JSON."""
        return JsonBytes(msgspec.json.encode(self))


_DECODER: Final = msgspec.json.Decoder(Reference)


def needs_store(text: bytes, max_bytes: int) -> bool:
    """Whether a value must go to the store.

    A small value is stored too if it looks like a reference, so that no reader mistakes it for one.
    """
    return len(text) > max_bytes or text.startswith(REFERENCE_START)
