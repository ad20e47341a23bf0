"""A process of this release may start before the schema of the last release is upgraded."""

import asyncpg
from tests.log.conformance.cluster import SECONDS

from tidelog.log.port import NewRecord, TopicPartition, TopicSpec
from tidelog.log.postgres.log import PostgresLog

RENAME = """
DO $$
DECLARE
    definition text;
BEGIN
    FOR definition IN SELECT pg_get_functiondef(oid) FROM pg_proc
        WHERE proname IN ('publish_and_read', 'read_newest')
    LOOP
        EXECUTE regexp_replace(definition, '{0}(publish_and_fetch|fetch_newest)', '{1}\\1');
    END LOOP;
    ALTER FUNCTION tidelog_log.{0}publish_and_fetch RENAME TO {1}publish_and_fetch;
    ALTER FUNCTION tidelog_log.{0}fetch_newest RENAME TO {1}fetch_newest;
END $$
"""
"""Changes the prefix of the functions that the last release lacks. Those that it has keep working."""


async def test_a_reader_needs_no_new_function_and_gets_the_times_after_the_upgrade(log, postgres_dsn):
    await log.create_topics([TopicSpec("mail", 1)])
    admin = await asyncpg.connect(postgres_dsn)
    await admin.execute(RENAME.format("", "hidden_"))
    async with await PostgresLog.open(postgres_dsn, create=False) as early:
        producer = await early.producer()

        async def send_and_read(reader, value):
            await producer.append([NewRecord("mail", 0, None, value)], timeout=SECONDS)
            [record] = await reader.read(max_records=10, timeout=SECONDS)
            assert record.value == value
            return record

        reader = await early.reader({TopicPartition("mail", 0): 0})
        for value in (b"first", b"second", b"third", bytes(100_000)):  # a notification names the later ones
            assert not (await send_and_read(reader, value)).appended_at

        await admin.execute(RENAME.format("hidden_", ""))
        later = await early.reader({TopicPartition("mail", 0): 4})
        assert (await send_and_read(later, b"upgraded")).appended_at
    await admin.close()
