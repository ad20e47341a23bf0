"""The tag that says for which concurrency key a job was started (docs/how-to/tenants.md#inherited-keys).

A job has at most one such tag. `STARTED_FOR` is only on a job that lacks that key. `UNDO_FOR` takes its
place on all that an undo starts, directly or not, even on a job with the key.
"""

from collections.abc import Sequence
from hashlib import sha256
from typing import Final

from tidelog_events.bounds import MAX_TAG_CHARS
from tidelog_events.wire import Tag, Tags

STARTED_FOR: Final = "tidelog.started-for"
UNDO_FOR: Final = "tidelog.undo-for"
PASSED_ON: Final = (STARTED_FOR, UNDO_FOR)
_DIGEST_CHARS: Final = 32


def started_for_tag(concurrency_key: str) -> tuple[str, str]:
    """The tag of the jobs that were started for a key. A digest replaces the end of a long key."""
    if len(concurrency_key) <= MAX_TAG_CHARS:
        return STARTED_FOR, concurrency_key
    digest = sha256(concurrency_key.encode()).hexdigest()[:_DIGEST_CHARS]
    return STARTED_FOR, concurrency_key[: MAX_TAG_CHARS - _DIGEST_CHARS] + digest


def started_for_in(tags: Sequence[Tag]) -> Tag | None:
    """The one of these tags that says for which key their job was started."""
    return next((tag for tag in tags if tag[0] in PASSED_ON), None)


def is_started_by_undo(tags: Sequence[Tag]) -> bool:
    """Whether an undo has started the job with these tags, directly or not."""
    return any(tag[0] == UNDO_FOR for tag in tags)


def tag_to_pass_on(concurrency_key: str | None, tags: Sequence[Tag], *, is_undo: bool = False) -> Tag | None:
    """The tag for what a job starts. It names the job's key, or else the key that the job was started for."""
    tag = started_for_in(tags) if concurrency_key is None else started_for_tag(concurrency_key)
    if tag is not None and (is_undo or is_started_by_undo(tags)):
        return UNDO_FOR, tag[1]
    return tag


def with_started_for(tags: Tags, concurrency_key: str | None, passed_on: Tag | None) -> Tags:
    """The tags of a new job or schedule that has this key. Returns `tags` itself if nothing changes."""
    if passed_on is None:
        return tags
    wanted = [tag for tag in tags if tag[0] not in PASSED_ON]
    if concurrency_key is None or started_for_tag(concurrency_key) != passed_on:
        wanted.append(passed_on)
    return tags if tags == tuple(wanted) else Tags(wanted)


def counted_tags(tags: Sequence[Tag]) -> int:
    """How many tags count towards `MAX_TAGS`. This one does not, so that no job is refused for it."""
    return len(tags) if started_for_in(tags) is None else len(tags) - 1
