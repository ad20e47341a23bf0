"""The tag that says for which concurrency key a job was started (docs/how-to/tenants.md#inherited-keys).

Only a job that lacks that key has the tag. So the jobs of a key are those with the key, and those that a list
finds with `JobFilter(any_tag=((started_for_tag(key),),))`.
"""

from collections.abc import Sequence
from hashlib import sha256
from typing import Final

from tidelog_events.bounds import MAX_TAG_CHARS
from tidelog_events.wire import Tag, Tags

STARTED_FOR: Final = "tidelog.started-for"
_DIGEST_CHARS: Final = 32


def started_for_tag(concurrency_key: str) -> tuple[str, str]:
    """The tag of the jobs that were started for a key. A digest replaces the end of a long key."""
    if len(concurrency_key) <= MAX_TAG_CHARS:
        return STARTED_FOR, concurrency_key
    digest = sha256(concurrency_key.encode()).hexdigest()[:_DIGEST_CHARS]
    return STARTED_FOR, concurrency_key[: MAX_TAG_CHARS - _DIGEST_CHARS] + digest


def started_for_in(tags: Sequence[Tag]) -> Tag | None:
    """The one of these tags that says for which key their job was started."""
    return next((tag for tag in tags if tag[0] == STARTED_FOR), None)


def tag_to_pass_on(concurrency_key: str | None, tags: Sequence[Tag]) -> Tag | None:
    """The tag for what a job starts. It names the job's key, or else the key that the job was started for."""
    return started_for_in(tags) if concurrency_key is None else started_for_tag(concurrency_key)


def with_started_for(tags: Tags, concurrency_key: str | None, passed_on: Tag | None) -> Tags:
    """The tags of a new job or schedule that has this key. Returns `tags` itself if nothing changes."""
    if passed_on is None:
        return tags
    wanted = [tag for tag in tags if tag[0] != STARTED_FOR]
    if concurrency_key is None or started_for_tag(concurrency_key) != passed_on:
        wanted.append(passed_on)
    return tags if tags == tuple(wanted) else Tags(wanted)


def counted_tags(tags: Sequence[Tag]) -> int:
    """How many tags count towards `MAX_TAGS`. This one does not, so that no job is refused for it."""
    return len(tags) if started_for_in(tags) is None else len(tags) - 1
