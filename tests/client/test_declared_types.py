"""A sender does not depend on the table `job_types` (docs/how-to/job-types.md#other-entrances)."""

import asyncio

from tidelog.client.sending.job_types import DeclaredTypes
from tidelog_events.commands import Enqueue
from tidelog_events.completion import Declarations
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.identity import QueueName


async def test_only_one_enqueue_waits_for_a_silent_postgres() -> None:
    answers, reads = asyncio.Event(), []

    async def read(wire_name: str) -> Declarations:
        reads.append(wire_name)
        await answers.wait()
        return {"app": JobTypeDeclaration(QueueName("billing"))}

    types, command = DeclaredTypes(read), Enqueue(wire_name="bill")
    assert await types.complete(command, timeout=0.03) is None
    async with asyncio.timeout(2):  # a lookup that is awaited would take 3 s
        while len(reads) < 2:
            assert await types.complete(command) is None
            await asyncio.sleep(0.001)
    answers.set()
    async with asyncio.timeout(30):
        while (found := await types.complete(command)) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    assert found.command.queue == "billing"
    await types.close()
