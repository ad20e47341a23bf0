"""Messages between partitions, about dependencies, follow-ups, calls and purges (docs/architecture.md).

A message about a parent identifies the dependency by the child's partition, the number of its pending
enqueue, and the parent. Job ids are reused, but these numbers are not. So a late message about an earlier job
is ignored.
"""

from typing import Final, TypeAlias, TypedDict

import msgspec

from tidelog.core.keeper import Keeper
from tidelog_events.calls import Caller, CallFailure
from tidelog_events.commands import Enqueue
from tidelog_events.errors import TidelogError
from tidelog_events.identity import (
    CommandId,
    JobId,
    Partition,
    QueueName,
    Sequence,
    WorkerId,
    partition_of,
    queue_of,
)
from tidelog_events.jsontext import NULL, JsonBytes
from tidelog_events.states import JobState
from tidelog_events.wire import Message, Unreadable, decode, encode, typed_classes

DependencyKey: TypeAlias = str
"""Identifies a dependency; never reused."""
MESSAGE_BYTES: Final = 512
"""About the size of a message, or of the entry of a remote dependent."""


class UnreadableMessage(TidelogError):
    """A record on the links topic is not a message that this release knows."""


class PartitionMessage(Message, tag_field="type", omit_defaults=True):
    """The base of all messages. `cause_command_id` is the command that led to the message."""

    cause_command_id: CommandId | None = None

    @property
    def queue(self) -> QueueName:
        """The queue whose partition receives the message."""
        raise NotImplementedError


class DependencyMessage(PartitionMessage):
    """The fields that identify a dependency."""

    child_id: JobId
    child_partition: Partition
    pending_number: int = msgspec.field(name="admission")  # its old name: see `tidelog.core.state.partition`
    parent_id: JobId

    @property
    def queue(self) -> QueueName:
        return queue_of(self.parent_id)

    @property
    def key(self) -> DependencyKey:
        """The key of the dependency."""
        return f"{self.child_partition}:{self.pending_number}:{self.parent_id}"


class DependencyFields(TypedDict):
    """The fields of a `DependencyMessage`."""

    child_id: JobId
    child_partition: Partition
    pending_number: int
    parent_id: JobId
    cause_command_id: CommandId | None


class LinkParent(DependencyMessage):
    """To the parent's partition: report the parent's state and end, and keep it until the child ends."""

    TYPE = "link_parent"


class ParentLinked(DependencyMessage):
    """To the child's partition: the state of the parent, or None if there is no such job.

    `failure` is as in `ParentEnded`.
    """

    TYPE = "parent_linked"

    state: JobState | None
    parent_sequence: Sequence | None
    failure: Keeper | None = None

    @property
    def queue(self) -> QueueName:
        return queue_of(self.child_id)


class ParentEnded(DependencyMessage):
    """To the child's partition: the parent has ended.

    `failure` is the parent itself if it has failed, or the failure because of which it was cancelled.
    """

    TYPE = "parent_ended"

    state: JobState
    failure: Keeper | None = None

    @property
    def queue(self) -> QueueName:
        return queue_of(self.child_id)


class DependentEnded(DependencyMessage):
    """To the parent's partition: the child has ended or was not created, so the parent may be purged.

    With a `failure`, the parent is kept for its repair.
    """

    TYPE = "dependent_ended"

    failure: Keeper | None = None


class DependentRequeued(DependencyMessage):
    """To the parent's partition: the child was requeued; keep the parent, if it is still the same job."""

    TYPE = "dependent_lives"

    parent_sequence: Sequence


class FollowUp(PartitionMessage):
    """Create a follow-up of a job that has succeeded.

    Attributes:
        command: the enqueue, which always has a `job_id`.
        worker_id: the worker that reported the success.
        link: the follow-up's dependency on the succeeded job, which keeps that job from being purged. None if
            the follow-up has no parent.
        parent_sequence: the enqueue sequence of the succeeded job.
    """

    TYPE = "follow_up"

    command: Enqueue
    worker_id: WorkerId
    link: LinkParent | None = None
    parent_sequence: Sequence

    @property
    def queue(self) -> QueueName:
        return self.command.target_queue


class FollowUpsSent(PartitionMessage):
    """Close a batch that is itself a follow-up, because all follow-ups were sent."""

    TYPE = "follow_ups_sent"

    batch_id: JobId
    worker_id: WorkerId
    actor: str | None = None

    @property
    def queue(self) -> QueueName:
        return queue_of(self.batch_id)


class CallMessage(PartitionMessage):
    """The fields that identify a try of a call."""

    caller: Caller
    child_id: JobId

    @property
    def queue(self) -> QueueName:
        return queue_of(self.child_id)


class StartChild(CallMessage):
    """Create or requeue the child of a call. Without a `command`, only ask whether it has ended.

    `last` is the failure of the previous try, if that try had the same child. Only then may the child be
    created again under an id that was purged.

    With `gives_up`, a job above the child undoes its work, so the child is cancelled first, even if it is a
    dead letter.
    """

    TYPE = "start_child"

    command: Enqueue | None = None
    worker_id: WorkerId | None = None
    last: CallFailure | None = None
    gives_up: bool = False


class CancelChild(CallMessage):
    """Cancel the child of a call. If it `has_lost` a race permanently, no repair comes back to it."""

    TYPE = "cancel_child"

    has_lost: bool = False


class ChildEnded(CallMessage):
    """To the caller's partition: the child has an `output`, unless there is a `failure`.

    `is_cancellable` says that the child is a dead letter, and that its engine knows `StartChild.gives_up`.
    """

    TYPE = "child_ended"

    output: JsonBytes = NULL
    failure: CallFailure | None = None
    is_cancellable: bool = False

    @property
    def queue(self) -> QueueName:
        return queue_of(self.caller.job_id)


class AskKeeper(PartitionMessage):
    """To the partition of the job `about`: may its repair still need the job `job_id`?

    `expired` is why that job was kept so far. An engine before 0.11.0 writes this message to `rejects`.
    """

    TYPE = "ask_keeper"

    job_id: JobId
    expired: Keeper
    about: Keeper

    @property
    def queue(self) -> QueueName:
        return queue_of(self.about.job_id)


class KeeperAnswered(PartitionMessage):
    """To the partition of a job that has sent `AskKeeper`. Without `renewed`, no repair needs it any more."""

    TYPE = "keeper_answered"

    job_id: JobId
    expired: Keeper
    renewed: Keeper | None = None

    @property
    def queue(self) -> QueueName:
        return queue_of(self.job_id)


_BY_TYPE: Final = {cls.TYPE: cls for cls in typed_classes(globals(), PartitionMessage)}


def target_of(message: PartitionMessage, partitions: int) -> Partition:
    """The partition that a message is for."""
    return partition_of(message.queue, partitions)


class _MessageHead(Message):
    type: str


def encode_message(message: PartitionMessage) -> bytes:
    """Encode a message as the value of a record."""
    return encode(message)


def decode_message(raw: bytes | None) -> PartitionMessage:
    """Decode the value of a record. Raises `UnreadableMessage`."""
    try:
        kind = decode(_MessageHead, raw or b"").type
        if kind in _BY_TYPE:
            return decode(_BY_TYPE[kind], raw or b"")
    except Unreadable as error:
        raise UnreadableMessage(f"cannot read a message from another partition: {error}") from None
    raise UnreadableMessage(f"this release does not know messages of type {kind!r} between partitions")
