"""199 workers and 499 clients, each with connections of its own, in a few processes.

The workers wait for jobs of a queue that has none. Each client has paused another queue once, and has seen
the reply. So they do nothing, and only stand by.
"""

import asyncio
import gc
import os
import resource
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

from bench.figures import MeasureFailed
from bench.requests import count_requests
from bench.tools import app, process
from tidelog.log.address import open_log

if TYPE_CHECKING or find_spec("tidelog.roles"):
    from tidelog.roles.worker import stalls
    from tidelog.roles.worker.settings import WorkerSettings
    from tidelog.roles.worker.worker import Worker
else:  # `--before` runs this with 0.3.0
    from tidelog.worker import stalls
    from tidelog.worker.settings import WorkerSettings
    from tidelog.worker.worker import Worker

_PROCESSES: Final = ((100, 0), (99, 0), (0, 250), (0, 249))
"""The workers and clients of each."""
_START_SECONDS: Final = 300.0
_WAIT_SECONDS: Final = WorkerSettings().wait_seconds


@asynccontextmanager
async def crowd() -> AsyncIterator[None]:
    """Connect them all to the installation of the environment."""
    async with AsyncExitStack() as stack:
        folder, started = Path(stack.enter_context(TemporaryDirectory())), []
        for number, (workers, clients) in enumerate(_PROCESSES):
            command = [sys.executable, "-m", "bench.crowd", str(workers), str(clients), f"{folder}/{number}"]
            started.append(await stack.enter_async_context(process(command)))
        deadline = time.monotonic() + _START_SECONDS
        while len(await asyncio.to_thread(os.listdir, folder)) < len(started):
            _check(started, is_late=time.monotonic() > deadline)
            await asyncio.sleep(0.1)
        yield
        _check(started, is_late=False)


def _check(started: list[asyncio.subprocess.Process], *, is_late: bool) -> None:
    if is_late or any(each.returncode is not None for each in started):
        raise MeasureFailed("a process of the crowd has ended, or did not connect in time")


async def _stand_by(workers: int, clients: int, ready: Path) -> None:
    settings, never = app.settings, asyncio.Event()
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        of_handlers = await stack.enter_async_context(app.client())
        for _ in range(clients):
            await (await stack.enter_async_context(app.client())).pause_queue("other")
        for _ in range(workers):
            worker = Worker(
                registry=app.registry,
                open_log=partial(open_log, settings.log, kafka=settings.kafka, create=False),
                topics=settings.topics,
                settings=WorkerSettings(queues=("crowd",)),
                client=of_handlers,
            )
            group.create_task(worker.run(never))
            await asyncio.sleep(_WAIT_SECONDS / workers)  # so that their claims do not end together
        gc.freeze()
        await asyncio.to_thread(ready.touch)
        await never.wait()


if __name__ == "__main__":
    _, _most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (_most_files, _most_files))
    count_requests()
    # Each worker samples the CPU time of all threads of its process, which here has a hundred times as many.
    stalls._cpu_by_thread = dict  # noqa: SLF001
    asyncio.run(_stand_by(int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3])))
