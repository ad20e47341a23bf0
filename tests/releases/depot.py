"""An application on Kafka with a source, a sink and a dead-letter topic, which came with 0.5.0.

Each run of the handler appends its order's id to `runs.txt` in the working directory.
"""

from contextlib import aclosing

from tests.releases.shop import note

from tidelog import App, GiveUp, Source
from tidelog.log.address import open_log
from tidelog.log.port import Isolation, NewRecord, TopicPartition
from tidelog.log.scan import scan

APP = "tests.releases.depot:app"
ORDERS, FAILED, SHIPMENTS = "depot.orders", "depot.failed", "depot.shipments"
HEADER = ("origin", b"\xffshop")

# The keys and values in `ORDERS`, by how far the release gets with them.
WRITTEN = [(b"ann", b"not JSON"), (b"ann", b'{"id":1}')]
"""The letter and the output are written."""
UNWRITTEN = [
    (b"bob", b'{"id":2,"is_lost":true}'),
    (b"bob", b'{"id":3}'),
    (b"cy", b'{"id":4}'),
    (b"dan", b"\xff\x00" * 40_000),
]
"""The sinks have stopped, so two letters and an output are missing, and order 3 waits behind order 2."""
ENQUEUED = [(b"eve", b' { "id": 5,\n"is_lost": true } '), (b"eve", b'{"id":6}')]
"""The worker has stopped too."""
UNREAD = [(b"fay", b'{"id":7,"is_lost":true}'), (b"fay", b'{"id":8}')]
"""The source has stopped too."""

app = App(name="depot")


@app.job(
    "ship", queue="depot", source=Source(ORDERS, start="beginning", dead_letter_topic=FAILED), sink=SHIPMENTS
)
async def ship(order: dict) -> int:
    note("runs.txt", order["id"])
    if order.get("is_lost"):
        raise GiveUp("the parcel is lost")
    return order["id"]


async def produce(address: str, orders: list[tuple[bytes, bytes]]) -> None:
    async with await open_log(address) as log:
        producer = await log.producer()
        await producer.append([NewRecord(ORDERS, 0, *order, (HEADER,)) for order in orders], timeout=60)


async def read(address: str, topic: str) -> list:
    """The committed records of a topic."""
    found = []
    async with await open_log(address) as log:
        for number in range(await log.partitions(topic)):
            tp = TopicPartition(topic, number)
            async with aclosing(scan(log, tp, await log.end_offset(tp, Isolation.UNCOMMITTED))) as batches:
                async for records, _ in batches:
                    found += records
    return found
