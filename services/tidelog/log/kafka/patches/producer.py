"""What Tidelog changes in aiokafka's producer."""

import asyncio
from itertools import chain

from aiokafka import AIOKafkaProducer
from aiokafka.producer.message_accumulator import BatchBuilder

from tidelog.log.kafka.patches.batch_format import compress_batch


class FastBatchBuilder(BatchBuilder):  # type: ignore[misc]  # aiokafka has no types
    """Compresses with `codec` at level 1. aiokafka always takes 9 for gzip and lz4, and 3 for zstd."""

    codec: str
    _compressed: bytearray | None = None

    def _build(self) -> bytearray:
        if self._compressed is None:
            self._compressed = compress_batch(super()._build(), self.codec)
        return self._compressed


def end_transactions(producer: AIOKafkaProducer) -> None:
    """Let a started producer append without transactions, under the id and epoch of its transactional id."""
    producer._txn_manager.transactional_id = None


def retrieve_errors(producer: AIOKafkaProducer) -> None:
    """Mark the errors of a closed producer as seen.

    When a writer is fenced, aiokafka stores the error in futures that nobody awaits. asyncio would log each
    one with a traceback.
    """
    manager, accumulator = producer._txn_manager, producer._message_accumulator
    futures: list[asyncio.Future[object] | None] = [manager.wait_for_transaction_end()]
    for batch in chain(*accumulator._batches.values(), accumulator._pending_batches):
        futures += batch.future, batch._drain_waiter
    for future in futures:
        if future is not None and future.done() and not future.cancelled():
            future.exception()
