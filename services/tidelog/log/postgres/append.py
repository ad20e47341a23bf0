"""The producer and the writer of the log in Postgres. Each append is one statement."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter
from typing import Final

from tidelog.log.adapter import check_sizes, missing_key
from tidelog.log.port import (
    Cleanup,
    Fenced,
    LogError,
    LogUnavailable,
    NewRecord,
    OutcomeUnknown,
    Producer,
    Writer,
)
from tidelog.log.postgres.session import Session
from tidelog.log.postgres.topics import TopicCatalog

_APPEND: Final = "CALL tidelog_log.append_and_notify($1, $2, $3, $4, $5, $6, $7, $8, $9, NULL)"
_APPEND_ONE: Final = "CALL tidelog_log.append_one_and_notify($1, $2, $3, $4, $5)"


def encode_headers(headers: tuple[tuple[str, bytes], ...]) -> bytes | None:
    """Encode headers for the table, as readable JSON. Latin-1 has a character for each byte."""
    if not headers:
        return None
    return json.dumps([[name, value.decode("latin-1")] for name, value in headers]).encode("ascii")


def decode_headers(stored: bytes | None) -> tuple[tuple[str, bytes], ...]:
    """Decode what `encode_headers` returned."""
    if stored is None:
        return ()
    return tuple((name, value.encode("latin-1")) for name, value in json.loads(stored))


class _Appender:
    def __init__(self, session: Session, topics: TopicCatalog) -> None:
        self._session = session
        self._topics = topics

    async def append(
        self,
        records: Sequence[NewRecord],
        *,
        timeout: float,
        is_durable: bool = True,
        writer: str | None = None,
        epoch: int | None = None,
    ) -> bool:
        """Append records in one transaction.

        Returns False if the writer is fenced: a newer one was opened, or Postgres has crashed.
        """
        check_sizes(records)
        partition_ids: list[int] = []
        notified_ids: set[int] = set()
        are_compacted: list[bool] = []
        for (name, partition), neighbours in groupby(records, itemgetter(0, 1)):
            topic = await self._topics.find(name)
            partition_id, is_compacted = topic.partition_id(partition), topic.cleanup is Cleanup.COMPACT
            keys = [record.key for record in neighbours]
            if is_compacted and None in keys:
                raise missing_key(name)
            partition_ids += [partition_id] * len(keys)
            are_compacted += [is_compacted] * len(keys)
            if not is_compacted:  # no reader waits for new records of compacted topics
                notified_ids.add(partition_id)
        if len(records) == 1 and writer is None and not are_compacted[0]:
            _, _, key, value, headers = records[0]
            one = (_APPEND_ONE, partition_ids[0], key, value, encode_headers(headers), is_durable)
            await self._session.run_once(lambda connection: connection.fetchval(*one), timeout=timeout)
            return True
        headers_of = [record.headers for record in records]
        arguments = (
            writer,
            epoch,
            partition_ids,
            are_compacted,
            [record.key for record in records],
            [record.value for record in records],
            [*map(encode_headers, headers_of)] if any(headers_of) else [],  # `unnest` pads [] with NULLs
            list(notified_ids),
            is_durable,
        )
        is_appended: bool = await self._session.run_once(
            lambda connection: connection.fetchval(_APPEND, *arguments), timeout=timeout
        )
        return is_appended


class PostgresProducer(Producer):
    """Appends without a fence. Each append is one transaction."""

    def __init__(self, session: Session, topics: TopicCatalog) -> None:
        self._appender = _Appender(session, topics)
        self._is_closed = False

    async def append(self, records: Sequence[NewRecord], *, timeout: float, is_durable: bool = True) -> None:
        if self._is_closed:
            raise LogUnavailable("This producer is closed. Open another one.")
        if records:
            await self._appender.append(records, timeout=timeout, is_durable=is_durable)

    async def close(self) -> None:
        self._is_closed = True


class PostgresWriter(Writer):
    """Appends while its epoch is the newest one of its transactional id."""

    def __init__(self, session: Session, topics: TopicCatalog, transactional_id: str, epoch: int) -> None:
        self._appender = _Appender(session, topics)
        self._transactional_id = transactional_id
        self._epoch = epoch
        self._end: LogError | None = None

    async def append(self, records: Sequence[NewRecord], *, timeout: float) -> None:
        if self._end is not None:
            raise type(self._end)(*self._end.args)  # a new one, without the old traceback
        if not records:
            return
        try:
            is_appended = await self._appender.append(
                records, timeout=timeout, writer=self._transactional_id, epoch=self._epoch
            )
        except asyncio.CancelledError:
            self._end = OutcomeUnknown(
                f"An append of the writer {self._transactional_id!r} was cancelled. The records may have"
                " been committed. Open a new writer, then read the log to check."
            )
            raise
        except OutcomeUnknown as error:
            self._end = error
            raise
        if not is_appended:
            self._end = Fenced(
                f"A newer writer was opened for {self._transactional_id!r}, or Postgres has crashed. Nothing"
                " was appended. This writer cannot append again."
            )
            raise self._end

    async def close(self) -> None:
        self._end = self._end or LogUnavailable(
            f"This writer of {self._transactional_id!r} is closed. Open another one."
        )
