"""An application of either release that keeps enqueueing jobs until SIGTERM. It ends at its first error.

    python -m tests.releases.traffic NAME

After each round it appends the ids of the round's jobs to `NAME.txt`.
"""

import asyncio
import signal
import sys
from itertools import count

from tests.releases.shop import app, echo, nap, note, quote
from tests.releases.strict_shop import book

SECONDS = 120
PAUSE_SECONDS = 0.3


async def main(name):
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with app.client() as client:
        for number in count():
            key = f"{name}-{number}"
            parent = await client.enqueue(echo.job(text=key), key=key, timeout=SECONDS)
            child = await client.enqueue(quote.job(parent=parent), key=key, parents=[parent], timeout=SECONDS)
            long = await client.enqueue(nap.job(seconds=1.5), key=f"{key}-nap", timeout=SECONDS)
            strict = await client.enqueue(book.job(), key=key, timeout=SECONDS)
            assert (await client.wait(child, SECONDS)).output_value == f"> {key}"
            assert (await client.get(parent, timeout=SECONDS)).state == "Succeeded"
            if number == 0:
                await client.why(long)
            note(f"{name}.txt", f"{parent} {child} {long} {strict}")
            if stop.is_set():
                return
            await asyncio.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
