"""Appending in transactions, under the fence of a transactional id."""

import asyncio
import math
from collections.abc import Sequence
from enum import Enum, auto

import aiokafka
from aiokafka import AIOKafkaProducer
from aiokafka.errors import InvalidProducerEpoch, KafkaError, ProducerFenced

from tidelog.log.adapter import check_sizes, value_bytes
from tidelog.log.kafka.admin import KafkaAdmin
from tidelog.log.kafka.connection import CLOSE_SECONDS, Connection, logger, stop
from tidelog.log.kafka.patches.producer import retrieve_errors
from tidelog.log.kafka.producer import MAX_BATCH_BYTES, MAX_REQUEST_BYTES, append_error, confirm, send
from tidelog.log.port import (
    MAX_RECORD_BYTES,
    Fenced,
    GroupOffsets,
    LogError,
    NewRecord,
    OutcomeUnknown,
    Writer,
)
from tidelog.util.formatting import byte_size

_MAX_FOREIGN_BYTES = 100_000_000
"""The limit for the application's topics. By default, a broker hangs up on a request of over 100 MiB."""
_ABORT_SECONDS = 3.0
_RETRY_BACKOFF_MS = 2
"""Brokers may reject the first records of a transaction, and its commit, while they still finish the one
before. aiokafka retries after 100 ms by default, which made a transaction three times as long."""


class _State(Enum):
    """What a writer can do. It is checked here, because aiokafka raises AssertionErrors for wrong use."""

    READY = auto()
    APPENDING = auto()
    FAILED = auto()
    CLOSED = auto()


