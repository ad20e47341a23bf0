"""Runs a test of lists twice: on the memory of its harness, and on the SQL of an installation.

The second run applies the harness's events to real tables before each read. So it keeps virtual time.
"""

import asyncio
from collections import Counter
from contextlib import closing
from itertools import groupby
from operator import attrgetter

import pytest
from tests.projections.story import batch_of
from tests.providers.postgres import create_database, drop_database, template_with

from tidelog.testing.client import VirtualReadModel
from tidelog.util.threads import LoopThread
from tidelog_projections.projection import Projection
from tidelog_projections.read.jobs import JobFilter

_QUERIES = (
    *("job", "page", "among", "having", "waiters", "children", "earlier_states"),
    *("steps", "members", "workflow", "workflow_jobs", "positions", "key_controls", "key_traces", "tagged"),
)
_COUNT_USAGE = "INSERT INTO tidelog.usage_coverage (partition) SELECT generate_series(0, 11)"
_AMONG = VirtualReadModel.among


class _Tables:
    """The tables of one harness. They have their own event loop, which also suits a `SyncHarness`."""

    def __init__(self, server):
        self._server = server
        self._applied = Counter()
        self._thread = LoopThread("tables")
        self._thread.start(asyncio.Event().wait)
        self._wait_for(self._open())

    def close(self):
        self._wait_for(self._projection.close())
        self._wait_for(drop_database(self._server, self._dsn))
        self._thread.cancel()
        self._thread.ended.exception(30)

    def in_place_of(self, name):
        async def query(model, *arguments, **options):
            self._apply(model._engine.current_ledger().events)  # noqa: SLF001
            found = self._wait_for(getattr(self._projection, name)(*arguments, **options))
            if name == "page":
                assert found.jobs == await _AMONG(model, JobFilter(), [job.job_id for job in found.jobs])
            return found

        return query

    async def _open(self):
        self._dsn = await create_database(self._server, await template_with(self._server, "tables"))
        self._projection = await Projection.connect(self._dsn)
        await self._projection.read(lambda connection: connection.execute(_COUNT_USAGE))

    def _apply(self, events):
        new = [event for event in events if event.sequence >= self._applied[event.partition]]
        for partition, part in groupby(sorted(new, key=attrgetter("partition")), attrgetter("partition")):
            position = self._wait_for(self._projection.apply(batch_of(list(part))))
            self._applied[partition] = position.sequence + 1

    def _wait_for(self, work):
        """It blocks, so that a read takes no turn of the harness's event loop, as in memory."""
        return asyncio.run_coroutine_threadsafe(work, self._thread.loop).result(60)


@pytest.fixture(params=["harness", "postgres"])
def read_model(request, monkeypatch):
    """Where the client of the test's harness reads."""
    if request.param == "harness":
        yield request.param
        return
    with (
        closing(_Tables(request.getfixturevalue("postgres_server"))) as tables,
        monkeypatch.context() as patch,
    ):
        for name in _QUERIES:
            patch.setattr(VirtualReadModel, name, tables.in_place_of(name))
        yield request.param
