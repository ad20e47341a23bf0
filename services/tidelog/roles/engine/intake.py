"""Decides the input of a partition: commands of clients, and messages of other partitions."""

import logging
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from tidelog.core.decide import decide, decide_rest, partition_for, receive
from tidelog.core.decision import Decision
from tidelog.core.job_types import as_declared, may_expose, without_secrets
from tidelog.core.messages import LinkParent, UnreadableMessage, decode_message
from tidelog.core.order import AFTER_MESSAGES, FREE, RecordTurns, Turn, turn_of
from tidelog.core.state.partition import PartitionState
from tidelog.log.command_headers import CAN_WAIT, DECLARED, UNAWAITED, add_new_fields, split_command
from tidelog.log.link_headers import AFTER_COMMANDS_BYTES, ARRIVAL_BYTES, arrival_header, first_arrival
from tidelog.log.port import MAX_RECORD_BYTES, TRUNCATED_KEY_BYTES, Record, record_size
from tidelog.log.topics import Topics
from tidelog.roles.engine.arrivals import Arrivals
from tidelog.roles.engine.commit_batch import MESSAGE, CommitBatch, Headers
from tidelog.util.clock import Reminder
from tidelog_events.codec import encode_command, values_in
from tidelog_events.commands import Claim, Command, Enqueue, PutSchedule
from tidelog_events.completion import as_sent
from tidelog_events.declarations import LONGEST_WATCH
from tidelog_events.identity import ClientId
from tidelog_events.instants import Instant
from tidelog_events.parsing import Invalid, NotACommand, parse_command, read_object
from tidelog_events.specs import traceparent_in

logger = logging.getLogger("tidelog.engine")

_SHOWN_KEY_BYTES = 200
_IN_COMMANDS = 0
_IN_LINKS = 1
"""The position of a command begins with the number of its topic. Generated job ids depend on it."""


@dataclass(slots=True)
class Element:
    """One command of a record.

    Attributes:
        value: its encoding, as it was sent.
        index: its place in an array. None if it is alone.
        is_free: whether it is `FREE` as it was sent. Stored positions go by that, since job types may change.
        is_changed: whether it has been completed from its job type, or refused by it.
    """

    command: Command | Invalid | NotACommand
    value: bytes | None
    index: int | None
    turn: Turn
    is_free: bool = True
    is_changed: bool = False


def is_message(record: Record) -> bool:
    """Whether a record is a message of another partition, not a command."""
    return MESSAGE in record.headers


def _single(record: Record, value: bytes | None, index: int | None) -> Record:
    """A record with only one of its commands, to reject or forward."""
    key = record.key
    if key and index is not None:
        key = key[:TRUNCATED_KEY_BYTES]  # it is written again for every such command of the array
    return record._replace(key=key, value=value)


def _completed(command: Enqueue, record: Record, now: Instant) -> Enqueue:
    """Complete an enqueue from its record: with the record's time, and a valid `traceparent` header."""
    if command.expires_in is not None:
        command = command.written_at(min(record_time(record) or now, now))  # not from the future
    if command.trace_context is None and (parent := traceparent_in(record.headers)):
        command = replace(command, trace_context=parent)
    return command


def record_time(record: Record) -> Instant | None:
    """When a record was written, from which an `expires_in` counts. None if its producer set no time."""
    millis = record.written_at
    return None if millis is None or millis <= 0 else Instant(millis * 1_000)


