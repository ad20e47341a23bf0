"""Changes record batches as bytes. Brokers accept header names that are not UTF-8, which stop aiokafka."""

import gzip
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from struct import pack_into, unpack_from
from typing import Final

from aiokafka import codec
from aiokafka.protocol.api import Response
from aiokafka.record.util import calc_crc32c, decode_varint

_LENGTH_AT, _MAGIC_AT, _CRC_AT, ATTRIBUTES_AT, RECORDS_AT = 8, 16, 17, 21, 61
"""Where the fields of a record batch begin, in Kafka's format 2."""
_FORMAT: Final = 2
_COMPRESS: Final[Mapping[str, tuple[int, Callable[[bytes], bytes]]]] = {
    "gzip": (1, partial(gzip.compress, compresslevel=1, mtime=0)),
    "lz4": (3, partial(codec.lz4_encode, level=1)),
    "zstd": (4, partial(codec.zstd_encode, level=1)),
}
"""For each codec that has levels: its number in a batch's attributes, and its fast level."""
_CODEC_BITS: Final = 0b111
_MENDED_BYTES: Final = 4 * 1024 * 1024
"""Mending decompresses. So a partition's batches beyond this size are dropped, and fetched again."""
_DECOMPRESS: Final = (bytes, codec.gzip_decode, codec.snappy_decode, codec.lz4_decode, codec.zstd_decode)


def mend_header_names(fetched: Response) -> None:
    """Replace each byte of a header name that is not UTF-8 with a question mark."""
    for _, partitions in fetched.topics:
        partitions[:] = [(*fields, b"".join(_batches(data or b""))) for *fields, data in partitions]


def compress_batch(plain: bytearray, name: str) -> bytearray:
    """Compress a batch at level 1, unless that makes it no smaller."""
    number, compress = _COMPRESS[name]
    batch = bytearray(plain[:RECORDS_AT]) + compress(bytes(plain[RECORDS_AT:]))
    batch[ATTRIBUTES_AT + 1] |= number
    _seal_batch(batch)
    return batch if len(batch) < len(plain) else plain


def _seal_batch(batch: bytearray) -> None:
    """Set the length and the checksum of a batch that was changed."""
    pack_into(">i", batch, _LENGTH_AT, len(batch) - _LENGTH_AT - 4)
    pack_into(">I", batch, _CRC_AT, calc_crc32c(batch[ATTRIBUTES_AT:]))


def _batches(data: bytes) -> Iterator[bytes | bytearray]:
    at = size = 0
    while at + RECORDS_AT <= len(data):
        batch = data[at : at + _LENGTH_AT + 4 + unpack_from(">I", data, at + _LENGTH_AT)[0]]
        is_whole = unpack_from(">I", data, at + _CRC_AT)[0] == calc_crc32c(batch[ATTRIBUTES_AT:])
        yield (mended := _mended(batch) if is_whole and data[at + _MAGIC_AT] == _FORMAT else batch)
        if (size := size + len(mended)) >= _MENDED_BYTES:
            return
        at += len(batch)
    yield data[at:]


def _mended(original: bytes) -> bytearray:
    batch, at = bytearray(original[:RECORDS_AT]), RECORDS_AT
    batch += _DECOMPRESS[batch[ATTRIBUTES_AT + 1] & _CODEC_BITS](original[RECORDS_AT:])
    batch[ATTRIBUTES_AT + 1] &= ~_CODEC_BITS
    while at < len(batch):
        for _ in ("length", "attributes", "timestamp", "offset"):
            at = decode_varint(batch, at)[1]
        for _ in ("key", "value"):
            at = _field(batch, at).stop
        headers, at = decode_varint(batch, at)
        for _ in range(headers):
            name = _field(batch, at)
            batch[name] = batch[name].decode(errors="surrogateescape").encode(errors="replace")
            at = _field(batch, name.stop).stop
    _seal_batch(batch)
    return batch


def _field(batch: bytearray, at: int) -> slice:
    length, at = decode_varint(batch, at)
    return slice(at, at + max(0, length))
