"""Reads one entry of a partition's changelog, and names it if it cannot be read.

The key of an entry is the key of the entity, after the prefix of its table. Jobs and queue settings have no
prefix: only job ids contain a slash, and no queue name begins with one of the prefixes.
"""

from contextlib import suppress
from typing import Final

import msgspec

from tidelog.core.entry_versions import NewerEntry, understood
from tidelog.core.state.entities import REMOTE_DEPENDENTS
from tidelog_events.errors import TidelogError
from tidelog_events.instants import Instant
from tidelog_events.wire import Message, MessageT, Unreadable, decode, encode

POSITION_KEY: Final = "@position"
ANY_JOB: Final = "queue/job"
"""A placeholder key for the entry of a job. `restore` takes the id from the entry."""
_SUBJECTS: Final = {
    "%": "the schedule",
    "=": "the concurrency key",
    "~": "the rate of the concurrency key",
    "?": "the pending enqueue of",
    REMOTE_DEPENDENTS: "the dependency",
}
"""What users know an entry as, by the prefix of its key."""
AS_BUCKETS: Final = {"~@": "the worker", "~&": "the declaration", "~$": "the job type"}
"""The same for the entries that are stored as a `_Bucket`."""


class UnreadableState(TidelogError):
    """This release cannot read an entry of the changelog."""


def is_job_key(key: str) -> bool:
    """Whether the entry with this key is a job."""
    return "/" in key and (key[0].isalnum() or key[0] in "._-")


def queue_of_entry(key: str) -> str | None:
    """The queue that the key of a job, a schedule or a queue's settings names. None for other entries."""
    key = key.removeprefix("%")
    return key.partition("/")[0] if key and (key[0].isalnum() or key[0] in "._-") else None


def decode_entry(cls: type[MessageT], key: str, raw: bytes) -> MessageT:
    """An entry as its class. Raises `UnreadableState`."""
    return decode_unchecked(cls, key, checked_entry(cls, key, raw))


def checked_entry(cls: type[Message], key: str, raw: bytes) -> bytes:
    """As `understood`, but it raises `UnreadableState`."""
    try:
        return understood(cls, raw)
    except NewerEntry as error:
        raise newer_entry(key, raw, str(error)) from None


def decode_unchecked(cls: type[MessageT], key: str, raw: bytes) -> MessageT:
    """As `decode_entry`, for an entry that is checked already, or of which only some fields matter."""
    try:
        return decode(cls, raw)
    except Unreadable as error:
        raise UnreadableState(
            f"cannot read {_subject(key, raw)} in the state topic ({error}). Run the release that wrote it, "
            "or a later one"
        ) from None


def newer_entry(key: str, raw: bytes, unknown: str) -> UnreadableState:
    """The error for an entry that has something `unknown`."""
    return UnreadableState(
        f"a later release has stored {_subject(key, raw)} with {unknown}. This release would run without "
        "that, so it stops. Run the later release again, and remove that there before you go back"
    )


class _AnyJob(Message):
    job_id: str


def _subject(key: str, raw: bytes) -> str:
    """What an entry is about, for a message."""
    if key == POSITION_KEY:
        return "the position"
    if key[:2] in AS_BUCKETS:
        return f"{AS_BUCKETS[key[:2]]} {key[2:]}"
    if key[0] in _SUBJECTS:
        return f"{_SUBJECTS[key[0]]} {key[1:]}"
    if not is_job_key(key):
        return f"the entry {key}" if queue_of_entry(key) is None else f"the queue {key}"
    with suppress(Unreadable):
        key = decode(_AnyJob, raw).job_id
    return "a job" if key == ANY_JOB else f"the job {key}"


class _Bucket(Message, tag_field="version", tag=1):
    """The form in which the entries of the roster and of declarations are stored.

    No user chooses them, so 0.12.0 must start with them. But it takes an entry of an unknown kind for the
    settings of a queue, and its rebuild would list that queue. So they look like the full token bucket of a
    concurrency key, which that release deletes at once.
    """

    name: str
    limit: int = 1
    window: int = 1
    burst: int = 1
    units: int = 1_000_000
    at: Instant = Instant(0)
    entry: msgspec.Raw


def as_bucket(key: str, entry: bytes) -> bytes:
    """The stored form of an entry whose prefix is in `AS_BUCKETS`."""
    return encode(_Bucket(name=key[1:], entry=msgspec.Raw(entry)))


def from_bucket(key: str, raw: bytes) -> bytes:
    """The entry that `as_bucket` has got. Raises `UnreadableState`."""
    return bytes(decode_unchecked(_Bucket, key, raw).entry)
