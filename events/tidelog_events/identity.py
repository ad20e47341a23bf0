"""Names, ids, and the partitions of queues (docs/protocol/commands.md).

A job id starts with the name of its queue, and a queue belongs to one partition. So the id is enough to find
the partition of a job.
"""

import re
from functools import lru_cache
from hashlib import blake2b
from itertools import count
from typing import Final, NewType

from tidelog_events.bounds import MAX_KEY_CHARS, MAX_QUEUE_CHARS, MAX_SCHEDULED_KEY_CHARS
from tidelog_events.instants import Instant

QueueName = NewType("QueueName", str)
JobId = NewType("JobId", str)
ScheduleId = NewType("ScheduleId", str)
WorkerId = NewType("WorkerId", str)
ClientId = NewType("ClientId", str)
CommandId = NewType("CommandId", str)
Partition = NewType("Partition", int)
Sequence = NewType("Sequence", int)
"""The position of an event in its partition: 0, 1, 2 … without gaps."""

DEFAULT_QUEUE = QueueName("default")
ALL_QUEUES = QueueName("*")
"""In the pause of a concurrency key, it stands for all queues. No queue can have this name."""
CLIENT_PREFIX: Final = "client-"
"""The id of a Python client has this start, and then a generated key."""
NO_SEQUENCE = Sequence(-1)
"""There is no such event, or its sequence is not known."""

QUEUE_PATTERN = rf"[A-Za-z0-9._-]{{1,{MAX_QUEUE_CHARS}}}"
_KEY_CHARS = r"[A-Za-z0-9._:@+=-]"
NOT_IN_KEY: Final = re.compile(_KEY_CHARS.replace("[", "[^"))
JOB_ID_PATTERN = rf"{QUEUE_PATTERN}/{_KEY_CHARS}{{1,{MAX_KEY_CHARS}}}"
"""Ids that a client may choose."""
KNOWN_JOB_ID_PATTERN = rf"{QUEUE_PATTERN}/{_KEY_CHARS}{{1,{MAX_SCHEDULED_KEY_CHARS}}}"
"""All job ids, including those that schedules create, which are longer."""
_QUEUE = re.compile(QUEUE_PATTERN, re.ASCII)
_JOB_ID = re.compile(JOB_ID_PATTERN, re.ASCII)
_KEY = re.compile(rf"{_KEY_CHARS}{{1,{MAX_KEY_CHARS}}}", re.ASCII)

# A UUIDv7 has 48 bits of time, version 7, 12 bits, variant 10 and 62 bits (RFC 9562, section 5.7).
_TIME_MASK = (1 << 48) - 1
_UUID_DIGITS = 32
_TIMELESS = "00"
"""No time after 2004 begins with these digits."""
_VARIANT_10 = {digit: "89ab"[int(digit, 16) & 3] for digit in "0123456789abcdef"}
"""Each hex digit with its upper two bits replaced by the variant."""


class InvalidName(ValueError):
    """A name or an id has an invalid form."""


def queue_name(text: object) -> QueueName:
    """Check a queue name. Raises `InvalidName`."""
    if not isinstance(text, str) or _QUEUE.fullmatch(text) is None:
        raise InvalidName(
            f"{text!r:.300} is not a queue name. Use 1 to {MAX_QUEUE_CHARS} characters of A-Z a-z 0-9 . _ -"
        )
    return QueueName(text)


def job_id(queue: QueueName, key: str) -> JobId:
    """Build the id of a job. Raises `InvalidName`."""
    text = f"{queue}/{key}"
    if _JOB_ID.fullmatch(text) is None:
        raise InvalidName(
            f"{text!r:.300} is not a job id. Use the queue, a slash and 1 to {MAX_KEY_CHARS} characters of "
            "A-Z a-z 0-9 . _ : @ + = -"
        )
    return JobId(text)


def is_key(text: str) -> bool:
    """Whether a client may choose the text as the key of a job."""
    return _KEY.fullmatch(text) is not None


def queue_of(entity: JobId | ScheduleId) -> QueueName:
    """The queue that an id starts with."""
    return QueueName(entity[: entity.index("/")])


