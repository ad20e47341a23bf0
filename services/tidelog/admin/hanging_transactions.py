"""Ends the transactions that hang in an installation's topics, each as its coordinator has decided."""

from collections.abc import Callable

from tidelog.inspection.transactions import LONG_SECONDS
from tidelog.log.port import Log, OpenTransaction, TopicPartition, TransactionEnd
from tidelog.log.topics import Topics


async def end_hanging(
    log: Log, topics: Topics, on_attempt: Callable[[OpenTransaction, TransactionEnd], object]
) -> list[OpenTransaction]:
    """End each hanging transaction whose outcome is known, and return the transactions that stay open."""
    names = [spec.name for spec in topics.specs()]
    unknown: set[TopicPartition] = set()
    # A partition shows only its oldest transaction, so another one may hang behind it.
    while True:
        found = await log.open_transactions(names, LONG_SECONDS)
        hanging = [each for each in found if each.is_hanging and each.tp not in unknown]
        if not hanging:
            return found
        for each in hanging:
            end = await log.end_transaction(each)
            on_attempt(each, end)
            if end is TransactionEnd.UNKNOWN:
                unknown.add(each.tp)