class Intake:
    """Decides the input records of one partition, and adds the results to a batch.

    Args:
        topics: the topic names of the installation.
        state: the state of the partition.
        partitions: the number of partitions.
        claims_from: claims with a lower offset get no jobs, because their workers may be dead. Such claims
            with `wait_seconds` get no reply either. Live workers resend them after the takeover.
        earliest_arrival: no undecided command has arrived in the log before this time.

    Attributes:
        unfinished: the last decision of a command that was too large for one, and its sender. Until it is
            None, only `continue_command` may be called.
    """

    def __init__(
        self, topics: Topics, state: PartitionState, partitions: int, claims_from: int, earliest_arrival: int
    ) -> None:
        self.unfinished: tuple[Decision, ClientId | None] | None = None
        self._commands_topic = topics.commands
        self._claims_from = claims_from
        self._state = state
        self._partitions = partitions
        self._key_reminder = Reminder()
        self._command_arrivals = Arrivals(earliest_arrival)
        self._link_arrivals = Arrivals(0)  # only engines write links, and their clocks are checked

    def note_drained(self, at: int) -> None:
        """At this time, the inputs had none of the records that are undecided now."""
        self._command_arrivals.note_drained(at)
        self._link_arrivals.note_drained(at)

    def behind_since(self, now: Instant) -> Instant | None:
        """As in `InputPositions`."""
        return self._command_arrivals.behind_since(now)

    def _late_arrival(self, record: Record, now: Instant) -> Instant | None:
        """When a record has arrived, if the engine is behind. A forwarded command has arrived twice."""
        if record.topic == self._commands_topic:
            return self._command_arrivals.late_arrival(record, now)
        first = first_arrival(record.headers)
        return first if first is not None and first < now else self._link_arrivals.late_arrival(record, now)

    def commands_in(self, record: Record) -> Iterator[Element]:
        """Parse and complete the commands of a record one by one, each with what it waits for."""
        state, values = self._state, values_in(record.value)
        turns = RecordTurns(state)
        is_forwarded = record.topic != self._commands_topic
        is_awaited = UNAWAITED not in record.headers
        is_declared = DECLARED in record.headers
        for number, value in enumerate(values):
            index = None if len(values) == 1 else number
            try:
                given = read_object(value)
                if record.headers:
                    add_new_fields(given, record.headers)
            except NotACommand as error:
                yield Element(error.with_traceback(None), value, index, FREE)
                continue
            sent = parse_command(given)
            turn = turns.of_next(sent)
            is_free = turn is FREE
            if not is_forwarded:
                command = as_declared(state, sent, given, is_awaited=is_awaited, is_declared=is_declared)
            else:  # the partition that has read it first has completed it
                command = as_sent(sent) if isinstance(sent, Enqueue | PutSchedule) else sent
            if command is not sent and type(command) is Enqueue and turn is not AFTER_MESSAGES:
                turn = turn_of(command, state)
            yield Element(command, value, index, turn, is_free, command is not sent)

    async def decide_message(
        self,
        batch: CommitBatch,
        record: Record,
        now: Instant,
        commands_end: Callable[[Record], Awaitable[int]],
    ) -> None:
        """Decide a message of another partition.

        If it asks about an unknown parent, a command that creates this job may still be unread. So the engine
        replies only after it has decided all commands before `commands_end`, and goes on with later messages.
        """
        try:
            message = decode_message(record.value)
        except UnreadableMessage as error:
            batch.reject(record, str(error))
            return
        until = await commands_end(record) if type(message) is LinkParent else None
        batch.add(receive(self._state, message, now, until=until, arrived_at=self._late_arrival(record, now)))

    def decide_command(self, batch: CommitBatch, record: Record, element: Element, now: Instant) -> None:
        """Decide a command, forward it to its partition, or reject a value that is not a command.

        The reply to a command in an array is in an array, too.
        """
        command, value, index = element.command, element.value, element.index
        if isinstance(command, NotACommand):
            batch.reject(_single(record, value, index), str(command))
            return
        parsed = None if element.is_changed else command
        if type(command) is Enqueue:
            if index is None and parsed and record.key and record.key != command.target_queue.encode():
                self._warn_of_key(record, command)
            if command.expires_in is not None or record.headers:
                command = _completed(command, record, now)
        if not isinstance(command, Invalid):
            target = partition_for(command, self._partitions)
            if isinstance(target, Invalid):
                command = target
            elif target is not None and target != self._state.partition:
                forwarded = value if command is parsed else encode_command(command)
                self._forward(batch, _single(record, forwarded, index), command, target, now)
                return
        if command.reply_to is None and isinstance(command, Invalid):
            batch.reject(self._for_rejects(record, value, index, command), command.message)
        else:
            self._decide_here(batch, command, record, value, index, now)

    def _decide_here(
        self,
        batch: CommitBatch,
        command: Command | Invalid,
        record: Record,
        value: bytes | None,
        index: int | None,
        now: Instant,
    ) -> None:
        """Decide a command of this partition, or reply that it is invalid."""
        is_forwarded = record.topic != self._commands_topic
        may_park_without_commit = False
        if type(command) is Claim and not is_forwarded:
            # Retention could delete a claim with a longer wait first, and a takeover would report it as lost.
            may_park_without_commit = 0 < command.wait_seconds <= LONGEST_WATCH
            if record.offset < self._claims_from:  # its worker may be dead
                if command.wait_seconds:
                    return
                command = replace(command, max_jobs=0, prefetch=0)

        topic = _IN_LINKS if is_forwarded else _IN_COMMANDS
        position = (topic, record.offset) if index is None else (topic, record.offset, index)
        decision = decide(self._state, command, now, position, self._late_arrival(record, now))

        if may_park_without_commit and not decision.outputs:
            batch.deferred += 1
        sender = None if index is None else command.reply_to
        is_awaited = command.reply_to is not None and UNAWAITED not in record.headers
        source = None if is_awaited else (command, self._for_rejects(record, value, index, command))
        if CAN_WAIT in record.headers:
            batch.add_deferred(decision, sender, source)
        else:
            batch.add(decision, sender, source)
        self.unfinished = None if decision.rest is None else (decision, sender)

    def _for_rejects(
        self, record: Record, value: bytes | None, index: int | None, command: Command | Invalid
    ) -> Record:
        """As `_single`, but without the plain payload of an encrypted job type."""
        if isinstance(command, Invalid) or may_expose(self._state, command):
            value = without_secrets(self._state, read_object(value)) or value
        return _single(record, value, index)

    def continue_command(self, batch: CommitBatch) -> None:
        """Decide the next part of the unfinished command."""
        if self.unfinished is not None:
            last, sender = self.unfinished
            batch.add(decision := decide_rest(last), sender)
            self.unfinished = None if decision.rest is None else (decision, sender)

    def _warn_of_key(self, record: Record, command: Enqueue) -> None:
        """Once a minute, point out a job that is not in the queue that the key of its record names."""
        if record.topic == self._commands_topic:  # a forwarded element of an array has the array's key
            logger.log(
                self._key_reminder.log_level,
                "%s[%d] offset %d has the key %r, but its job is for the queue %r. The key only selects the"
                ' partition: name the queue in "queue" or "job_id", and use it as the key.',
                record.topic,
                record.partition,
                record.offset,
                (record.key or b"")[:_SHOWN_KEY_BYTES].decode(errors="replace"),
                command.target_queue,
            )

    def _forward(
        self, batch: CommitBatch, record: Record, command: Command, target: int, now: Instant
    ) -> None:
        """Forward a command to its partition. One that was forwarded before is rejected."""
        headers: Headers = ()
        # Without its `follows`, a step could be stored behind a hole.
        if record.headers or getattr(command, "unvalidated", ()):
            value, headers = split_command(command)
            record = record._replace(value=value) if headers else record
        room = MAX_RECORD_BYTES - record_size(record.key, record.value, headers)
        if record.topic != self._commands_topic:
            batch.reject(
                self._for_rejects(record, record.value, None, command),
                f"a {command.TYPE} for partition {target} was forwarded to partition {self._state.partition}",
            )
        elif room < 0:
            # Other producers may write larger records than the port accepts.
            reason = f"a {command.TYPE} for partition {target} is too large to be forwarded"
            batch.reject(self._for_rejects(record, record.value, None, command), reason)
        else:
            is_ordered = turn_of(command, self._state) is AFTER_MESSAGES and room >= AFTER_COMMANDS_BYTES
            arrived_at = self._late_arrival(record, now)
            if arrived_at is not None and room >= AFTER_COMMANDS_BYTES + ARRIVAL_BYTES:
                headers += (arrival_header(arrived_at),)
            batch.forward(record, target, headers, is_ordered=is_ordered)
