"""Runs a relay that is killed when it appends: `before` the log has the jobs, or `after`."""

import asyncio
import os
import signal
import sys
from collections.abc import Sequence

from tidelog.log.address import open_log
from tidelog.log.port import NewRecord, Producer
from tidelog.log.topics import Topics
from tidelog.roles.projector.relay import Relay


async def main(log_address: str, outbox: str, prefix: str, when: str) -> None:
    log = await open_log(log_address, create=False)
    kept = await log.producer()

    class DyingProducer(Producer):
        async def append(
            self, records: Sequence[NewRecord], *, timeout: float, is_durable: bool = True
        ) -> None:
            if when == "after":
                await kept.append(records, timeout=timeout, is_durable=is_durable)
            os.kill(os.getpid(), signal.SIGKILL)

        async def close(self) -> None: ...

    async def producer() -> Producer:
        return DyingProducer()

    log.producer = producer  # type: ignore[method-assign]
    await Relay(log, Topics(prefix), outbox).run(asyncio.Event())


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
