"""Tells whether a task that the tables do not show is still on its way to them.

A task only moves forwards: from Django's database or an outbox to the log, and from there to the tables.
So a search in that order cannot miss it.
"""

import asyncio
from typing import Final

from django.db import Error

from tidelog.app import App
from tidelog.client.client import Client
from tidelog.client.freshness import Writes
from tidelog.client.sync import without_await
from tidelog.django.configuration import table_aliases
from tidelog.django.task_results import ResultId
from tidelog.django.task_table import TaskTable
from tidelog.log.postgres.outbox import HoldsLog, Outbox
from tidelog.settings import Settings
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId, queue_of
from tidelog_events.instants import Instant

NEW_MICROSECONDS: Final = 60 * 1_000_000
"""For this long after an enqueue, its transaction may be open, and clocks may differ by as much."""
_SEARCH_SECONDS: Final = 3.0


def may_arrive(app: App, wanted: ResultId) -> bool:
    """False if the tables have caught up with all places where the task could wait. True in an outage."""
    tables = [TaskTable(alias, app.settings.prefix) for alias in table_aliases()]
    try:
        is_in_table = any(table.exists() and table.has(wanted.key) for table in tables)
        return is_in_table or _may_arrive(app.sync_client(), app.settings, wanted)
    except Error, TidelogError, TimeoutError:
        return True


@without_await
async def _may_arrive(client: Client, settings: Settings, wanted: ResultId) -> bool:
    async with asyncio.timeout(_SEARCH_SECONDS):
        for address in settings.outboxes:
            oldest = await _oldest_in_outbox(address, settings)
            if oldest is not None and oldest < wanted.enqueued_at + NEW_MICROSECONDS:
                return True
        queue = None if wanted.has_unknown_queue else queue_of(JobId(wanted.job_id))
        await client.reads.showing(Writes.ALL_ACCEPTED, queue, _SEARCH_SECONDS)
    return False


async def _oldest_in_outbox(address: str, settings: Settings) -> Instant | None:
    try:
        async with await Outbox.open(address, settings.topics.commands) as outbox:
            return (await outbox.status()).oldest
    except HoldsLog:  # another address of the log's database
        return None
