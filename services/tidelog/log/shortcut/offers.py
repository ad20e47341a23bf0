"""The sender's end of the shortcut: offers commands to the engine, and appends those that it does not commit.

Only appends that need not be durable are offered. Their senders repeat them if no reply arrives, so they may
be lost with this process, and they may be decided twice.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Sequence
from math import inf
from typing import Final

from tidelog.log.adapter import value_bytes, wait_for_signal
from tidelog.log.port import LogUnavailable, NewRecord, OutcomeUnknown, Producer, TopicPartition
from tidelog.util.threads import CallQueue

MAX_BYTES: Final = 64 * 1024
"""Larger appends and replies go through the log. Their time depends on their bytes, not on round trips."""
_PATIENCE_SECONDS: Final = 0.25
"""The longest wait for the engine. The sender's next commands wait too, even those for other partitions."""
_PAUSE_SECONDS: Final = 2.0
"""For how long a sender uses only the log after it has waited in vain."""


class Offer:
    """The commands of one append.

    Attributes:
        after: the end offset of `commands` at a moment after the offer was made. Infinite until it is known.
        is_taken: whether the engine has begun to decide the commands.
        is_committed: whether the log has confirmed their decisions.
        settled: is set when the engine has finished with the offer, with or without a commit.
    """

    def __init__(self, records: Sequence[NewRecord], sender: CallQueue) -> None:
        self.records = records
        self.after = inf
        self.is_taken = self.is_committed = False
        self.settled = asyncio.Event()
        self._sender = sender

    def settle(self, *, is_committed: bool) -> None:
        """Wake the sender, from the engine's thread."""
        self.is_committed = is_committed
        self._sender.call_soon(self.settled.set)


class Offers:
    """The offers that wait for a partition, at most one of each sender. Threads share it without a lock.

    Attributes:
        taken_header: marks commands in the log that the engine has taken from here. It skips them.
            If their commit fails, the next term decides them, before the sender's later commands.
    """

    def __init__(self, wake_engine: Callable[[], object]) -> None:
        self.taken_header = "taken-by", secrets.token_hex(8).encode()
        self._waiting: dict[Offer, bool] = {}
        self._wake_engine = wake_engine

    def add(self, offer: Offer) -> None:
        """Make an offer."""
        self._waiting[offer] = True
        self._wake_engine()

    def remove(self, offer: Offer) -> bool:
        """Take or withdraw an offer. This is atomic, so only the engine or only the sender gets True."""
        return self._waiting.pop(offer, False)

    def waiting(self) -> list[Offer]:
        """The offers that wait now, the oldest first."""
        return list(self._waiting.copy())


class OfferingProducer(Producer):
    """Tries the shortcut before `producer`. `find` returns None if no engine here serves a partition."""

    def __init__(self, producer: Producer, find: Callable[[TopicPartition], Offers | None]) -> None:
        self._producer = producer
        self._find = find
        self._calls = CallQueue(asyncio.get_running_loop())
        self._paused_until = -inf

    async def append(self, records: Sequence[NewRecord], *, timeout: float, is_durable: bool = True) -> None:
        if is_durable or (offers := self._offers_for(records)) is None:
            await self._producer.append(records, timeout=timeout, is_durable=is_durable)
            return
        offers.add(offer := Offer(records, self._calls))
        try:
            is_settled = await wait_for_signal(offer.settled, _PATIENCE_SECONDS)
        finally:
            is_withdrawn = offers.remove(offer)
        if not is_settled:
            self._paused_until = time.monotonic() + _PAUSE_SECONDS
        if offer.is_committed:
            return
        if not is_withdrawn:
            records = [each._replace(headers=(*each.headers, offers.taken_header)) for each in records]
        try:
            await self._producer.append(records, timeout=timeout, is_durable=False)
        except LogUnavailable as error:
            if offer.is_taken:
                raise OutcomeUnknown(f"The engine may have committed the commands. {error}") from error
            raise

    def _offers_for(self, records: Sequence[NewRecord]) -> Offers | None:
        """An append to several partitions stays whole, since one may hold the parent of a job in another."""
        if time.monotonic() < self._paused_until:
            return None
        places = {record[:2] for record in records}
        if len(places) != 1 or value_bytes(records) > MAX_BYTES:
            return None
        return self._find(TopicPartition(*places.pop()))

    async def close(self) -> None:
        self._paused_until = inf
        await self._producer.close()
