"""A job reads about as many pages and rows, whatever the statistics say and whoever holds a snapshot.

Each workload first runs one job, so that its statements are planned with the given statistics. Then a backlog
fills the tables, as a burst does before autovacuum comes. Only the jobs after that are counted.
"""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cache

import pytest
from bench.monitor import explain, fill
from tests.projections.log import BOUND
from tests.projections.story import DAY, JOB, START, Story, batch_of
from tests.projections.tables import Tables

from tidelog.log.port import TopicSpec
from tidelog.log.postgres.log import PostgresLog
from tidelog_projections.projection import Projection
from tidelog_projections.read.failing_steps import retrying
from tidelog_projections.read.queries import ended_jobs

BACKLOG, COUNTED = 600, 20
PADDING = "x" * 85
"""With long keys, a few hundred rows make an index that is costly to scan."""
MOST = {"log": (125, 30), "outbox": (100, 35), "projector": (470, 55), "purge": (105, 42)}
"""The pages and the rows that a job may read."""

TABLES = """
SELECT oid::regclass::text FROM pg_class WHERE relnamespace::regnamespace::text ~ '^tidelog' AND relkind = 'r'
"""
READ = """
SELECT relname, pg_stat_get_blocks_fetched(oid), pg_stat_get_tuples_returned(oid) FROM pg_class
WHERE relnamespace::regnamespace::text ~ '^tidelog'
"""
MANY_JOBS = """
INSERT INTO jobs (
    job_id, queue, wire_name, state, state_ordinal, attempt, returned, enqueue_sequence, due_time, mode,
    parents_remaining, cancel_requested, payload, retry, enqueued_at, updated_at, partition, sequence
) SELECT 'many/' || i, 'many', 'work', 'Scheduled', 0, 0, 0, i, now(), 'OnSuccess', 0, false, '1', '{}',
    now(), now(), 1, i FROM generate_series(1, 5000) i
"""
FAILING = """
INSERT INTO step_notes (job_id, name, kind, attempt, error, failure_group, failed_at)
SELECT job_id, 'one', 'step', 1, 'Boom', 'step-1', now() FROM jobs ON CONFLICT DO NOTHING
"""
# What vacuum leaves in the catalog: pages, and rows.
STATISTICS = {
    "empty": (0, 0),
    "tiny": (1, 3),
    "bloated": (5_000, 1),
    "bloated and empty": (5_000, 0),
    "uneven indexes": (5_000, 1),
    "large": (1, 1e6),
}
# The primary key keeps its dead entries, and so has more levels than this index.
UNEVEN = "DELETE FROM jobs; COMMIT; REINDEX INDEX jobs_by_state"
STATE = "UPDATE pg_class SET relpages = $2, reltuples = $3 WHERE oid = $1::text::regclass"

# What processes ask of the log for one job, and what an application and a projector ask of the outbox.
STEPS = {
    "log": """
        CALL append_one_and_notify(p, 'k', 'v', NULL, false);
        PERFORM append_blocks('engine', epoch, ARRAY[p, p], '{f,f}', '{}', '{v,v}', '{}', '{NULL,9}',
            '{0,1}');
        COMMIT;
        SELECT end_offset INTO newest FROM publish(ARRAY[p], 99);
        ASSERT (SELECT count(*) FROM publish_and_fetch(ARRAY[p], ARRAY[newest - 11], 99, 99, 999)) = 4;
        PERFORM fetch_newest(p, newest - 11, 1);
        PERFORM commit_offsets(1, 'member', '{0}', ARRAY[newest], '{NULL}');
    """,
    # Every batch leaves a job behind, and ends where a span does.
    "outbox": """
        PERFORM tidelog.enqueue('work');
        COMMIT;
        PERFORM delete_forwarded(array_agg(partition_id), array_agg("offset" + 1))
        FROM read_outbox('tidelog.commands', 1, 999);
    """,
}
REPEAT = """
DO $$ DECLARE p integer := {partition}; epoch bigint := open_writer('engine'); newest bigint;
BEGIN FOR i IN 1 .. {count} LOOP {steps} COMMIT; END LOOP; END $$
"""


