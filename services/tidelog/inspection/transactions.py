"""The transactions that stay open, and so hide all later records of their partitions from every reader."""

import asyncio
import logging
import time
from collections.abc import Collection, Sequence
from contextlib import aclosing
from typing import Final

from tidelog.inspection.lag import LOG_TIMEOUT
from tidelog.log.port import Isolation, Log, LogError, LogUnavailable, OpenTransaction, TopicPartition
from tidelog.log.scan import scan
from tidelog.log.tail import newest_records
from tidelog.log.topics import TRANSACTION_STATE, Topics
from tidelog.util.clock import Reminder
from tidelog.util.formatting import first_few, seconds
from tidelog.util.shell import plain, suggest, suggest_words

LONG_SECONDS: Final = 10.0
"""A transaction is reported if it stays open for this long. Tidelog's own take milliseconds."""
_COMMIT_SECONDS: Final = 0.25
"""The transactions of healthy engines end within this time, so a takeover need not ask whose they are."""
TRANSACTION_RUNBOOK: Final = "docs/runbooks/engine-is-down.md#a-transaction-stays-open"
_UNKNOWN_RUNBOOK: Final = "docs/runbooks/engine-is-down.md#if-the-outcome-is-unknown"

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
    command = f"{suggest('end-transactions')} as an administrator of Kafka"
    if not any(each.is_hanging for each in found):
        return (
            "Let its producer commit, or restart that producer. If the transaction outlasts that, run"
            f" {command}. More workers or engines do not help."
        )
    return (
        f"Kafka has forgotten a transaction, as after a crash of a broker. Run {command}. Do not abort the"
        " transaction with Kafka's own tool, because its other partitions may have committed it."
    )


def describe_left(found: Sequence[OpenTransaction]) -> str:
    """What to do about the transactions that `tidelog end-transactions` has not ended."""
    hanging = [each for each in found if each.is_hanging]
    if not hanging:
        return (
            f"Readers still wait, because {describe_open(found)}. It is not known to hang: its producer may"
            f" still end it, or this user may not describe it ({TRANSACTION_RUNBOOK})."
        )
    (topic, partition), offset, *_ = hanging[0]
    where = ("--topic", topic, "--partition", str(partition), "--start-offset", str(offset))
    abort = suggest_words("kafka-transactions.sh", "--bootstrap-server", "BROKER", "abort", *where)
    return (
        f"The topic {TRANSACTION_STATE} does not prove the outcome of the transaction in"
        f" {topic}[{partition}], or this user may not describe that topic. If an administrator gets this"
        f" error too, the last resort is {abort}. That loses the transaction's records in this partition,"
        f" even if its other partitions have committed it, so read {_UNKNOWN_RUNBOOK} first."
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


async def check_abort_has_ended(log: Log, topics: Topics, partition: int) -> None:
    """Raise `LogUnavailable` if the aborted last transaction of a partition's engine may still be open.

    Kafka ends all open records of a producer with its next marker. So if the marker of an abort was lost,
    the next owner's first commit would publish replies and messages of decisions that never took effect.
    Call this after the fence, and before the first write.
    """
    outputs = [topics.links, topics.replies, topics.rejects]
    found = await log.open_transactions(outputs, _COMMIT_SECONDS)
    # With the ACLs of an engine, the brokers do not name the producers of all these topics.
    suspects = {each.tp for each in found if each.is_hanging or each.transactional_id is None}
    if not suspects or not await _ends_with_abort(log, TopicPartition(topics.state, partition)):
        return
    if found := await log.open_transactions(outputs, LONG_SECONDS, suspects.__contains__):
        raise LogUnavailable(
            f"The last transaction of partition {partition} was aborted, but {describe_open(found)}."
            f" {advice_for(found)} See {TRANSACTION_RUNBOOK}."
        )


async def _ends_with_abort(log: Log, state: TopicPartition) -> bool:
    """Whether there are records after the last committed one."""
    last = (await newest_records(log, [state], timeout=LOG_TIMEOUT)).get(state)
    begin = None if last is None else last.offset + 1
    end = await log.end_offset(state, Isolation.UNCOMMITTED)
    async with aclosing(scan(log, state, end, begin=begin, isolation=Isolation.UNCOMMITTED)) as parts:
        return await anext(parts, None) is not None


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
