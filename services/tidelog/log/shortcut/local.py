"""The shortcut of one process, and the engine's end of it.

No command overtakes one that the log had confirmed. After an offer was made, the engine asks for the end of
`commands`, and it takes the offer only when it has decided everything before that end. Notifications would
not do, since they may be late or lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from functools import partial
from itertools import count
from math import inf
from weakref import WeakKeyDictionary

from tidelog.log.port import (
    UNLOGGED_OFFSET,
    Entrance,
    Log,
    NewRecord,
    Producer,
    Reader,
    Record,
    Shortcut,
    TopicPartition,
    Writer,
)
from tidelog.log.shortcut.mailbox import Mailbox, ReplyCopy
from tidelog.log.shortcut.offers import MAX_BYTES, Offer, OfferingProducer, Offers
from tidelog.util.threads import CallQueue


class LocalShortcut(Shortcut):
    """Connects the threads of this process that use the same log.

    Attributes:
        offers: by the partitions of `commands` that are served here.
        mailboxes: by the topic, the partition and the key of their replies.
        numbers: identifies commands and replies.
    """

    def __init__(self) -> None:
        self.offers: dict[TopicPartition, Offers] = {}
        self.mailboxes: dict[tuple[str, int, bytes | None], Mailbox] = {}
        self.numbers = count(1)

    def producer(self, producer: Producer) -> Producer:
        return OfferingProducer(producer, self.offers.get)

    def reader(self, reader: Reader, replies: TopicPartition, key: bytes) -> Reader:
        address = (*replies, key)
        self.mailboxes[address] = Mailbox(reader, replies, key, partial(self.mailboxes.pop, address, None))
        return self.mailboxes[address]

    def entrance(self, log: Log, commands: TopicPartition, reader: Reader, writer: Writer) -> Entrance:
        return _LocalEntrance(self, log, commands, reader, writer)


class _LocalEntrance(Entrance):
    def __init__(
        self, shortcut: LocalShortcut, log: Log, commands: TopicPartition, reader: Reader, writer: Writer
    ) -> None:
        self._shortcut = shortcut
        self._log = log
        self._commands = commands
        self._reader = reader
        self._writer = writer
        self._uncommitted: list[Offer] = []
        self._decided: list[Offer] = []
        self._last_copies: WeakKeyDictionary[Mailbox, int] = WeakKeyDictionary()
        wake = partial(CallQueue(asyncio.get_running_loop()).call_soon, reader.interrupt)
        self._offers = shortcut.offers[commands] = Offers(wake)

    async def read(self, *, max_records: int, timeout: float) -> list[Record]:
        reader, commands = self._reader, self._commands
        if not (offers := self._offers.waiting()):
            records = await reader.read(max_records=max_records, timeout=timeout)
            if records or not (offers := self._offers.waiting()):
                return records
        if offers[-1].after == inf:
            end = await self._log.followed_end(commands)
            for offer in offers:
                offer.after = min(offer.after, end)
        if is_behind := reader.position(commands) < offers[0].after:
            reader.seek(commands, reader.position(commands))
        # It reads in any case, or a stream of offers would starve the messages of other partitions.
        return await reader.read(max_records=max_records, timeout=timeout if is_behind else 0)

    def take(self, decided_to: int) -> Iterator[Record]:
        for offer in self._offers.waiting():
            if offer.after <= decided_to and self._offers.remove(offer):
                offer.is_taken = True
                self._uncommitted.append(offer)
                for topic, partition, key, value, headers, _ in offer.records:
                    offset = UNLOGGED_OFFSET + next(self._shortcut.numbers)
                    yield Record(topic, partition, offset, key, value, headers)
                self._decided.append(offer)

    def has_taken(self, record: Record) -> bool:
        return self._offers.taken_header in record.headers

    def append(
        self, records: list[NewRecord], *, timeout: float, is_quiet: bool
    ) -> Coroutine[None, None, None]:
        decided, self._decided = self._decided, []
        return self._commit(records, decided, timeout, is_quiet)

    async def _commit(
        self, records: list[NewRecord], decided: list[Offer], timeout: float, is_quiet: bool
    ) -> None:
        copies = self._copy_replies(records)
        append = self._writer.append_quietly if is_quiet else self._writer.append
        await append(records, timeout=timeout)
        for offer in decided:
            offer.settle(is_committed=True)
        del self._uncommitted[: len(decided)]
        for mailbox, copy in copies:
            mailbox.deliver(copy)

    def _copy_replies(self, records: list[NewRecord]) -> list[tuple[Mailbox, ReplyCopy]]:
        """Copy the replies to this process, and mark their originals in `records`."""
        copies, find = [], self._shortcut.mailboxes.get
        for index, record in enumerate(records):
            if (mailbox := find(record[:3])) is not None:
                previous = self._last_copies.pop(mailbox, 0)
                if len(record.value or b"") <= MAX_BYTES:
                    number = self._last_copies[mailbox] = next(self._shortcut.numbers)
                    copy = ReplyCopy(record, self._commands.partition, number, previous)
                    records[index] = copy.original()
                    copies.append((mailbox, copy))
        return copies

    def close(self) -> None:
        if self._shortcut.offers.get(self._commands) is self._offers:
            del self._shortcut.offers[self._commands]
        for offer in (*self._uncommitted, *filter(self._offers.remove, self._offers.waiting())):
            offer.settle(is_committed=False)