def run_jobs(story, name, count, *, ends=True):
    """The batches of jobs that each have a row in every table. The last one ends them."""
    keys, name = [f"{name}-{number}-{PADDING}" for number in range(count)], name + PADDING
    jobs = {f"{name}/{key}": key for key in keys}
    story.enqueue(f"{name}/parent")
    story.do("cancel", job_id=f"{name}/parent")
    for job_id, key in jobs.items():
        related = {"parents": [f"{name}/parent"], "mode": "OnAnyTerminal", "workflow_id": key}
        assert story.enqueue(job_id, wire_name=key, tags=["a"], **related)
        assert story.do("put_schedule", schedule_id=job_id, cron="0 0 1 12 *", wire_name="work")
    yield story.take()
    for job_id, key in jobs.items():
        story.claim(name, worker_id=key)
        note = {"name": "one", "kind": "step", "age": 9, "error": "broken"}
        fence = {"job_id": job_id, "worker_id": key, "attempt": 1}
        assert story.do("record_step", **fence, name="one", value=1, notes=[note])
    yield story.take()
    for job_id in jobs:
        assert story.report(job_id, "Failure", error="broken", add_tags=["b"], next_due=None)
        assert story.do("pause_schedule", schedule_id=job_id)
    yield story.take()
    for job_id in jobs:
        assert story.do("requeue", job_id=job_id, from_step="one" if ends else None)
        if ends:
            story.claim(name)
            assert story.report(job_id)
            assert story.do("remove_schedule", schedule_id=job_id)
    yield story.take()


@cache
def batches():
    story = Story()
    found = {"first": [*run_jobs(story, "first", 1)]}
    story.pass_time(30 * DAY)
    found["first"].append(story.take())
    found["backlog"] = [
        [event for batch in run_jobs(story, "backlog", BACKLOG, ends=False) for event in batch]
    ]
    found["projector"] = [*run_jobs(story, "counted", COUNTED)]
    found["workers leave"] = [story.pass_time(90)]
    found["purge"] = [story.pass_time(30 * DAY)]
    assert len(found["purge"][0]) >= COUNTED
    return found


@asynccontextmanager
async def counting(run, name, costs):
    async def read(connection):
        await connection.execute("SELECT pg_stat_force_next_flush()")
        return {relation: numbers for relation, *numbers in await connection.fetch(READ)}

    before = await run(read)
    yield
    costs[name] = {
        relation: [(new - old) / COUNTED for new, old in zip(numbers, before[relation], strict=True)]
        for relation, numbers in (await run(read)).items()
        if numbers != before[relation]
    }


async def use_log(connection, partition, costs):
    await connection.execute(
        "SET search_path = tidelog_log; INSERT INTO groups (name, topic_id) VALUES ('group', 1);"
        "INSERT INTO members VALUES (1, 'member', '{0}'); SELECT tidelog.enqueue('work')"
    )
    for name, steps in STEPS.items():
        await connection.execute(REPEAT.format(partition=partition, count=BACKLOG, steps=steps))
        async with counting(lambda work: work(connection), name, costs):
            await connection.execute(REPEAT.format(partition=partition, count=COUNTED, steps=steps))


async def use_projection(projection, costs):
    for name, events in batches().items():
        async with counting(projection.postgres.run, name, costs):
            for batch in events:
                await projection.apply(batch_of(batch))


