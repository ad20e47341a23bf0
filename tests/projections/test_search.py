"""A search in payloads shares its event loop."""

import asyncio
from itertools import groupby

from tests.projections.story import Story, batch_of

from tidelog_projections.projection import Projection
from tidelog_projections.read import payloads
from tidelog_projections.read.jobs import JobFilter


async def test_other_tasks_run_between_large_payloads(postgres_dsn):
    story, turns = Story(), []
    for number in range(20):
        story.enqueue(f"mail/{number}", payload="x" * 40_000)

    def test(_: bytes) -> bool:
        turns.append("search")
        asyncio.get_running_loop().call_soon(turns.append, "other")
        return False

    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        await projection.apply(batch_of(story.events))
        assert (await projection.read(payloads.search, JobFilter(), test)).searched == 20
    assert max(len(list(run)) for who, run in groupby(turns) if who == "search") == 1
