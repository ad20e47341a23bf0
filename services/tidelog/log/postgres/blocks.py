"""How the log in Postgres stores records: as single rows, or as compressed blocks.

A block is one Zstandard frame of MessagePack: `[steps, pauses, contents]`. Each content is
`[key, value, headers]`. `steps` has the distance from each offset to the next; it is empty if they are
consecutive. `pauses` has the same for the times, and begins with the distance from the time of the block's
row; it is empty if all records have that time. So a block can be encoded before it has ids or offsets.

A skippable frame comes first, with the size of the MessagePack and a CRC-32. The blocks of release 0.3.0
have none.

Every later release must read this format.
"""

import json
import struct
import zlib
from collections.abc import Sequence
from compression import zstd
from io import BytesIO
from itertools import accumulate, pairwise
from typing import Final, NamedTuple, TypeAlias

import msgspec

from tidelog.log.port import LogError

BLOCK_BYTES: Final = 256 * 1024
BLOCK_RECORDS: Final = 1_000
"""A block takes no more records once it has reached one of these limits. A reader decodes it whole."""
_LEVEL: Final = 1
"""Higher levels take longer, and do not make events smaller."""
_SKIPPABLE: Final = struct.pack("<II", 0x184D2A50, 8)
"""The magic number of a skippable frame, and the length of its content: the checksum, then the size."""
_NUMBER: Final = struct.Struct("<I")
_UNCHECKED_BYTES: Final = 64 * 1024 * 1024
"""The limit for a block without that frame. It has room for the large commands that 0.2.0 let through."""

Headers: TypeAlias = tuple[tuple[str, bytes], ...]
Content: TypeAlias = tuple[bytes | None, bytes | None, Headers]
"""Key, value and headers of a record."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[list[int], list[int], list[Content]]).decode


class DamagedBlock(LogError):
    """A block cannot be decoded."""


class Packed(NamedTuple):
    """The columns of a block that follow from its records. `size` is in bytes, before compression."""

    length: int
    size: int
    block: bytes
    outline: bytes | None


class Unpacked(NamedTuple):
    """Records, as lists of the same length. Times are in milliseconds since 1970."""

    offsets: Sequence[int]
    times: Sequence[int]
    contents: Sequence[Content]


def encode_headers(headers: Headers) -> bytes | None:
    """Encode headers for a single row, as readable JSON. Latin-1 has a character for each byte."""
    if not headers:
        return None
    return json.dumps([[name, value.decode("latin-1")] for name, value in headers]).encode("ascii")


def decode_headers(stored: bytes | None) -> Headers:
    """Decode what `encode_headers` returned."""
    if stored is None:
        return ()
    return tuple((name, value.encode("latin-1")) for name, value in json.loads(stored))


def pack(
    contents: Sequence[Content], *, is_compacted: bool, offsets: Sequence[int] = (), times: Sequence[int] = ()
) -> Packed:
    """Encode a block. New records have no offsets and times yet. Its row must get the highest time."""
    is_sparse = bool(offsets) and offsets[-1] - offsets[0] >= len(offsets)
    steps = [after - before for before, after in pairwise(offsets)] if is_sparse else []
    pauses = [after - before for before, after in pairwise([max(times), *times])] if times else []
    encoded = _encode((steps, pauses, contents))
    outline = None
    if is_compacted:
        keys = [(key, None if value is None else b"", ()) for key, value, _ in contents]
        outline = _compress(_encode((steps, (), keys)))
    return Packed(len(contents), len(encoded), _compress(encoded), outline)


def unpack(block: bytes, last_offset: int, appended_at: int = 0) -> Unpacked:
    """Decode a block or an outline, with the offset and the time of its row. Raises `DamagedBlock`."""
    try:
        steps, pauses, contents = _decode(_decompress(block))
    except (zstd.ZstdError, EOFError, ValueError, msgspec.DecodeError) as error:
        raise DamagedBlock(
            f"The block of the log that ends at offset {last_offset} is damaged ({error}). Restore the"
            " database from a backup."
        ) from error
    return Unpacked(
        [*accumulate(steps, initial=last_offset - sum(steps))]
        if steps
        else range(last_offset - len(contents) + 1, last_offset + 1),
        [*accumulate(pauses, initial=appended_at)][1:] if pauses else [appended_at] * len(contents),
        contents,
    )


def _compress(data: bytes) -> bytes:
    checked = _NUMBER.pack(len(data)) + zstd.compress(data, _LEVEL)
    return _SKIPPABLE + _NUMBER.pack(zlib.crc32(checked)) + checked


def _decompress(block: bytes) -> bytes:
    if not block.startswith(_SKIPPABLE):
        with zstd.ZstdFile(BytesIO(block)) as measured:
            if measured.seek(_UNCHECKED_BYTES + 1) > _UNCHECKED_BYTES:
                raise ValueError("too large")
        return zstd.decompress(block)
    checksum, checked = block[8:12], memoryview(block)[12:]
    if checksum != _NUMBER.pack(zlib.crc32(checked)):
        raise ValueError("wrong checksum")
    return zstd.decompress(checked[_NUMBER.size :])