def derived_key(now: Instant, *position: int) -> str:
    """Derive a key from the time and position of a command.

    Engines use it if a producer sends no job id. Decisions must not be random, so that they can be replayed.
    """
    return _generated_key(now, blake2b(":".join(map(str, position)).encode(), digest_size=7).hexdigest())


def random_key(now: Instant, entropy: bytes) -> str:
    """Build a key from the time and 7 random bytes, for clients."""
    return _generated_key(now, entropy.hex())


def follow_up_key(*origin: object) -> str:
    """Derive the key of a follow-up from what tells it from all others.

    It has the form of a generated key, so that engines do not remember it after its purge. It has no time,
    which would differ after a restore. Those digits extend the hash instead.
    """
    digest = blake2b(":".join(map(str, origin)).encode(), digest_size=12).hexdigest()
    return _with_check(_TIMELESS + digest[14:], _VARIANT_10[digest[0]] + digest[1:14])


def has_time(key: str) -> bool:
    """Whether a key begins with the time of its generation."""
    return is_generated(key) and not key.startswith(_TIMELESS)


_UUID7: Final = re.compile(r"[0-9a-f]{12}7[0-9a-f]{3}[89ab][0-9a-f]{15}")
OF_SOURCE: Final = re.compile(r":\d+:\d+:[0-9a-f]{16}$")
"""Finds the partition, the offset and the digest with which the id of a source's job ends."""


def is_generated(key: str) -> bool:
    """Whether a key comes from `derived_key`, `random_key` or `follow_up_key`.

    About one in a million other UUIDs is a false positive.
    """
    return len(key) == _UUID_DIGITS and key == _with_check(key[:12], key[16:30])


def is_uuid7(key: str) -> bool:
    """Whether a key is a UUIDv7 in hexadecimal digits, whoever has made it."""
    return _UUID7.fullmatch(key) is not None


def _generated_key(now: Instant, digits: str) -> str:
    milliseconds = (now // 1_000) & _TIME_MASK
    return _with_check(milliseconds.to_bytes(6).hex(), _VARIANT_10[digits[0]] + digits[1:14])


def _with_check(time: str, digits: str) -> str:
    """A UUIDv7 in hex. Five digits are a checksum of the others."""
    check = blake2b(f"{time}{digits}".encode(), digest_size=3).hexdigest()
    return f"{time}7{check[:3]}{digits}{check[3:5]}"


def murmur2(data: bytes) -> int:
    """Kafka's 32-bit murmur2 hash (org.apache.kafka.common.utils.Utils), as an unsigned integer."""
    length = len(data)
    mask = 0xFFFFFFFF
    m = 0x5BD1E995
    h = (0x9747B28C ^ length) & mask
    end = length & ~3
    for i in range(0, end, 4):
        k = int.from_bytes(data[i : i + 4], "little") * m & mask
        k ^= k >> 24
        h = (h * m & mask) ^ (k * m & mask)
    tail = length & 3
    if tail:
        h = (h ^ int.from_bytes(data[end:], "little")) * m & mask
    h = (h ^ h >> 13) * m & mask
    return h ^ h >> 15


@lru_cache(maxsize=10_000)
def partition_of(name: str, partitions: int) -> Partition:
    """The partition of a queue, or of a client id on `replies`, as Kafka's default partitioner chooses it."""
    return Partition(partition_of_key(name.encode(), partitions))


def actor_of(name: str | None) -> str:
    """The `actor` with which the workers of an application declare its limits and schedules."""
    return "app" if name is None else f"app {name}"


def application_in(actor: str | None) -> str | None:
    """The inverse of `actor_of`. Any other actor, such as a host, is an application without a name."""
    if actor is None or not actor.startswith("app "):
        return None
    return actor.removeprefix("app ")


def queue_in(partition: int, partitions: int) -> QueueName:
    """A name with which a command reaches a partition. It need not be that of an existing queue."""
    names = (QueueName(f"schedules-{number}") for number in count())
    return next(name for name in names if partition_of(name, partitions) == partition)


def partition_of_key(key: bytes, partitions: int) -> int:
    """The partition that Kafka's default partitioner chooses for a key."""
    return (murmur2(key) & 0x7FFFFFFF) % partitions
