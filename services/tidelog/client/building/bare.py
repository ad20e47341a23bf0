"""`Bare`: what a job that was made from a wire name leaves to the declaration of its type."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from tidelog.client.building.checking import check_tags
from tidelog.client.building.job_options import encoded_tags, overridden
from tidelog.client.building.job_request import JobRequest
from tidelog_events.commands import Enqueue
from tidelog_events.jsontext import Json
from tidelog_events.wire import NO_TAGS, Tags, merged_tags


class Bare(NamedTuple):
    """How to complete a job whose sender lacks its type.

    Attributes:
        without, provisional: as in `Enqueue`.
        tags: the sender's own. Those of enqueue hooks come after the declared ones.
        inherited: the options that apply only if the declaration gives none.
        is_looked_up: whether the sender has looked for the declaration, and found none.
    """

    without: tuple[str, ...]
    provisional: tuple[str, ...]
    tags: Tags
    inherited: tuple[str, ...]
    is_looked_up: bool = False

    @classmethod
    def of(cls, request: JobRequest, own: Mapping[str, Json], *, has_queue: bool) -> Bare:
        """For a bare request, and the options that its sender has given."""
        provisional = () if has_queue else ("queue",)
        tags: Any = own.get("tags")
        return cls(
            without=overridden(own),
            provisional=provisional if own.get("key") is not None else (*provisional, "key"),
            tags=check_tags(tags) if tags else NO_TAGS,
            inherited=tuple(name for name in request.options if name not in (*own, "key", "tags")),
        )

    def marked(self, command: Enqueue) -> Enqueue:
        """The job's command, with the fields that tell an engine how to complete it."""
        return replace(command, complete=False, without=self.without, provisional=self.provisional)

    def to_complete(self, command: Enqueue) -> Enqueue:
        """As `marked`, and without what yields to the declaration."""
        return replace(self.marked(command), tags=self.tags, **dict.fromkeys(self.inherited))

    def restored(self, completed: Enqueue, command: Enqueue) -> Enqueue:
        """A completed command, with what `to_complete` has taken from `command` and is still missing."""
        kept = {name: getattr(command, name) for name in self.inherited if getattr(completed, name) is None}
        tags = check_tags(encoded_tags(merged_tags(completed.tags, command.tags)))
        return replace(completed, tags=tags, **kept)
