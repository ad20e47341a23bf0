"""`Starter`: the running job, as far as it passes something on to the jobs that its handler starts."""

import re
from collections.abc import Sequence
from contextvars import ContextVar
from itertools import count
from typing import Final

from tidelog.values.cipher import Cipher
from tidelog.values.envelope import Key
from tidelog_events.replies import Grant
from tidelog_events.started_for import tag_to_pass_on
from tidelog_events.undos import UNDO_CALL
from tidelog_events.wire import Tag

_numbers: Final = count()


class Starter:
    """One attempt.

    Attributes:
        key: the job's data key. The attempt holds on to it, so after an erasure it writes nothing readable.
        cipher: the worker's, whose store had that key.
        number: grows with each attempt of the process.
    """

    __slots__ = ("_grant", "cipher", "key", "number")

    has_several_keys = False

    def __init__(self, grant: Grant, key: Key | None = None, cipher: Cipher | None = None) -> None:
        self._grant = grant
        self.key = key
        self.cipher = cipher
        self.number = next(_numbers)

    @property
    def tag(self) -> Tag | None:
        """The tag that says for which concurrency key it starts jobs."""
        grant = self._grant
        is_undo = bool(grant.caller and re.match(UNDO_CALL, grant.caller.name))
        return tag_to_pass_on(grant.concurrency_key, grant.tags, is_undo=is_undo)

    def is_member_of(self, batch_id: str) -> bool:
        """Whether the job is a member of this batch."""
        return self._grant.member_of == batch_id


class ChunkStarter(Starter):
    """The call for a chunk, which passes on only what all of its jobs have in common."""

    def __init__(self, members: Sequence[Starter]) -> None:
        self._members = members
        self.has_several_keys = len({each.key and each.key.id for each in members}) > 1
        self.key = None if self.has_several_keys else members[0].key
        self.cipher = members[0].cipher
        self.number = min(each.number for each in members)  # so the client of each member prevails

    @property
    def tag(self) -> Tag | None:
        tags = {each.tag for each in self._members}
        return tags.pop() if len(tags) == 1 else None

    def is_member_of(self, batch_id: str) -> bool:
        return all(each.is_member_of(batch_id) for each in self._members)


running_starter: Final[ContextVar[Starter | None]] = ContextVar("tidelog_starter", default=None)


def current_starter(own: Starter | None = None) -> Starter | None:
    """For whom a client sends now. The client of a context has its `own` starter, in any thread.

    A client and a task may each outlive their attempt, so the later of their attempts counts.
    """
    running = running_starter.get()
    if own is None or running is None:
        return own or running
    return own if own.number >= running.number else running
