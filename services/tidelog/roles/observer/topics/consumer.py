"""What a source and a sink have in common: a consumer group that knows where to start, and never gives up."""

import asyncio
import logging
from abc import ABC, abstractmethod
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass
from typing import Final

from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.client.sending.exchange import Exchange
from tidelog.handler.definitions import AnyJobDefinition
from tidelog.handler.failure import failure_text
from tidelog.log.port import (
    Committed,
    GroupOffsets,
    Log,
    LogError,
    Member,
    NewRecord,
    TopicPartition,
    UnknownTopic,
)
from tidelog.log.topics import Topics, is_another
from tidelog.observer.definition import Start
from tidelog.observer.status import consumer_group
from tidelog.roles.observer.offsets import start_offsets
from tidelog.roles.observer.topics.metrics import TopicMetrics
from tidelog.topics.groups import (
    RESTORED,
    FollowedTopic,
    Halt,
    append_records,
    followed_topics,
    follows_record,
)
from tidelog.util.clock import Backoff, cancel_and_wait, unless_stopped
from tidelog.util.formatting import escape
from tidelog.util.redaction import Redact
from tidelog.util.shell import suggest
from tidelog.values.codec import ValueCodec
from tidelog_events.errors import TidelogError

logger: Final = logging.getLogger("tidelog.observer")

READ_RECORDS: Final = 1_000
READ_SECONDS: Final = 0.25
COMMIT_SECONDS: Final = 1.0
"""The time between commits that only show progress."""
REQUEST_SECONDS: Final = 10.0
REPLY_SECONDS: Final = 30.0
"""The wait for an engine. A shorter one would send more repeats during an outage."""
_FIRST_FOLLOW_SECONDS: Final = 60.0
_FOLLOW_SECONDS: Final = 6 * 3_600.0
"""How often the record of the kind `follows` is written again, since retention deletes it."""
_STOP_SECONDS: Final = 5.0
"""How long a batch may take to finish after a stop. An interrupted one is repeated without harm."""


@dataclass(frozen=True, slots=True)
class JobTopics:
    """What the source and the sink of a job type work with. `redact` removes secrets from errors."""

    job: AnyJobDefinition
    log: Log
    topics: Topics
    codec: ValueCodec
    redact: Redact
    metrics_enabled: bool = False


