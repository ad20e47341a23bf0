"""An observer in its own process, for tests that kill it.

`python -m tests.roles.observer.child LOG PREFIX JOURNAL [BLOCK_AT]`: it writes the key of each delivery to
the journal, and blocks in the delivery of that sequence.
"""

import asyncio
import signal
import sys
import threading
from pathlib import Path

from tidelog.app import App
from tidelog.log.address import open_log
from tidelog.log.topics import Topics
from tidelog.observer.context import ObserverContext
from tidelog.roles.observer.observer import Observer
from tidelog.roles.observer.offsets import start_offsets


async def main(address: str, prefix: str, journal: Path, block_at: int | None) -> None:
    app = App()

    @app.observer("watch", start="beginning")
    def note(context: ObserverContext) -> None:
        with journal.open("a", encoding="utf-8") as file:
            file.write(f"{context.partition}-{context.sequence}\n")
        if context.sequence == block_at:
            threading.Event().wait()

    [definition] = app.observers
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with await open_log(address) as log:
        topics = Topics(prefix)
        starts = await start_offsets(log, topics.transitions, definition.start)
        await Observer(log, topics, definition, starts=starts).run(stop)


if __name__ == "__main__":
    _, address, prefix, path, *rest = sys.argv
    asyncio.run(main(address, prefix, Path(path), int(rest[0]) if rest else None))
