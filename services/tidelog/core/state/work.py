"""What tells the work of a job from that of another job with the same key."""

import struct
from functools import lru_cache
from hashlib import blake2b
from typing import Final, NamedTuple

from tidelog_events.identity import Sequence

_STORED: Final = struct.Struct(">II")
WORK_BYTES: Final = _STORED.size

NO_BATCH: Final = 0
MISSING_BATCH: Final = 1
"""Stands for a batch that was purged, or has never existed."""
_BATCH_NUMBERS: Final = range(2, 2**32)


class Work(NamedTuple):
    """The type and the batch of a job. They are numbers, since both are remembered with a purged id.

    These numbers are stored, so no release may change how they are derived.
    """

    job_type: int
    batch: int

    @classmethod
    def unpack(cls, stored: bytes) -> Work:
        """The inverse of `pack`."""
        return cls(*_STORED.unpack(stored))

    def pack(self) -> bytes:
        """The stored form, which has `WORK_BYTES`."""
        return _STORED.pack(*self)


@lru_cache(maxsize=4_096)
def type_number(wire_name: str) -> int:
    """The number that stands for a job type."""
    return int.from_bytes(blake2b(wire_name.encode(errors="surrogatepass"), digest_size=4).digest())


def batch_number(enqueue_sequence: Sequence) -> int:
    """The number that stands for a batch. A later batch with the same id has another one."""
    return _BATCH_NUMBERS[enqueue_sequence % len(_BATCH_NUMBERS)]
