"""Tells whether a task that the tables do not show is still on its way to them.

A task only moves forwards: from Django's database or an outbox to the log, and from there to the tables.
So a search in that order cannot miss it.
"""

import asyncio
from typing import Final

from django.db import Error

from tidelog.app import App
from tidelog.client.client import Client
from tidelog.client.sync import without_await
from tidelog.django.configuration import table_aliases
from tidelog.django.task_results import ResultId
from tidelog.django.task_table import TaskTable
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId, queue_of

NEW_MICROSECONDS: Final = 60 * 1_000_000
"""For this long after an enqueue, its transaction may be open, and clocks may differ by as much."""
_SEARCH_SECONDS: Final = 3.0


def may_arrive(app: App, wanted: ResultId) -> bool:
    """False if the tables have caught up with all places where the task could wait. True in an outage."""
    tables = [TaskTable(alias, app.settings.prefix) for alias in table_aliases()]
    try:
        is_in_table = any(table.exists() and table.has(wanted.key) for table in tables)
        return is_in_table or not _has_caught_up(app.sync_client(), wanted)
    except Error, TidelogError, TimeoutError:
        return True


@without_await
async def _has_caught_up(client: Client, wanted: ResultId) -> bool:
    """Unlike `Client.get`, it takes an outbox that it may not read for one that has the task."""
    queue = None if wanted.has_unknown_queue else queue_of(JobId(wanted.job_id))
    async with asyncio.timeout(_SEARCH_SECONDS):
        return await client.reads.await_all_writes(queue, _SEARCH_SECONDS)