class KafkaWriter(Writer):
    """A transactional producer. After any error from a broker it cannot be used again.

    Invalid records raise an error before anything is sent, so the writer stays usable. Readers see a
    committed transaction within milliseconds, one partition after the other.
    """

    has_several_requests = True

    def __init__(
        self, connection: Connection, admin: KafkaAdmin, client: AIOKafkaProducer, transactional_id: str
    ) -> None:
        self._connection = connection
        self._admin = admin
        self._client = client
        self._name = f"the writer {transactional_id!r}"
        self._state = _State.READY
        self._error: LogError | None = None

    @classmethod
    async def open(
        cls, connection: Connection, admin: KafkaAdmin, transactional_id: str, transaction_seconds: float
    ) -> KafkaWriter:
        """Connect, fence earlier writers and abort their transaction. Raises `LogUnavailable`."""
        client = AIOKafkaProducer(
            **connection.options(),
            transactional_id=transactional_id,
            transaction_timeout_ms=math.ceil(transaction_seconds * 1_000),
            acks="all",
            compression_type=connection.codec,
            retry_backoff_ms=_RETRY_BACKOFF_MS,
            max_batch_size=MAX_BATCH_BYTES,
            max_request_size=MAX_REQUEST_BYTES,
        )
        await connection.start(client, f"opening the writer {transactional_id!r}")
        return cls(connection, admin, client, transactional_id)

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._state is _State.CLOSED

    async def append(self, records: Sequence[NewRecord], *, timeout: float) -> None:
        await self.append_and_commit(records, "", {}, timeout=timeout)

    async def append_and_commit(
        self, records: Sequence[NewRecord], group: str, offsets: GroupOffsets, *, timeout: float
    ) -> None:
        self._check_state()
        if not records and not offsets:
            return
        check_sizes(records, _MAX_FOREIGN_BYTES if group else MAX_RECORD_BYTES)
        self._state = _State.APPENDING
        traffic = self._connection.traffic
        try:
            # A transaction that waited for the throttle would block readers, and Kafka might abort it.
            await self._client.client.wait_out_throttle()
            deadline = asyncio.get_running_loop().time() + timeout
            with self._connection.explain_errors(f"{self._name} was appending"):
                async with asyncio.timeout_at(deadline):
                    await self._admin.check_records(records)
        except BaseException:
            self._finish()  # nothing was sent yet
            raise
        try:
            async with asyncio.timeout_at(deadline):
                transaction = self._run_transaction(records, group, offsets)
                await traffic.transactions.measure(transaction, value_bytes(records))
        except TimeoutError:
            answer = self._connection.timeout_cause(self._client)
            if answer is None and traffic.is_slow:
                answer = f"The network is slow, maybe too slow for {byte_size(value_bytes(records))}."
            what = "did not respond to" if answer is None else "did not confirm the records of"
            raise self._fail(
                OutcomeUnknown(
                    f"{self._connection.address} {what} {self._name} within {timeout:g} s. The"
                    f" transaction may have been committed. {answer or ''}".rstrip()
                )
            ) from None
        except OutcomeUnknown as unknown:
            raise self._fail(unknown) from unknown.__cause__
        except KafkaError as error:
            self._admin.forget_topics(records)
            raise self._fail(append_error(self._connection.address, self._name, error, records)) from error
        except BaseException:
            self._fail(OutcomeUnknown(f"An append of {self._name} was interrupted."))
            raise
        if traffic.throttle_seconds:
            traffic.transactions.shrink()  # to one Produce request, so that no pause falls into a transaction
        self._finish()

    async def close(self) -> None:
        if self._state is _State.CLOSED:
            return
        # A failed writer has nothing left to deliver.
        seconds = CLOSE_SECONDS if self._state is _State.READY else 0
        self._state = _State.CLOSED
        await stop(self._client, seconds=seconds)
        retrieve_errors(self._client)

    async def _run_transaction(self, records: Sequence[NewRecord], group: str, offsets: GroupOffsets) -> None:
        await self._client.begin_transaction()
        # aiokafka commits even if a broker has rejected a batch, so wait for all of them first.
        sent = await send(self._client, records, self._connection.compression, is_transactional=True)
        try:
            await confirm(sent)
            if offsets:
                noted = {aiokafka.TopicPartition(*tp): tuple(each) for tp, each in offsets.items()}
                await self._client.send_offsets_to_transaction(noted, group)
        except KafkaError as error:
            if not isinstance(error, ProducerFenced):
                await self._abort()
            raise
        try:
            await self._client.commit_transaction()
        except (ProducerFenced, InvalidProducerEpoch) as error:
            # aiokafka repeats a commit whose response was lost, for example because the broker crashed. If
            # the first one succeeded, the repeated one may fail like this.
            raise OutcomeUnknown(
                f"{self._connection.address} no longer accepts records from {self._name}. Its last"
                f" transaction may have been committed: {error}"
            ) from error
        if self._client.client.has_unanswered_commit:
            # The request may still arrive, and would then commit a part of the next transaction (KIP-890).
            # A new writer has a new epoch, which makes it harmless.
            raise OutcomeUnknown(
                f"{self._connection.address} did not confirm a commit of {self._name}. The transaction may"
                " have been committed."
            )

    async def _abort(self) -> None:
        """Abort the transaction now, because readers wait for its end."""
        try:
            async with asyncio.timeout(_ABORT_SECONDS):
                await self._client.abort_transaction()
        except (TimeoutError, KafkaError, AssertionError) as error:
            # aiokafka raises an AssertionError if the producer was fenced.
            logger.debug("%s could not abort its transaction: %r", self._name, error)

    def _check_state(self) -> None:
        if self._state is _State.CLOSED:
            raise self._connection.closed()
        if self._state is _State.APPENDING:
            raise LogError(f"Another task is appending with {self._name}. Wait for that append to finish.")
        if isinstance(self._error, Fenced):
            raise Fenced(str(self._error))
        if self._error is not None:
            raise OutcomeUnknown(f"An append of {self._name} failed. Open a new writer. {self._error}")

    def _finish(self) -> None:
        if self._state is not _State.CLOSED:  # it may have been closed while appending
            self._state = _State.READY

    def _fail(self, error: LogError) -> LogError:
        if self._state is not _State.CLOSED:
            self._state = _State.FAILED
        self._error = error
        return error
