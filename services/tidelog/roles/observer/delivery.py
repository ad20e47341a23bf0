"""Delivers events to an observer's handler, with retries, and writes a dead letter after the last one."""

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from tidelog.handler.failure import FailureText
from tidelog.log.port import Log, LogUnavailable, NewRecord, OutcomeUnknown, Producer, Record
from tidelog.log.topics import Topics, letters_partition
from tidelog.observer.context import FindJob, ObserverContext, decrypting
from tidelog.observer.dead_letters import DeadLetter
from tidelog.observer.definition import ObserverDefinition
from tidelog.roles.observer.handlers import DeliveryReads, Handlers, Refusal
from tidelog.util.clock import Backoff, Clock, pause, wall_clock
from tidelog.util.formatting import escape
from tidelog.util.redaction import redacted
from tidelog.util.shell import suggest
from tidelog.values.codec import PLAIN, ValueCodec
from tidelog.values.errors import StoreUnavailable
from tidelog_events.instants import SECOND
from tidelog_events.transitions import Transition

_logger: Final = logging.getLogger("tidelog.observer")

_APPEND_SECONDS: Final = 10.0


@dataclass(slots=True)
class ObserverCounters:
    """What an observer has done since it started in this process.

    Attributes:
        skipped: events that its filter did not match.
        delivered: events whose handler returned.
        failed_tries: tries that failed or timed out.
        dead_lettered: events that it gave up on.
        retries: retries because the log or the key store was unavailable.
    """

    skipped: int = 0
    delivered: int = 0
    failed_tries: int = 0
    dead_lettered: int = 0
    retries: int = 0


@dataclass(slots=True)
class Deliveries:
    """Delivers events to one observer: new ones from all its partitions, and redriven dead letters.

    `deliver` and `reject` return whether the event is resolved. False means that `stop` was set first. Then
    the event's offset must not be committed.
    """

    log: Log
    topics: Topics
    definition: ObserverDefinition
    handlers: Handlers
    clock: Clock = wall_clock
    codec: ValueCodec = PLAIN
    counters: ObserverCounters = field(default_factory=ObserverCounters)
    _producer: Producer | None = None
    _appending: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def deliver(
        self,
        event: Transition,
        record: Record,
        stop: asyncio.Event,
        *,
        find_job: FindJob,
        read_at: float | None = None,
        redrives: int = 0,
        on_failure: Callable[[str], None] = lambda _: None,
    ) -> bool:
        """Call the handler until it returns or has used up its tries. A stop does not interrupt a try.

        Args:
            read_at: when the event was read, by the monotonic clock. The reads of the first try show what the
                log had then, so that events which were read together share a catch-up.
            redrives: how often the event is redriven, this time included.
            on_failure: gets a description of each failed try but the last.
        """
        definition = self.definition
        loop = asyncio.get_running_loop()
        tries = 0
        while not stop.is_set():
            readable = await self._decrypt(event, stop)
            if readable is None:
                break
            tries += 1
            context = ObserverContext(
                readable,
                observer_id=definition.observer_id,
                try_number=tries,
                is_redrive=redrives > 0,
                find_job=decrypting(find_job, self.codec, definition.observer_id),
                loop=loop,
            )
            since = read_at if tries == 1 and read_at is not None else time.monotonic()
            reads = DeliveryReads(since, stop)
            failure = await self.handlers.run(context, reads)
            if failure is None:
                self.counters.delivered += 1
                return True
            if reads.interruption is not None:  # the next owner of the partition gets the event
                break
            self.counters.failed_tries += 1
            position = f"{context.partition}-{context.sequence}"
            if definition.retry.is_exhausted(tries):
                _logger.error(
                    "Observer %s failed at event %s, try %d, and gives up on it. Fix the cause, then run "
                    "%s. Error: %s",
                    definition.observer_id,
                    position,
                    tries,
                    suggest("observers redrive", definition.observer_id),
                    escape(failure.error),
                )
                return await self._give_up(record, event.sequence, failure, tries, stop, redrives)
            on_failure(f"try {tries} of event {position} failed: {failure.error}")
            delay = definition.retry.delay_after(tries) / SECOND
            if isinstance(failure, Refusal):
                delay = max(delay, failure.retry_after)
            _logger.warning(
                "Observer %s failed at event %s, try %d; retrying in %g s. Error: %s",
                definition.observer_id,
                position,
                tries,
                delay,
                escape(failure.error),
            )
            await pause(stop, delay)
        return False

    async def reject(self, record: Record, error: str, stop: asyncio.Event, *, redrives: int = 0) -> bool:
        """Write a dead letter for a record that cannot be parsed, whatever the observer's filter."""
        error = redacted(self.definition.redact, error, "The record cannot be parsed.")
        _logger.error(
            "Observer %s cannot parse offset %d of %s[%d] and writes it to the dead letters: %s",
            self.definition.observer_id,
            record.offset,
            record.topic,
            record.partition,
            escape(error),
        )
        return await self._give_up(record, None, FailureText(error, error), 0, stop, redrives)

    async def close(self) -> None:
        """Close the producer."""
        if self._producer is not None:
            await self._producer.close()
            self._producer = None

    async def _decrypt(self, event: Transition, stop: asyncio.Event) -> Transition | None:
        """Wait for the stores, without using up the handler's tries. None if `stop` is set first."""
        backoff = Backoff()
        while not stop.is_set():
            try:
                return await self.codec.for_observer(event, self.definition.observer_id)
            except StoreUnavailable as error:
                self.counters.retries += 1
                _logger.log(
                    backoff.log_level,
                    "Observer %s cannot decrypt an event or load its value; retrying in %.1f s: %s",
                    self.definition.observer_id,
                    backoff.seconds,
                    error,
                )
                await backoff.pause(stop)
        return None

    async def _give_up(
        self,
        record: Record,
        sequence: int | None,
        failure: FailureText,
        tries: int,
        stop: asyncio.Event,
        redrives: int,
    ) -> bool:
        """Write a dead letter, and retry until the log has it. A lost reply may cause a duplicate."""
        letter = DeadLetter(
            observer_id=self.definition.observer_id,
            value=record.value,
            partition=record.partition,
            offset=record.offset,
            sequence=sequence,
            error=failure.error,
            detail=failure.detail,
            tries=tries,
            at=self.clock(),
            redrives=redrives,
        )
        backoff = Backoff()
        while True:
            try:
                await self.append(letter.record(letters_partition(self.topics)))
            except (LogUnavailable, OutcomeUnknown) as error:
                self.counters.retries += 1
                _logger.log(
                    backoff.log_level,
                    "Observer %s cannot write a dead letter; retrying in %.1f s: %s",
                    letter.observer_id,
                    backoff.seconds,
                    error,
                )
                await backoff.pause(stop)
                if stop.is_set():
                    return False
            else:
                self.counters.dead_lettered += 1
                return True

    async def append(self, record: NewRecord) -> None:
        """Append with the shared producer. It is closed after an error, and the next call opens a new one."""
        async with self._appending:
            self._producer = self._producer or await self.log.producer()
            try:
                await self._producer.append([record], timeout=_APPEND_SECONDS)
            except LogUnavailable, OutcomeUnknown:
                await self.close()
                raise
