"""Sends records to the log. Records that concurrent calls send at the same time share one append.

While an append is in flight the next one fills up, so appends grow with the load.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from tidelog.client.errors import ClientClosed
from tidelog.log.port import Fenced, LogUnavailable, NewRecord, OutcomeUnknown, Writer, join_commands
from tidelog.util.formatting import three_digits
from tidelog_events.bounds import MAX_REPLY_BYTES
from tidelog_events.codec import MAX_ARRAY

_logger = logging.getLogger("tidelog.client.sender")

MAX_APPEND_RECORDS: Final = MAX_ARRAY
MAX_APPEND_BYTES: Final = 4 * 1024 * 1024
APPEND_TIMEOUT: Final = 5.0
"""In seconds. Also the timeout of a client's transactions, because engines cannot read past an open one.

Kafka's brokers check for expired transactions only every 10 s. If a client dies during a transaction, engines
are blocked until a broker aborts it.
"""
_MAX_WAITING_CALLS: Final = 10_000
_RETRY_INTERVAL: Final = 0.2


class Appender(Protocol):
    """A producer, or a transactional writer."""

    async def append(
        self, records: Sequence[NewRecord], *, timeout: float, is_durable: bool = True
    ) -> object: ...

    async def close(self) -> None: ...


@dataclass(slots=True, eq=False)
class _PendingSend:
    """The records of one call. They go into the same append."""

    what: str
    records: Sequence[NewRecord]
    repeat: Callable[[], bool]
    is_durable: bool
    size: int
    done: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    error: LogUnavailable | None = None
    """Why the last append failed."""
    unknown: OutcomeUnknown | None = None
    """Set after an append that may have written the records."""

    def complete(self, error: BaseException | None = None) -> None:
        if self.done.done():  # the caller has given up
            return
        if error is None:
            self.done.set_result(None)
        else:
            self.done.set_exception(error)


def _joined(sends: list[_PendingSend]) -> list[NewRecord]:
    """Put commands into arrays. Those of one call and partition stay in one array, if they fit into one."""
    groups: list[list[NewRecord]] = [[]]
    size = 0
    for pending in sends:
        with_commas = pending.size + len(pending.records)
        if size + with_commas >= MAX_REPLY_BYTES:
            groups.append([])
            size = 0
        groups[-1] += pending.records
        size += with_commas
    return [record for group in groups for record in join_commands(group)]


class Sender:
    """Queues records for a producer or a writer. `close` also closes the producer or writer.

    Args:
        appender: writes the records.
        max_waiting: how many calls can be in the queue. Further calls wait until there is room.
        close_timeout: seconds that `close` waits for the append in flight.
    """

    def __init__(
        self, appender: Appender, *, max_waiting: int = _MAX_WAITING_CALLS, close_timeout: float = 0.0
    ) -> None:
        self._appender = appender
        self._close_timeout = close_timeout
        self._waiting: deque[_PendingSend] = deque()
        self._in_flight: list[_PendingSend] = []
        self._places = asyncio.Semaphore(max_waiting)
        self._wake = asyncio.Event()
        self._is_closed = False
        self._task = asyncio.create_task(self._run(), name="tidelog client sender")

    async def send(
        self,
        what: str,
        records: Sequence[NewRecord],
        *,
        timeout: float,
        repeat: Callable[[], bool] = lambda: True,
        is_durable: bool = True,
    ) -> None:
        """Return once the log has the records.

        A failed append is repeated until the timeout. A cancelled call withdraws its records unless they are
        in flight.

        Args:
            what: the call, for error messages.
            records: they are written in this order, in one append.
            timeout: in seconds.
            repeat: called after an append with an unknown outcome. Returns whether to send the records again.
            is_durable: as for `Producer.append`.

        Raises:
            LogUnavailable: nothing was sent.
            OutcomeUnknown: the log may have the records.
            ClientClosed: the sender was closed before or during the call.
            LogError: the log rejected the records.
        """
        size = sum(len(record.value or b"") for record in records)
        pending = _PendingSend(what, records, repeat, is_durable, size)
        try:
            async with asyncio.timeout(timeout), self._places:
                if self._is_closed:
                    raise ClientClosed(f"The client was closed: {what} was not sent.")
                self._waiting.append(pending)
                self._wake.set()
                await pending.done
        except TimeoutError:
            if pending.unknown or pending in self._in_flight:
                raise OutcomeUnknown(
                    f"The log did not confirm {what} within {three_digits(timeout)} s."
                ) from None
            reason = pending.error or "the log is overloaded"
            raise LogUnavailable(
                f"The log did not accept {what} within {three_digits(timeout)} s. Nothing was sent: {reason}"
            ) from None

    async def close(self) -> None:
        """Stop. Waiting calls raise `ClientClosed`. An interrupted append may have written its records."""
        self._is_closed = True
        self._wake.set()
        await asyncio.wait([self._task], timeout=self._close_timeout)
        self._task.cancel()
        await asyncio.wait([self._task], timeout=APPEND_TIMEOUT)
        for pending in (*self._in_flight, *self._waiting):
            if pending in self._in_flight or pending.unknown:
                message = f"The client was closed while sending {pending.what}. The log may have it."
            else:
                message = f"The client was closed: {pending.what} was not sent."
            pending.complete(ClientClosed(message))
        await self._appender.close()

    async def _run(self) -> None:
        while not self._is_closed:
            self._in_flight = self._next_append()
            if not self._in_flight:
                self._wake.clear()
                await self._wake.wait()
            elif not await self._append(self._in_flight):
                self._in_flight = []
                await asyncio.sleep(_RETRY_INTERVAL)

    def _next_append(self) -> list[_PendingSend]:
        sends: list[_PendingSend] = []
        count = size = 0
        while self._waiting:
            pending = self._waiting[0]
            if not pending.done.done():  # otherwise the caller has given up
                count += len(pending.records)
                size += pending.size
                if sends and (count > MAX_APPEND_RECORDS or size > MAX_APPEND_BYTES):
                    break
                sends.append(pending)
            self._waiting.popleft()
        return sends

    async def _append(self, sends: list[_PendingSend]) -> bool:
        """Append once. If the log is unavailable, requeue the records to retry and return False."""
        records = _joined(sends)
        is_durable = any(pending.is_durable for pending in sends)
        error: Exception | None = None
        try:
            await self._appender.append(records, timeout=APPEND_TIMEOUT, is_durable=is_durable)
        except (LogUnavailable, OutcomeUnknown) as failure:
            _logger.info("An append of %d records failed: %s", len(records), failure)
            for pending in reversed(sends):
                if isinstance(failure, LogUnavailable):
                    pending.error = failure
                else:
                    pending.unknown = failure
                if pending.unknown and not pending.repeat():
                    pending.complete(pending.unknown)
                else:
                    self._waiting.appendleft(pending)
            return False
        except Exception as failure:  # noqa: BLE001 - the callers raise it, and this task continues
            error = failure
        for pending in sends:
            pending.complete(error)
        return True


class TransactionalAppender:
    """Appends in transactions. It opens a writer for the first one, and a new writer after a failure.

    Opening a writer aborts the transaction that the previous one left open.
    """

    def __init__(self, open_writer: Callable[[], Awaitable[Writer]]) -> None:
        self._open_writer = open_writer
        self._writer: Writer | None = None

    async def append(
        self,
        records: Sequence[NewRecord],
        *,
        timeout: float,
        is_durable: bool = True,  # noqa: ARG002  a transaction always is
    ) -> None:
        """Like `Writer.append`, but raises `LogUnavailable` instead of `Fenced`: nothing was written."""
        if self._writer is None:
            self._writer = await self._open_writer()
        try:
            await self._writer.append(records, timeout=timeout)
        except LogUnavailable:
            raise
        except Fenced as error:
            await self.close()
            raise LogUnavailable(
                f"The log aborted a transaction that was open for {APPEND_TIMEOUT:g} s. "
                f"Was the process suspended? ({error})"
            ) from error
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        """Close the writer. The next append opens a new one."""
        writer, self._writer = self._writer, None
        if writer is not None:
            await writer.close()
