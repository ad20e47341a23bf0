"""Counts the requests that the processes of a run send to Kafka. Counts are steadier than times.

`python -m bench.requests …` is `tidelog …` with counting.
"""

import mmap
import os
import struct
from pathlib import Path
from typing import Any, Final

from aiokafka.conn import AIOKafkaConnection  # noqa: TID251  it counts what connections send

_FOLDER: Final = "BENCH_REQUESTS"
_COUNTS: Final = struct.Struct("qq")
_END_TXN: Final = 26


def count_requests(folder: Path | None = None) -> None:
    """Count in this process from now on. A process that names no folder uses that of its parent."""
    if folder is not None:
        os.environ[_FOLDER] = str(folder)
    path = Path(os.environ[_FOLDER], f"{os.getpid()}.requests")
    path.write_bytes(_COUNTS.pack(0, 0))
    with path.open("r+b") as file:
        counts = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
    send = AIOKafkaConnection.send

    def counting(connection: Any, request: Any, *more: Any, **options: Any) -> Any:
        counts[0] += 1
        if request.API_KEY == _END_TXN:
            counts[1] += 1
        return send(connection, request, *more, **options)

    AIOKafkaConnection.send = counting


def counted_requests() -> tuple[int, int]:
    """The requests of all processes so far, and how many of them ended a transaction."""
    counts = [_COUNTS.unpack(path.read_bytes()) for path in Path(os.environ[_FOLDER]).glob("*.requests")]
    return sum(requests for requests, _ in counts), sum(commits for _, commits in counts)


if __name__ == "__main__":
    from tidelog.cli import main

    count_requests()
    main()