class TopicConsumer(ABC):
    """Keeps a membership in a group, and starts again from the committed offsets after any failure."""

    def __init__(self, using: JobTopics, observer_id: str, topic: str, start: Start, queue: str = "") -> None:
        self.observer_id = observer_id
        self.metrics = TopicMetrics(observer_id)
        self._using = using
        self._log = using.log
        self._topic = topic
        self._start = start
        self._queue = queue
        self._followed: FollowedTopic | None = None
        self._group = using.topics.observer_group(observer_id)
        self._backoff = Backoff()

    async def run(self, stop: asyncio.Event) -> None:
        """Work until `stop` is set."""
        work = asyncio.create_task(self._keep_working(stop))
        beside = [asyncio.create_task(self._keep_following())]
        if self._using.metrics_enabled:
            beside.append(asyncio.create_task(self.metrics.keep_polling(self._log, self._group, self._topic)))
        try:
            await unless_stopped(stop, asyncio.wait([work]))
            await asyncio.wait([work], timeout=_STOP_SECONDS)
        finally:
            await cancel_and_wait(work, *beside)

    async def prepare(self) -> str:
        """Give the group its offsets, unless it has them. Returns the id of its topic."""
        log, topics = self._log, self._using.topics
        present = await self._present()
        known = (await followed_topics(log, topics)).get(self.observer_id)
        if known != present or (present.id is not None and not await self._read_committed()):
            # The writer fences other processes, so that only one process chooses the offsets.
            writer = await log.writer(self._group)
            try:
                known = (await followed_topics(log, topics)).get(self.observer_id)
                record = follows_record(topics, self.observer_id, present)
                if present.id is not None:
                    offsets = await self._first_offsets(known, present.id)
                    await writer.append_and_commit([record], self._group, offsets, timeout=REQUEST_SECONDS)
                elif known is None or (known.name != self._topic and known.id != RESTORED):
                    await writer.append([record], timeout=REQUEST_SECONDS)
            finally:
                await writer.close()
        if present.id is None:
            raise UnknownTopic(f"The topic {self._topic} does not exist. Create it, or correct its name.")
        self._followed = present
        return present.id

    async def _present(self) -> FollowedTopic:
        return FollowedTopic(
            self._topic, (await self._log.topic_ids([self._topic])).get(self._topic), self._queue
        )

    async def _first_offsets(self, known: FollowedTopic | None, topic_id: str) -> GroupOffsets:
        """Choose the offsets to commit. If the group's position is unknown, they get a note that stops it."""
        topics = self._using.topics
        if known is None or (known.name != self._topic and known.id != RESTORED):
            return {} if await self._read_committed() else await self._offsets_at(self._start)
        if known.queue != self._queue and (await consumer_group(self._log, topics, self.observer_id)).members:
            # After a rebalance, the records since the last commit would get a job in each queue.
            raise TidelogError(f"Its queue has changed. Stop the processes that use the queue {known.queue}.")
        if known.id == RESTORED:
            cause, time = "The installation was restored", "the last restored decision's time, minus its lag"
        elif is_another(known.id, topic_id):
            logger.warning("%s was created again. %s reads it from the start.", self._topic, self.observer_id)
            return await self._offsets_at("beginning")
        elif await self._read_committed():
            return {}
        elif known.id is None:
            return await self._offsets_at("beginning")
        else:
            cause, time = "Kafka has deleted its offsets", "the time of the last record that it has handled"
        seek = suggest("observers seek", self.observer_id, "TIME")
        advice = f"Stop it, and run {seek} with {time}"
        return await self._offsets_at(
            "beginning", Halt.EXPIRED.note(f"{cause}, so it would skip or repeat records. {advice}")
        )

    async def _offsets_at(self, start: Start, note: str = "") -> GroupOffsets:
        offsets = await start_offsets(self._log, self._topic, start)
        return {TopicPartition(self._topic, number): Committed(at, note) for number, at in offsets.items()}

    async def _keep_following(self) -> None:
        """Periodically rewrite the record that names the group's topic, because retention deletes it."""
        await asyncio.sleep(_FIRST_FOLLOW_SECONDS)
        while True:
            # The consumer's main loop gets the same error, and logs it.
            with suppress(LogError):
                if self._followed == await self._present():
                    await append_records(self._log, await self._lasting_records())
            await asyncio.sleep(_FOLLOW_SECONDS)

    async def _lasting_records(self) -> list[NewRecord]:
        return [follows_record(self._using.topics, self.observer_id, self._followed)]

    async def _open_dispatcher(self, stack: AsyncExitStack) -> Dispatcher:
        log, topics = self._log, self._using.topics
        exchange = Exchange(lambda: nullcontext(log), topics)
        stack.push_async_callback(exchange.close)
        return Dispatcher(exchange, topics.commands, await log.partitions(topics.commands))

    async def _read_committed(self) -> GroupOffsets:
        return await self._log.committed(self._group, self._topic)

    async def _keep_working(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            member: Member | None = None
            try:
                topic_id = await self.prepare()
                member = await self._log.join(self._group, self._topic)
                logger.info("%s has joined the consumer group %s.", self.observer_id, self._group)
                for committed in (await self._read_committed()).values():
                    if cause := Halt.EXPIRED.cause_in(committed.note):
                        logger.critical("%s is stopped: %s.", self.observer_id, cause)
                        await stop.wait()
                        return
                while not stop.is_set():
                    await member.changed(timeout=READ_SECONDS)
                    await self._consume(member, topic_id, stop)
            except Exception as error:  # noqa: BLE001  neither a bug nor an outage may end it
                await self._back_off(self._cause(error), stop, is_expected=isinstance(error, TidelogError))
            finally:
                if member is not None:
                    await member.close()

    @abstractmethod
    async def _consume(self, member: Member, topic_id: str, stop: asyncio.Event) -> None:
        """Work from the committed offsets until this member's assignment changes, or `stop` is set."""

    def _cause(self, error: Exception) -> str:
        # Other errors may quote the values of jobs, so they are redacted.
        is_ours = isinstance(error, TidelogError)
        return str(error) if is_ours else failure_text(error, self._using.redact).error

    async def _back_off(self, cause: str, stop: asyncio.Event, *, is_expected: bool = True) -> None:
        level = self._backoff.log_level
        logger.log(
            level, "%s waits, and retries: %s", self.observer_id, escape(cause), exc_info=not is_expected
        )
        self.metrics.is_retrying = True
        await self._backoff.pause(stop)
        self.metrics.is_retrying = False
