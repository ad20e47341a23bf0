"""The transactions that stay open, and so hide all later records of their partitions from every reader."""

import asyncio
import logging
import time
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final

from tidelog.log.port import Log, LogError, OpenTransaction, TopicPartition
from tidelog.util.clock import Reminder
from tidelog.util.formatting import first_few, seconds
from tidelog.util.shell import plain, suggest_words

if TYPE_CHECKING:
    from tidelog.log.topics import Topics

LONG_SECONDS: Final = 10.0
"""A transaction is reported if it stays open for this long. Tidelog's own take milliseconds."""
TRANSACTION_RUNBOOK: Final = "docs/runbooks/engine-is-down.md#a-transaction-stays-open"

_logger: Final = logging.getLogger("tidelog.engine")


def describe_open(found: Sequence[OpenTransaction]) -> str:
    """Name the partitions, and the age and the producer of the oldest transaction."""
    oldest = max(found, key=lambda each: each.seconds)
    where = first_few([f"{each.tp.topic}[{each.tp.partition}]" for each in found])
    producer = "a producer that the brokers do not name"
    if oldest.transactional_id is not None:
        producer = f"the producer with the transactional id {plain(oldest.transactional_id)!r}"
    elif oldest.producer_id is not None:
        producer = f"the producer with the id {oldest.producer_id}"
    return (
        f"an open transaction holds back all later records of {where}. It has been open for at least "
        f"{seconds(oldest.seconds)}, and belongs to {producer}"
    )


def advice_for(found: Sequence[OpenTransaction]) -> str:
    """How to end the transactions."""
    hanging = [each for each in found if each.is_hanging]
    if not hanging:
        return (
            "Let its producer commit, or restart that producer. If the transaction outlasts that, look for it"
            " with `find-hanging` of kafka-transactions.sh. More workers or engines do not help."
        )
    (topic, partition), offset, *_ = hanging[0]
    where = ("--topic", topic, "--partition", str(partition), "--start-offset", str(offset))
    abort = suggest_words("kafka-transactions.sh", "--bootstrap-server", "BROKER", "abort", *where)
    others = " Do the same for each one that its `find-hanging` lists." if len(hanging) > 1 else ""
    return (
        "Kafka has forgotten a transaction, as after a power failure, so no restart ends it."
        f" Run {abort}.{others}"
    )


async def holding_jobs(
    log: Log, topics: Topics, partitions: Collection[int], seconds: float
) -> list[OpenTransaction]:
    """The transactions that can hold back the jobs of some partitions, or the replies to their workers."""
    if not partitions:
        return []
    return await log.open_transactions(
        [*topics.partitioned, topics.replies],
        seconds,
        lambda tp: tp.partition in partitions or tp.topic == topics.replies,
    )


class TransactionWatch:
    """Logs the long transactions on all topics of an installation.

    Attributes:
        found: those of the last look. Another thread may read them.
    """

    def __init__(self, log: Log, topics: Topics, seconds: float = LONG_SECONDS) -> None:
        self.found: list[OpenTransaction] = []
        self._log, self._seconds = log, seconds
        self._names = [spec.name for spec in topics.specs()]

    async def run(self) -> None:
        """Watch until this is cancelled."""
        reminder = Reminder()
        began: dict[tuple[TopicPartition, int], float] = {}
        while True:
            try:
                found = await self._log.open_transactions(self._names, self._seconds)
            except LogError:  # the engine meets the same outage, and logs it
                found = []
            now = time.monotonic()
            # The brokers may not tell the age, so it adds up from one look to the next.
            began = {each[:2]: min(now - each.seconds, began.get(each[:2], now)) for each in found}
            self.found = [each._replace(seconds=now - began[each[:2]]) for each in found]
            if found:
                text = f"{describe_open(self.found)}. {advice_for(self.found)}"
                _logger.log(reminder.log_level, "Readers wait, because %s See %s.", text, TRANSACTION_RUNBOOK)
            else:
                await asyncio.sleep(self._seconds)
