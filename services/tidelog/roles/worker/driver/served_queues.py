"""What a worker knows of each queue that it serves: the queue's state, and the commands that are open for it.

`claims.py` explains claims, long polls and watches, and decides which of them a queue gets.
"""

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto

from tidelog_events.identity import CommandId, Partition, QueueName, partition_of
from tidelog_events.replies import ClaimReply


class QueueState(Enum):
    """How many due jobs the worker expects in a queue. The replies to claims and watches change the state.

    ```text
            more due              jobs, and more due            jobs, and more due
    IDLE ──────────────▶ ANNOUNCED ─────────────────▶ BACKLOG ─────────────────▶ LASTING_BACKLOG
      │                                                  ▲
      └──────────────────────────────────────────────────┘
                jobs, and more due (a long poll)
    ```

    - A reply without "more due" makes the queue IDLE, from any state. So does a reply that asks for the
      worker's announcement.
    - A claim or watch that was rejected or not sent moves a queue from either backlog state to ANNOUNCED.
    - An IDLE queue also becomes ANNOUNCED when the worker must ask without having been told of a job: at its
      start if it has more queues than slots, and again and again if the queue's engine has no watches.
    - A reply that is lost, or that comes after the worker has stopped waiting for it, changes no state.
    """

    IDLE = auto()
    """No job is known to be due."""
    ANNOUNCED = auto()
    """One job is probably due, unless another worker has taken it."""
    BACKLOG = auto()
    """A claim has got jobs, and has left further due jobs."""
    LASTING_BACKLOG = auto()
    """That has happened again during the same backlog."""


@dataclass(slots=True, eq=False)
class ServedQueue:
    """One queue of a worker. Only `ServedQueues` changes `state`, `open_claims` and `watch`.

    Attributes:
        rank: its place in the dispatch policy. The most urgent queue has the rank 0.
        open_claims: how many claims the worker awaits for it, including a long poll.
        watch: the id of its open watch. A queue has at most one.
        asked_at: when its last claim or watch was sent. It does not count while `ask_at_once` is set.
        ask_at_once: whether it needs a command now, because it was never asked or must be rechecked.
        was_rechecked: whether it was chosen for a recheck since a reply last made it IDLE.
        backoff_until: no command is sent for it before this time.
        is_held: no command is sent for it until an engine has confirmed the worker's announcement.
        granted_at: when it last granted a job to this worker.
        empty_replies: how many replies in a row have shown no sign of a due job.
    """

    name: QueueName
    partition: Partition
    rank: int
    state: QueueState = QueueState.IDLE
    open_claims: int = 0
    watch: CommandId | None = None
    asked_at: float = 0.0
    ask_at_once: bool = True
    was_rechecked: bool = False
    backoff_until: float | None = None
    is_held: bool = False
    granted_at: float | None = None
    empty_replies: int = 0

    def may_be_asked(self, now: float) -> bool:
        """Whether the queue waits neither for the announcement nor for the end of a backoff."""
        return not self.is_held and (self.backoff_until is None or now >= self.backoff_until)


class ServedQueues:
    """The queues of one worker, with indexes, so that an event costs no time for the queues that are watched.

    The indexes follow from the fields of the queues, and only this class changes them. Each one keeps the
    order in which its queues entered it, which decides the order of the worker's commands.

    Args:
        names: the queues, most urgent first.
        partitions: the partition count of the commands topic.

    Attributes:
        by_name: all queues, most urgent first.
        due: the queues that are not IDLE.
        backlogs: the queues in BACKLOG or LASTING_BACKLOG.
        unasked: the queues without an open claim or watch.
        watched: the queues with an open watch, by the id of that watch.
    """

    def __init__(self, names: Iterable[QueueName], partitions: int) -> None:
        self.by_name = {
            name: ServedQueue(name, partition_of(name, partitions), rank) for rank, name in enumerate(names)
        }
        self.due: dict[ServedQueue, None] = {}
        self.backlogs: dict[ServedQueue, None] = {}
        self.unasked = dict.fromkeys(self.by_name.values())
        self.watched: OrderedDict[CommandId, ServedQueue] = OrderedDict()

    # States

    def note_reply(self, queue: ServedQueue, reply: ClaimReply) -> None:
        """Move a queue to the state that the reply to its watch, or the last reply to a claim, shows."""
        if not reply.more_due or reply.needs_policies:
            queue.was_rechecked = False
            self._move(queue, QueueState.IDLE)
        elif not reply.jobs:
            self.announce(queue)
        elif queue in self.backlogs:
            self._move(queue, QueueState.LASTING_BACKLOG)
        else:
            self._move(queue, QueueState.BACKLOG)

        if reply.jobs or reply.more_due or reply.held_back:
            queue.empty_replies = 0
        else:
            queue.empty_replies += 1

    def announce(self, queue: ServedQueue) -> None:
        """Expect at least one due job in a queue."""
        if queue.state is QueueState.IDLE:
            self._move(queue, QueueState.ANNOUNCED)

    def end_backlog(self, queue: ServedQueue) -> None:
        """Expect at most one due job in a queue."""
        if queue in self.backlogs:
            self._move(queue, QueueState.ANNOUNCED)

    def _move(self, queue: ServedQueue, state: QueueState) -> None:
        queue.state = state
        if state is QueueState.IDLE:
            self.due.pop(queue, None)
            self.backlogs.pop(queue, None)
        elif state is QueueState.ANNOUNCED:
            self.due[queue] = None
            self.backlogs.pop(queue, None)
        else:
            self.due[queue] = None
            self.backlogs[queue] = None

    # Open commands

    def add_claim(self, queue: ServedQueue, now: float) -> None:
        """Note that a claim is sent."""
        self._note_command(queue, now)
        queue.open_claims += 1

    def remove_claim(self, queue: ServedQueue) -> None:
        """Note that the worker no longer awaits one of the claims for a queue."""
        queue.open_claims -= 1
        self._index_if_unasked(queue)

    def add_watch(self, queue: ServedQueue, command_id: CommandId, now: float) -> None:
        """Note that a watch is sent."""
        self._note_command(queue, now)
        queue.watch = command_id
        self.watched[command_id] = queue

    def forget_watch(self, queue: ServedQueue) -> None:
        """Forget the watch of a queue, if it has one. If a reply still comes, it is ignored."""
        if queue.watch is not None:
            del self.watched[queue.watch]
            queue.watch = None
            self._index_if_unasked(queue)

    def longest_watched(self) -> ServedQueue | None:
        """The queue with the oldest open watch."""
        return next(iter(self.watched.values()), None)

    def _note_command(self, queue: ServedQueue, now: float) -> None:
        self.forget_watch(queue)  # at the engine, any claim or watch replaces it
        self.unasked.pop(queue, None)
        queue.asked_at = now
        queue.ask_at_once = False

    def _index_if_unasked(self, queue: ServedQueue) -> None:
        if not queue.open_claims and queue.watch is None:
            self.unasked[queue] = None
