"""A sender depends on neither the table `job_types` nor an engine (docs/how-to/job-types.md)."""

import asyncio

from tidelog.client.errors import NoProjection
from tidelog.client.sending.job_types import DeclaredTypes
from tidelog_events.commands import Enqueue
from tidelog_events.completion import Declarations
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.identity import QueueName

BILL = Enqueue(wire_name="bill")


class Source:
    """Declares a queue once it `answers`."""

    def __init__(self, queue: str) -> None:
        self.queue, self.answers, self.lookups = queue, asyncio.Event(), 0

    async def __call__(self, *_: object) -> Declarations:
        self.lookups += 1
        await self.answers.wait()
        return {"app": JobTypeDeclaration(QueueName(self.queue))}


async def queue_of_bill(types: DeclaredTypes, timeout: float = 30) -> str | None:
    found = await types.complete(BILL, timeout)
    await asyncio.sleep(0.001)  # lets a lookup in the background run
    assert found is not None
    return found.command.queue


async def recovers(types: DeclaredTypes, silent: Source, meanwhile: str) -> None:
    """Only one enqueue waits for a silent source, and it is used again once it answers."""
    assert await queue_of_bill(types, timeout=0.03) == meanwhile
    lookups = silent.lookups
    async with asyncio.timeout(2):  # a lookup that is awaited would take 3 s
        while silent.lookups == lookups:
            assert await queue_of_bill(types) == meanwhile
    silent.answers.set()
    async with asyncio.timeout(30):
        while await queue_of_bill(types) != silent.queue:
            pass
    await types.close()


async def test_an_engine_answers_in_place_of_a_silent_postgres() -> None:
    table, engine = Source("of-the-table"), Source("of-the-engine")
    engine.answers.set()
    await recovers(DeclaredTypes(table, engine, fresh_seconds=0), table, meanwhile="of-the-engine")


async def test_the_last_answer_applies_while_nobody_responds() -> None:
    async def no_table(_: str) -> Declarations:
        raise NoProjection("There is no Postgres.")

    engine = Source("earlier")
    engine.answers.set()
    types = DeclaredTypes(no_table, engine, fresh_seconds=0)
    assert await queue_of_bill(types) == "earlier"
    engine.answers.clear()
    engine.queue = "later"
    await recovers(types, engine, meanwhile="earlier")
