"""What Tidelog changes in Faust's transport, so that agents can count events.

- It reads committed records only, and only from leaders.
- It does not take a coordinator's refusal for a group without offsets.
- The committed offset is that of the first record that was delivered and is not processed yet. Faust derives
  it from consecutive offsets, but each transaction leaves a gap. It then commits too little, or passes a
  record that is still being processed.
- After a rebalance, records are delivered only once Faust has sought to the committed offsets. It resumes the
  partitions first, and then discards or repeats what has arrived meanwhile.
- A fetch takes no records of a partition that is paused or waits for that seek. Faust would discard them,
  and they would not come again.
- Before a stop or a rebalance, the records that were delivered are processed and committed.
- A new topic gets the replication of Tidelog's topics, and is used only once all brokers know it.
"""

import asyncio
from collections import defaultdict, deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, cast

from aiokafka.errors import InvalidConfigurationError, KafkaError, PolicyViolationError
from aiokafka.protocol.metadata import MetadataRequest
from faust.transport.drivers import aiokafka as driver

from tidelog.log.kafka.patches.consumer import fetch_from_leaders, heed_group_refusals
from tidelog.log.kafka.topic_configs import MIN_INSYNC

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable

    import aiokafka
    from faust.transport.consumer import RecordMap
    from faust.types import TP, AppT, Message
    from mode import Service
    from yarl import URL

    from tidelog.log.kafka.options import KafkaReplication

_FINISH_SECONDS: Final = 10.0
"""The longest wait for delivered records. After it, Faust waits only for those that an agent has begun."""
_TOPIC_SECONDS: Final = 30.0
_POLL_SECONDS: Final = 0.05


class _CommittedConsumerThread(driver.AIOKafkaConsumerThread):
    def _create_worker_consumer(self, transport: driver.Transport) -> aiokafka.AIOKafkaConsumer:
        # Faust reads committed records only for apps that write in transactions.
        writes_in_transactions = self.consumer.in_transaction
        self.consumer.in_transaction = True
        try:
            consumer = super()._create_worker_consumer(transport)
        finally:
            self.consumer.in_transaction = writes_in_transactions
        fetch_from_leaders(consumer)
        heed_group_refusals(consumer)
        return consumer

    def topic_partitions(self, topic: str) -> int | None:
        # aiokafka says 0 for a topic that it has not loaded yet, which a table would report as a mismatch.
        return super().topic_partitions(topic) or None


class _Fetchable:
    """Tells a running fetch which partitions it may take now. To aiokafka, an empty set would mean all."""

    def __init__(self, is_fetchable: Callable[[TP], bool]) -> None:
        self._is_fetchable = is_fetchable

    def __contains__(self, tp: TP) -> bool:
        return self._is_fetchable(tp)