@pytest.mark.parametrize("state", [*STATISTICS, "old snapshot"])
async def test_a_job_reads_few_pages_and_rows(dsn, tables, state):
    async with await PostgresLog.open(dsn) as log:
        await log.create_topics([TopicSpec("events", 1), TopicSpec("tidelog.commands", 1)])
        [partition] = (await log.find_topic("events")).partition_ids
    if state == "uneven indexes":
        await tables.rows(MANY_JOBS)
        await tables.connection.execute(UNEVEN)
    for (table,) in await tables.tuples(TABLES):
        await tables.rows(f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
        await tables.connection.execute(STATE, table, *STATISTICS.get(state, STATISTICS["tiny"]))
    costs = {}
    async with AsyncExitStack() as stack:
        if state == "old snapshot":
            backup = await stack.enter_async_context(Tables.of(dsn))
            await backup.connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT")
        await use_log(tables.connection, partition, costs)
        async with await Projection.connect(dsn, max_connections=1, archive=True) as projection:
            await use_projection(projection, costs)
    for name, (pages, rows) in MOST.items():
        assert 0 < sum(read for read, _ in costs[name].values()) <= pages, (name, costs[name])
        assert 0 < sum(read for _, read in costs[name].values()) <= rows, (name, costs[name])


async def test_a_waiting_client_does_not_search_the_jobs_that_have_ended_since_the_analysis(
    projection, tables
):
    await fill(projection, "backlog", 3_000)
    await tables.connection.execute(
        "ALTER TABLE jobs SET (autovacuum_enabled = off); DELETE FROM jobs WHERE state_ordinal > 2;"
        "ANALYZE jobs; UPDATE jobs SET state = 'Succeeded', state_ordinal = 3"
    )
    awaited = [job_id for (job_id,) in await tables.tuples("SELECT job_id FROM jobs LIMIT 3")]
    explained = await projection.read(explain, lambda connection, _: ended_jobs(connection, awaited), START)
    assert max(explained.buffers) < 50


@pytest.mark.parametrize("is_purged", [False, True])
async def test_no_event_is_lost_while_a_user_changes_the_same_rows(projection, tables, is_purged):
    story = Story()
    story.enqueue()
    await projection.apply(batch_of(story.take()))
    story.claim()
    story.report()
    story.pass_time(30 * DAY * is_purged)
    await tables.rows("ALTER TABLE jobs ADD mine text")
    async with asyncio.timeout(BOUND), tables.connection.transaction():
        await tables.rows("UPDATE jobs SET mine = 'kept'")
        writing = asyncio.create_task(projection.apply(batch_of(story.take())))
        await tables.until_blocking()
    await writing
    assert await tables.tuples("SELECT state, mine FROM jobs") == (
        [] if is_purged else [("Succeeded", "kept")]
    )


async def test_a_purge_deletes_tags_that_a_user_changes_meanwhile(projection, tables):
    story = Story()
    story.enqueue(tags=["red"])
    story.do("cancel", job_id=JOB)
    await projection.apply(batch_of(story.events))
    async with asyncio.timeout(BOUND), tables.connection.transaction():
        await tables.rows("UPDATE job_tags SET value = 'mine'")
        writing = asyncio.create_task(projection.apply(batch_of(story.pass_time(30 * DAY))))
        await tables.until_blocking()
    await writing
    assert await tables.rows("TABLE job_tags") == []


async def test_readers_keep_no_plan_from_a_quiet_time(dsn, tables):
    costs = {}
    async with await Projection.connect(dsn, max_connections=1) as projection:

        async def read():
            assert await projection.job(JOB)
            assert await projection.history(JOB)
            assert not await projection.read(ended_jobs, [JOB])
            assert (await projection.read(retrying, 5, 10)).has_steps

        await projection.apply(batch_of(Story().enqueue()))
        await tables.connection.execute(f"{FAILING}; ANALYZE jobs, step_notes")
        for _ in range(12):
            await read()
        await tables.connection.execute(f"{MANY_JOBS}; {FAILING}; SELECT pg_stat_force_next_flush()")
        async with counting(projection.postgres.run, "reads", costs):
            await read()
    assert 0 < sum(rows for _, rows in costs["reads"].values()) * COUNTED < 100, costs


async def test_row_security_and_a_trigger_of_the_user_keep_their_indexes(dsn, tables):
    await tables.connection.execute(f"""{MANY_JOBS};
        ALTER TABLE jobs ENABLE ROW LEVEL SECURITY; CREATE POLICY open ON jobs USING (queue <> 'secret');
        GRANT USAGE ON SCHEMA tidelog TO pg_monitor;
        CREATE TABLE orders (id serial PRIMARY KEY, job_id text COLLATE "C" UNIQUE);
        GRANT ALL ON ALL TABLES IN SCHEMA tidelog TO pg_monitor;
        INSERT INTO orders (job_id) SELECT job_id FROM jobs; ANALYZE jobs, orders;
        CREATE FUNCTION mine() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN PERFORM FROM orders WHERE job_id = NEW.job_id ORDER BY id DESC LIMIT 1; RETURN NULL; END';
        CREATE TRIGGER mine AFTER UPDATE ON jobs FOR EACH ROW EXECUTE FUNCTION mine();
        SELECT pg_stat_force_next_flush()
    """)  # noqa: S608
    story, costs = Story(), {}
    async with await Projection.connect(dsn, max_connections=1) as projection:
        await projection.read(lambda connection: connection.execute("SET ROLE pg_monitor"))
        await projection.apply(batch_of(story.enqueue()))
        async with counting(projection.postgres.run, "job", costs):
            await projection.apply(batch_of(story.claim() + story.report()))
            await projection.apply(batch_of(story.pass_time(30 * DAY)))
    assert 0 < sum(rows for _, rows in costs["job"].values()) * COUNTED < 100, costs
