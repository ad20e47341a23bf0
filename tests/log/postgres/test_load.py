"""What the log costs the server: connections, statements, and work that must not grow."""

import asyncio
import json
import sys
from urllib.parse import urlsplit

import asyncpg
import pytest
from tests.log.conformance.cluster import SECONDS, append, read_count, record, values
from tests.projections.tables import Tables
from tests.providers.postgres import in_database

from tidelog.log.port import TopicPartition, TopicSpec
from tidelog.log.postgres import session
from tidelog.log.postgres.log import PostgresLog

TP = TopicPartition("events", 0)


# What processes do all the time.
_STEPS = {
    "append": "append('engine', {epoch}, ARRAY[{partition}], '{{f}}', '{{k}}', '{{v}}', '{{NULL}}')",
    "publish": "publish(ARRAY[{partition}], 99)",
    "read": "read_stored(ARRAY[{partition}],"
    " ARRAY[(SELECT end_offset - 1 FROM publish(ARRAY[{partition}], 99))], 9, 9)",
    "commit": "commit_offsets({group}, '{member}', '{{0}}', '{{1}}', '{{NULL}}')",
    "heartbeat": "renew_member({group}, '{member}', 0.01)",
    "clean": "clean(9999999999999, 0)",
    "merge": "merge_spans()",
}


