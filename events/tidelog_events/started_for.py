"""The tag that says for which concurrency key a job was started (docs/how-to/tenants.md#inherited-keys).

Only a job that lacks that key has the tag. So the jobs of a key are those with the key, and those that a list
finds with `JobFilter(any_tag=((started_for_tag(key),),))`.
"""

from hashlib import sha256
from typing import Final

from tidelog_events.bounds import MAX_TAG_CHARS

STARTED_FOR: Final = "tidelog.started-for"
_DIGEST_CHARS: Final = 32


def started_for_tag(concurrency_key: str) -> tuple[str, str]:
    """The tag of the jobs that were started for a key. A digest replaces the end of a long key."""
    if len(concurrency_key) <= MAX_TAG_CHARS:
        return STARTED_FOR, concurrency_key
    digest = sha256(concurrency_key.encode()).hexdigest()[:_DIGEST_CHARS]
    return STARTED_FOR, concurrency_key[: MAX_TAG_CHARS - _DIGEST_CHARS] + digest