class CountingConsumer(driver.Consumer):
    """A consumer that commits what was processed, and nothing else."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._delivered: defaultdict[TP, deque[int]] = defaultdict(deque)
        self._processed_to: dict[TP, int] = {}
        self._is_finishing = False
        self._held: set[TP] | None = None  # the partitions to resume after the seek; None once that is done
        self._has_sought = False

    def _new_consumer_thread(self) -> driver.AIOKafkaConsumerThread:
        return _CommittedConsumerThread(self, loop=self.loop, beacon=self.beacon)

    async def getmany(self, timeout: float) -> AsyncIterator[tuple[TP, Message]]:
        """Yield the next records, and remember their offsets."""
        async for tp, message in super().getmany(timeout):
            if self._is_finishing:  # the next owner starts at the committed offset
                return
            # Faust drops records below its read offset, so no agent would ever acknowledge them.
            if self.app.topics.acks_enabled_for(tp.topic) and message.offset >= (self._read_offset[tp] or 0):
                delivered = self._delivered[tp]
                while delivered and delivered[-1] >= message.offset:  # after a seek
                    delivered.pop()
                if message.offset < self._processed_to.get(tp, 0):
                    del self._processed_to[tp]
                delivered.append(message.offset)
            yield tp, message

    async def _getmany(self, active_partitions: set[TP] | None, timeout: float) -> RecordMap:
        if active_partitions is None:  # an app that is only a client has no assignment
            return await super()._getmany(None, timeout)

        def is_fetchable(tp: TP) -> bool:
            # Faust changes the set during a fetch. A new partition is in it until Faust pauses it.
            return tp in active_partitions and (self._held is None or self._is_changelog_tp(tp))

        return await super()._getmany(cast("set[TP]", _Fetchable(is_fetchable)), timeout)

    def ack(self, message: Message) -> bool:
        """Count a record as processed. Without its C extension, Faust also calls this for one it skips."""
        is_current = (
            self.app.flow_control.is_active() and message.generation_id == self.app.consumer_generation_id
        )
        return (message.tracked or is_current) and super().ack(message)

    async def finish(self) -> None:
        """Deliver no more records, wait for those that were delivered, and commit them."""
        self._is_finishing = True
        with suppress(TimeoutError):
            async with asyncio.timeout(_FINISH_SECONDS):
                while self.app.flow_control.is_active() and not self._has_processed_all():  # noqa: ASYNC110  streams in C signal no acknowledgement
                    await asyncio.sleep(_POLL_SECONDS)
        # If a commit is already running, `commit` would only wait for it instead of starting a new one.
        await self.maybe_wait_for_commit_to_finish()
        await self.commit()

    async def on_partitions_revoked(self, revoked: set[TP]) -> None:
        """Commit first: Faust forgets what was processed since its last commit."""
        if revoked:
            await self.finish()
        await super().on_partitions_revoked(revoked)

    async def on_partitions_assigned(self, assigned: set[TP], generation_id: int = 0) -> None:
        """Start again at the committed offsets."""
        self._delivered.clear()
        self._processed_to.clear()
        self._acked_index.clear()
        self._is_finishing = False
        self._held, self._has_sought = set(), False
        await super().on_partitions_assigned(assigned, generation_id)

    def resume_partitions(self, tps: Iterable[TP]) -> None:
        """Resume changelogs now, and the partitions of agents after the next seek."""
        resumed = set(tps)
        if self._held is not None and (held := {tp for tp in resumed if not self._is_changelog_tp(tp)}):
            self._held |= held
            self._has_sought = False
            resumed -= held
        super().resume_partitions(resumed)

    async def perform_seek(self) -> None:
        """Seek to the committed offsets."""
        await super().perform_seek()
        self._has_sought = True

    def resume_flow(self) -> None:
        """Deliver records again. Faust has just emptied the queues of the agents."""
        if self._held and self._has_sought:
            held, self._held = self._held, None
            self.resume_partitions(held)
        super().resume_flow()

    def _has_processed_all(self) -> bool:
        for tp in self._delivered:
            self._new_offset(tp)
        return not any(self._delivered.values())

    async def _add_gap(self, tp: TP, offset_from: int, offset_to: int) -> None:
        """Do nothing: offsets that were never delivered are not waited for."""

    def _new_offset(self, tp: TP) -> int | None:
        delivered, acked = self._delivered[tp], self._acked_index[tp]
        while delivered and delivered[0] in acked:
            acked.remove(delivered[0])
            self._processed_to[tp] = delivered.popleft() + 1
        # Faust keeps the offsets of `_acked_index` in this list too.
        self._acked[tp].clear()
        return self._processed_to.get(tp)


class CountingTransport(driver.Transport):
    """The transport of `faust_app`.

    Args:
        url, app: as for Faust.
        model: the topic whose replication factor new topics get, unless the app has chosen one.
        replication: the settings of the installation; None if the app has its own.
    """

    Consumer = CountingConsumer

    def __init__(self, url: list[URL], app: AppT, model: str, replication: KafkaReplication | None) -> None:
        super().__init__(url, app)
        self._model = model
        self._replication = replication

    async def _really_create_topic(
        self,
        owner: Service,
        client: aiokafka.AIOKafkaClient,
        topic: str,
        partitions: int,
        replication: int,
        **options: Any,
    ) -> None:
        own: dict[str, Any] = options.pop("config", None) or {}
        configs = own
        if self._replication is not None and replication == self.app.conf.topic_replication_factor:
            if self._replication.factor is None:
                model = await _partitions(client, client.get_random_node(), self._model)
                replication = (
                    len(model[0]["replicas"]) if model else min(replication, len(client.cluster.brokers()))
                )
            min_insync = self._replication.min_insync or max(1, replication - 1)
            configs = {MIN_INSYNC: str(min(min_insync, replication)), **own}
        create = super()._really_create_topic
        try:
            await create(owner, client, topic, partitions, replication, config=configs, **options)
        except InvalidConfigurationError, PolicyViolationError:  # a managed cluster has its own minimum
            await create(owner, client, topic, partitions, replication, config=own, **options)
        await _wait_for_topic(owner, client, topic)


async def _wait_for_topic(owner: Service, client: aiokafka.AIOKafkaClient, topic: str) -> None:
    """Brokers learn of a new topic a moment later. A consumer that asked earlier would get no partitions."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_TOPIC_SECONDS):
            for broker in client.cluster.brokers():
                while not (owner.should_stop or await _partitions(client, broker.nodeId, topic)):  # noqa: ASYNC110  only the broker knows
                    await asyncio.sleep(_POLL_SECONDS)


async def _partitions(client: aiokafka.AIOKafkaClient, broker: int, topic: str) -> list[dict[str, Any]]:
    """The partitions of a topic, as one broker knows them. Empty if it does not respond."""
    try:
        response = await client.send(broker, MetadataRequest([topic], allow_auto_topic_creation=False))
    except KafkaError:
        return []
    return list(response.to_object()["topics"][0]["partitions"])