async def test_steps_cost_the_same_while_another_application_has_a_long_transaction(
    log: PostgresLog, postgres_dsn: str
) -> None:
    """While it is open, Postgres removes no dead rows."""
    await log.create_topics([TopicSpec(TP.topic, 1, retention_seconds=0)])
    await log.join("group", TP.topic)
    connection, other = await asyncpg.connect(postgres_dsn), await asyncpg.connect(postgres_dsn)
    await connection.execute("SET search_path = tidelog_log")
    values = {
        "partition": await connection.fetchval("SELECT id FROM partitions"),
        "group": await connection.fetchval("SELECT id FROM groups"),
        "epoch": await connection.fetchval("SELECT open_writer('engine')"),
        "member": await connection.fetchval("SELECT member FROM members"),
    }
    steps = {name: "SELECT * FROM " + call.format(**values) for name, call in _STEPS.items()}  # noqa: S608
    transaction = other.transaction()
    await transaction.start()
    await other.execute("SELECT pg_current_xact_id()")

    async def age(rounds: int) -> None:
        body = " ".join(f"PERFORM {step.removeprefix('SELECT')}; COMMIT;" for step in steps.values())
        await connection.execute(f"DO $$ BEGIN FOR i IN 1..{rounds} LOOP {body} END LOOP; END $$")
        await connection.execute("ANALYZE")  # plans depend on how few rows are alive

    async def visited_pages() -> dict[str, int]:
        """The least of several runs, because some runs plan their statements again."""
        pages = dict.fromkeys(steps, sys.maxsize)
        for _ in range(5):
            for name, step in steps.items():
                ((plan,),) = await connection.fetch(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {step}")
                pages[name] = min(pages[name], json.loads(plan)[0]["Plan"]["Shared Hit Blocks"])
        return pages

    await age(1_000)
    before = await visited_pages()
    await age(2_000)
    after = await visited_pages()
    assert all(after[name] <= before[name] + 15 for name in steps), (before, after)
    await transaction.rollback()
    await connection.close()
    await other.close()


async def test_an_idle_process_has_one_connection(log: PostgresLog, postgres_dsn: str) -> None:
    await log.create_topics([TopicSpec(TP.topic, 12)])
    others = await asyncio.gather(*(PostgresLog.open(postgres_dsn) for _ in range(20)))
    for other in others:
        await other.join("engines", TP.topic)
        await other.reader({TP: 0})
    connection = await asyncpg.connect(postgres_dsn)
    connections = await connection.fetchval(
        "SELECT count(*) FROM pg_stat_activity"
        " WHERE datname = current_database() AND application_name = 'tidelog'"
    )
    assert connections == 1 + len(others)
    await connection.close()
    await asyncio.gather(*(other.close() for other in others))


async def test_no_append_is_missed_while_one_process_notifies_for_all(
    log: PostgresLog, postgres_dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "_POLL_SECONDS", 1_000.0)  # readers depend on notifications
    await log.create_topics([TopicSpec(TP.topic, 1)])
    reader = await log.reader({TP: 0})
    connection = await asyncpg.connect(postgres_dsn)
    partition_id = await connection.fetchval("SELECT id FROM tidelog_log.partitions")
    await connection.close()
    for _ in range(3):
        steady = asyncio.create_task(log.session.notify_steadily(partition_id))
        for number in range(150):  # some of them after it has ended
            await append(log, record(TP.topic, str(number)))
            assert values(await read_count(reader, 1)) == [str(number)]
        await steady


async def test_a_log_of_many_readers_holds_no_connection_to_notify_for_all(log: PostgresLog) -> None:
    await log.create_topics([TopicSpec(TP.topic, 1)])
    (partition_id,) = (await log.find_topic(TP.topic)).partition_ids
    calls = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'CALL%steadily%'"
    log.expect_many_readers()
    await log.session.notify_steadily(partition_id)
    assert await log.session.fetch(calls, is_short=True) == []


async def test_closing_the_log_waits_for_a_running_append(log: PostgresLog, postgres_dsn: str) -> None:
    await log.create_topics([TopicSpec(TP.topic, 1)])
    closed, other = await PostgresLog.open(postgres_dsn), await asyncpg.connect(postgres_dsn)
    producer = await closed.producer()
    async with other.transaction(), asyncio.timeout(SECONDS):
        await other.execute("LOCK tidelog_log.records IN SHARE MODE")
        records = [record(TP.topic, "late")]
        appending = asyncio.create_task(producer.append(records, timeout=SECONDS, is_durable=False))
        await Tables(other).until_blocking()
        closing = asyncio.create_task(closed.close())
        await Tables(other).until_blocking()
    await asyncio.gather(appending, closing, other.close())


async def test_appends_do_not_call_functions_of_other_roles(log: PostgresLog) -> None:
    """Some databases let every role create them. One with the exact types wins over a built-in one."""
    await log.create_topics([TopicSpec(TP.topic, 1)])
    for name in ("isempty(int8multirange)", "cardinality(integer[])", "nextval(text)", "currval(text)"):
        await log.session.fetch(f"CREATE FUNCTION public.{name} RETURNS int LANGUAGE sql AS 'SELECT 1 / 0'")
    reader = await log.reader({TP: 0})
    for count in (1, 1, 2):
        await append(log, *[record(TP.topic, "value")] * count)
        assert values(await read_count(reader, count)) == ["value"] * count


async def test_a_partition_that_is_paused_during_a_query_is_not_read_twice(
    log: PostgresLog, postgres_dsn: str
) -> None:
    await log.create_topics([TopicSpec(TP.topic, 1)])
    await append(log, record(TP.topic, "once"))
    reader = await log.reader({TP: 0})
    other = await asyncpg.connect(postgres_dsn)
    async with other.transaction(), asyncio.timeout(SECONDS):
        await other.execute("LOCK tidelog_log.spans")
        reading = asyncio.create_task(reader.read(max_records=9, timeout=0))
        await Tables(other).until_blocking()
        reader.pause(TP)
    await other.close()
    assert await reading == []
    reader.resume(TP)
    assert values(await read_count(reader, 1)) == ["once"]


async def test_a_forged_notification_is_not_believed(
    log: PostgresLog, postgres_dsn: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Every role of the database may notify, even one without rights on the log."""
    await log.create_topics([TopicSpec(TP.topic, 1)])
    channel = session.channel_of((await log.find_topic(TP.topic)).partition_id(0))
    reader = await log.reader({TP: 0})
    heard: asyncio.Queue[str] = asyncio.Queue()
    log.session.subscribe([channel], heard.put_nowait)
    await heard.get()
    await append(log, record(TP.topic, "old"))
    await heard.get()
    assert values(await read_count(reader, 1)) == ["old"]
    assert await reader.read(max_records=9, timeout=0) == []
    stranger = await asyncpg.connect(postgres_dsn)
    for forged in ("1 1 1", "1 1 99999999999", "nonsense"):
        await stranger.execute("SELECT pg_notify($1, $2)", channel, forged)
        assert await asyncio.wait_for(heard.get(), SECONDS) == forged
        assert await reader.read(max_records=9, timeout=0) == []
    await stranger.execute("SELECT pg_notify($1, $2)", channel, f"{session.MOVED}kafka://forged:9092")
    await stranger.close()
    await append(log, record(TP.topic, "new"))
    assert values(await read_count(reader, 1)) == ["new"]
    assert "kafka://forged" not in caplog.text


async def test_the_log_works_behind_a_pooler_and_says_once_that_it_is_slower(
    log: PostgresLog, postgres_dsn: str, pgbouncer: str, caplog: pytest.LogCaptureFixture
) -> None:
    await log.create_topics([TopicSpec(TP.topic, 2)])
    dsn = in_database(pgbouncer, urlsplit(postgres_dsn).path[1:])
    async with await PostgresLog.open(dsn) as pooled, await PostgresLog.open(dsn) as second:
        near, far = await log.reader({TP: 0}), await pooled.reader({TP: 0})
        await append(log, record(TP.topic, "direct"))
        assert values(await read_count(far, 1)) == ["direct"]
        await read_count(near, 1)
        writer = await second.writer("engine")
        waiting = asyncio.create_task(read_count(near, 1))
        await writer.append([record(TP.topic, "pooled")], timeout=SECONDS)
        assert values(await waiting) == values(await read_count(far, 1)) == ["pooled"]
        member = await second.join("group", TP.topic)
        assert await member.changed(timeout=SECONDS)
        await member.commit({0: 1}, timeout=SECONDS)
        assert await member.committed(0) == 1
    warnings = [line for line in caplog.messages if "connection pooler" in line]
    assert len(warnings) == 1


async def test_an_import_that_commits_in_parts_does_not_cost_others_more_and_more(log, postgres_dsn):
    await log.create_topics([TopicSpec("tidelog.commands", 1)])
    ids = (await log.find_topic("tidelog.commands")).partition_ids
    enqueue, publish = "SELECT tidelog.enqueue('work')", "SELECT * FROM tidelog_log.publish($1, 9999)"
    async with Tables.of(postgres_dsn) as importer, Tables.of(postgres_dsn) as other:

        async def pages_of_a_read():
            await other.rows(publish, ids)
            [(plan,)] = await other.tuples(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {publish}", ids)
            return json.loads(plan)[0]["Plan"]["Shared Hit Blocks"]

        for _ in range(5):
            async with importer.connection.transaction():
                for _ in range(100):
                    await importer.rows(enqueue)
                    await other.rows(enqueue)
                assert await pages_of_a_read() < 100 * 10  # only this part's jobs are searched for
            assert await pages_of_a_read() < 20
