"""All that a log in Postgres contains, also the compressed records that a search in SQL would miss."""

import psycopg
from tests.log.conformance.cluster import read_to_end

from tidelog.log.address import open_log


async def contents_of(dsn: str) -> bytes:
    """The keys, values and header values of all topics."""
    with psycopg.connect(dsn) as connection:
        topics = connection.execute("SELECT name FROM tidelog_log.topics").fetchall()
    parts = []
    async with await open_log(dsn, create=False) as log:
        for (topic,) in topics:
            for partition in range(await log.partitions(topic)):
                for record in await read_to_end(log, topic, partition):
                    parts += [record.key, record.value, *(value for _, value in record.headers)]
    return b"\n".join(filter(None, parts))
