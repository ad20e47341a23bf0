"""Engines in processes of their own, and a queue for each partition."""

import asyncio
import os
import sys
from asyncio.subprocess import DEVNULL, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from tempfile import TemporaryDirectory

from tidelog.log.topics import Topics
from tidelog_events.identity import partition_of


def queues_for(partitions: int) -> list[str]:
    """A queue in each partition."""
    return [
        next(name for name in map("q{}".format, range(100)) if partition_of(name, partitions) == partition)
        for partition in range(partitions)
    ]


@asynccontextmanager
async def engine_process(address: str, topics: Topics) -> AsyncIterator[Process]:
    """Run `tidelog engine`, and kill it at the end."""
    with TemporaryDirectory(prefix="tidelog-store-") as store:
        settings = {
            "TIDELOG_LOG": f"kafka://{address}",
            "TIDELOG_PREFIX": topics.prefix,
            "TIDELOG_STORE": store,
        }
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tidelog", "engine"),
            env=os.environ | settings,
            stdin=DEVNULL,
            stdout=DEVNULL,
            stderr=DEVNULL,
        )
        try:
            yield process
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()
