"""A killed broker can leave a transaction hanging, which no role may end. The runbook's remedy does."""

import asyncio
from contextlib import suppress

from tidelog.admin.hanging_transactions import end_hanging
from tidelog.inspection.transactions import LONG_SECONDS
from tidelog.log.port import LogError


async def end_hanging_transactions(log, topics, counts):
    """Do what `tidelog end-transactions` does, until cancelled."""

    def count(_found, end):
        counts[f"hanging transactions: {end.value}"] += 1

    while True:
        await asyncio.sleep(LONG_SECONDS)
        with suppress(LogError):  # the broker is down again
            await end_hanging(log, topics, count)
