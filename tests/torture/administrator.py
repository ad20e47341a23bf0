"""A killed broker can leave a transaction hanging, which no role may end. The runbook's remedy does."""

import asyncio

from tidelog.inspection.transactions import LONG_SECONDS
from tidelog.log.port import LogError


async def end_hanging_transactions(log, topics, counts):
    """Do what `tidelog end-transactions` does, until cancelled."""
    names = [spec.name for spec in topics.specs()]
    while True:
        await asyncio.sleep(LONG_SECONDS)
        try:
            for found in await log.open_transactions(names, LONG_SECONDS):
                if found.is_hanging:
                    counts[f"hanging transactions: {(await log.end_transaction(found)).value}"] += 1
        except LogError:
            continue  # the broker is down again
