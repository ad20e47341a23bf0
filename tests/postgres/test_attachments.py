"""What users attach to the tables stays through a rebuild and an upgrade, or these name it and refuse."""

import asyncio
import os
import re
from contextlib import suppress
from urllib.parse import urlsplit
from uuid import uuid4

import asyncpg
import pytest
from tests.projections.log import TOPICS, log_of, write
from tests.projections.story import JOB, Story, at_start, batch_of, random_story
from tests.projections.tables import Tables
from tests.providers.postgres import embedded_programs
from tests.releases.stored import RELEASES

from tidelog.log.address import open_log
from tidelog.log.port import LogError
from tidelog.roles.projector import rebuild
from tidelog_postgres.embedded import EmbeddedPostgres
from tidelog_postgres.errors import ProjectionRefused
from tidelog_postgres.indexes import build_indexes
from tidelog_projections.projection import Projection
from tidelog_projections.rebuild import Rebuild
from tidelog_projections.versions import PROJECTION

PG_DUMP = embedded_programs() / "pg_dump"
NOTE_CHANGES = """
CREATE TABLE public.changes (operation text, job_id text);
CREATE FUNCTION public.note() RETURNS trigger LANGUAGE plpgsql AS
$$ BEGIN INSERT INTO public.changes VALUES (TG_OP, coalesce(NEW.job_id, OLD.job_id)); RETURN NULL; END $$;
CREATE TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION public.note()
"""
ATTACHED = {
    "row security of jobs": "ALTER TABLE jobs ENABLE ROW LEVEL SECURITY",
    "policy billing on table jobs": "CREATE POLICY billing ON jobs USING (queue = 'billing')",
    "grants on column audit.action": "GRANT SELECT (action) ON audit TO {role}",
    "index mine": "CREATE INDEX mine ON jobs (enqueued_at)",
    "trigger note on table jobs": NOTE_CHANGES,
    "publication feed of jobs": "CREATE PUBLICATION feed FOR TABLE jobs",
    "constraint sane on table jobs": "ALTER TABLE jobs ADD CONSTRAINT sane CHECK (attempt >= 0)",
    "rule quiet on view workers": "CREATE RULE quiet AS ON DELETE TO workers DO INSTEAD NOTHING",
    "statistics object pairs": "CREATE STATISTICS pairs ON queue, state FROM jobs",
    "column jobs.remark": "ALTER TABLE jobs ADD remark text",
    "default of column jobs.actor": "ALTER TABLE jobs ADD actor text DEFAULT 'me'",
    "storage settings of column jobs.payload": "ALTER TABLE jobs ALTER payload SET STORAGE EXTERNAL",
    "replica identity of queues": "ALTER TABLE queues REPLICA IDENTITY FULL",
    "clustering on audit_pkey": "ALTER TABLE audit CLUSTER ON audit_pkey",
    "view public.report": "CREATE VIEW public.report AS SELECT percentile(wait, 0.9) FROM queue_activity",
    "function public.label(jobs)": "CREATE FUNCTION public.label(jobs) RETURNS text RETURN 'job'",
}
"""By the name that a refusal gives it."""
READERS = [
    "GRANT pg_read_all_data TO {role}",
    "GRANT USAGE ON SCHEMA tidelog TO {role}; GRANT SELECT ON ALL TABLES IN SCHEMA tidelog TO {role}",
]
SETTINGS = """
ALTER TABLE job_tags OWNER TO {role};
ALTER TABLE jobs SET (autovacuum_enabled = off, fillfactor = 70, toast.autovacuum_enabled = off);
ALTER VIEW queue_stats SET (security_barrier = true);
ALTER FUNCTION percentile SET work_mem = '7MB';
COMMENT ON TABLE jobs IS 'It''s {{name}}'; COMMENT ON COLUMN jobs.queue IS '100%';
COMMENT ON VIEW workers IS 'All';
GRANT USAGE ON SCHEMA tidelog TO {role}; GRANT SELECT ON jobs, workers TO {role} WITH GRANT OPTION;
REVOKE EXECUTE ON FUNCTION percentile FROM PUBLIC; GRANT EXECUTE ON FUNCTION percentile TO {role};
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {role}
"""


@pytest.fixture
async def role(postgres_server):
    """Name it before the database, which must be dropped first."""
    name = f"reader_{uuid4().hex}"
    async with Tables.of(postgres_server) as server:
        await server.rows(f"CREATE ROLE {name} LOGIN PASSWORD 'secret'")
        yield name
        await server.rows(f"DROP ROLE {name}")


async def definitions(dsn):
    """What pg_dump says about the database without its rows, as a set of statements."""
    process = await asyncio.create_subprocess_exec(PG_DUMP, "-s", dsn, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    assert process.returncode == 0
    return {text.strip() for text in re.sub(r"(?m)^\s*(--|\\).*\n", "", output.decode()).split(";\n")}


async def one_job(projection):
    story = Story()
    story.enqueue()
    await projection.apply(batch_of(story.events))
    return story, await log_of(story)


def never(_):
    raise AssertionError("the rebuild has begun")


async def test_a_rebuild_keeps_everything_and_writes_only_rows_that_differ(role, dsn, projection, tables):
    story = Story()
    for key in ("right", "wrong", "lost"):
        story.enqueue(f"default/{key}")
    await projection.apply(batch_of(story.events))
    await tables.connection.execute(";".join([*ATTACHED.values(), SETTINGS]).format(role=role))
    await tables.rows("UPDATE jobs SET remark = 'mine' WHERE job_id <> 'default/lost'")
    rows, before = await tables.everything(), await definitions(dsn)
    await tables.connection.execute(
        "UPDATE jobs SET payload = '[ ]' WHERE job_id = 'default/wrong';"
        "UPDATE jobs SET job_id = 'default/stray' WHERE job_id = 'default/lost'; TRUNCATE public.changes"
    )

    await rebuild(await log_of(story), TOPICS, projection, clock=at_start)

    assert await definitions(dsn) == before
    assert await tables.everything() == rows
    assert await tables.tuples("TABLE public.changes ORDER BY 1") == [
        ("DELETE", "default/stray"),
        ("INSERT", "default/lost"),
        ("UPDATE", "default/wrong"),
    ]
    assert await tables.tuples("SELECT DISTINCT remark FROM jobs WHERE job_id <> 'default/lost'") == [
        ("mine",)
    ]
    await tables.rows(f"SET ROLE {role}")
    assert await tables.rows("SELECT FROM jobs") == []


async def test_a_job_that_arrives_during_a_rebuild_is_not_deleted_and_inserted_again(projection, tables):
    story, log = await one_job(projection)
    await tables.connection.execute(NOTE_CHANGES)
    later = Story()
    later.enqueue()
    later.enqueue("default/late")
    await projection.apply(batch_of(later.events))

    def enqueue_late(progress):
        if progress.done and len(story.events) == 1:
            story.enqueue("default/late")
            write(log, story)

    done = await rebuild(log, TOPICS, projection, progress=enqueue_late, clock=at_start)
    assert await tables.tuples("TABLE public.changes") == [("INSERT", "default/late")]
    assert done.jobs == 2


@pytest.mark.parametrize("damage", ["DROP TABLE job_steps", "ALTER TABLE jobs DROP lease_owner"])
async def test_damaged_tables_are_replaced_with_their_settings(role, dsn, projection, tables, damage):
    _, log = await one_job(projection)
    await tables.connection.execute(SETTINGS.format(role=role) + f"; GRANT SELECT ON job_steps TO {role}")
    rows, before = await tables.everything(), await definitions(dsn)
    await tables.rows(damage)
    await rebuild(log, TOPICS, projection, clock=at_start)
    assert await definitions(dsn) == before
    assert await tables.everything() == rows


async def test_damaged_tables_are_not_replaced_if_something_would_be_lost(role, projection, tables):
    _, log = await one_job(projection)
    await tables.rows("DROP TABLE job_steps")
    async with Rebuild.begin(projection.postgres) as running:
        await tables.connection.execute(";".join(ATTACHED.values()).format(role=role))
        with pytest.raises(ProjectionRefused) as at_the_end:
            await running.finish()
    with pytest.raises(ProjectionRefused) as at_the_start:
        await rebuild(log, TOPICS, projection, progress=never)
    for refusal in (at_the_start, at_the_end):
        assert [name for name in (*ATTACHED, "table job_steps") if name not in str(refusal.value)] == []
    assert await tables.tuples("SELECT job_id, remark FROM jobs") == [(JOB, None)]


async def test_a_rebuild_deletes_no_rows_of_users_through_a_foreign_key(projection, tables):
    await one_job(projection)
    async with Rebuild.begin(projection.postgres) as running:
        await tables.connection.execute(
            "CREATE TABLE public.orders (job_id text REFERENCES jobs ON DELETE CASCADE);"
            "INSERT INTO public.orders SELECT job_id FROM jobs"
        )
        with pytest.raises(ProjectionRefused, match="orders_job_id_fkey"):
            await running.finish()
    with pytest.raises(ProjectionRefused, match="orders_job_id_fkey"):
        await rebuild(await log_of(Story()), TOPICS, projection, progress=never)
    assert await tables.tuples("TABLE public.orders") == [(JOB,)]


@pytest.mark.parametrize("grant", READERS)
async def test_a_running_rebuild_shows_no_rows_that_row_security_hides(role, grant, projection, tables):
    story, _ = await one_job(projection)
    await tables.connection.execute(
        "ALTER TABLE jobs ENABLE ROW LEVEL SECURITY; ALTER VIEW job_transitions SET (security_invoker);"
        f" {grant.format(role=role)}; SET ROLE {role}"
    )
    async with Rebuild.begin(projection.postgres) as running:
        await running.apply(batch_of(story.events))
        assert (await running.count_jobs(), await tables.rows("TABLE tidelog_rebuild.jobs")) == (1, [])
        with suppress(asyncpg.InsufficientPrivilegeError):
            assert await tables.rows("TABLE tidelog_rebuild.job_transitions") == []


async def test_default_privileges_do_not_open_the_tables_of_a_running_rebuild(role, projection, tables):
    await tables.connection.execute(
        f"GRANT USAGE ON SCHEMA tidelog TO {role}; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {role};"
        f" SET ROLE {role}"
    )
    async with Rebuild.begin(projection.postgres):
        with pytest.raises(asyncpg.InsufficientPrivilegeError, match="table jobs"):
            await tables.rows("TABLE tidelog_rebuild.jobs")


@pytest.mark.parametrize("grant", READERS)
async def test_a_backup_works_during_a_rebuild_and_after_its_interruption(
    role, grant, dsn, projection, tables
):
    story, _ = await one_job(projection)
    await tables.connection.execute(grant.format(role=role))
    with suppress(asyncio.CancelledError):
        async with Rebuild.begin(projection.postgres) as running:
            await running.apply(batch_of(story.events))
            dump = await asyncio.create_subprocess_exec(PG_DUMP, "--role", role, "-f", os.devnull, dsn)
            assert await dump.wait() == 0
            raise asyncio.CancelledError
    assert await tables.tuples("SELECT to_regnamespace('tidelog_rebuild')") == [(None,)]


async def test_a_rebuild_needs_no_grant_on_lost_jobs_unless_it_must_save_some(role, postgres_dsn):
    url = urlsplit(postgres_dsn)
    as_role = url._replace(netloc=f"{role}:secret@{url.netloc.rpartition('@')[2]}").geturl()
    async with Tables.of(postgres_dsn) as tables:
        await tables.rows(f"GRANT CREATE ON DATABASE {url.path[1:]} TO {role}")
        async with await Projection.connect(as_role, migrate=True) as projection:
            _, log = await one_job(projection)
            await tables.rows("ALTER TABLE lost_jobs OWNER TO CURRENT_USER")
            await rebuild(log, TOPICS, projection, clock=at_start)
            with pytest.raises(ProjectionRefused, match=r"cannot be saved.*permission denied"):
                await rebuild(await log_of(Story()), TOPICS, projection)
        assert await tables.tuples("SELECT job_id FROM jobs") == [(JOB,)]


async def test_a_missing_table_does_not_hide_the_jobs_that_a_rebuild_would_drop(projection, tables):
    await one_job(projection)
    await tables.rows("DROP TABLE job_dependencies")
    with pytest.raises(ProjectionRefused, match=r"cannot be saved.*job_dependencies"):
        await rebuild(await log_of(Story()), TOPICS, projection)
    assert await tables.tuples("SELECT job_id FROM jobs") == [(JOB,)]


async def test_a_role_that_sees_only_some_rows_does_not_rebuild(role, postgres_dsn):
    url = urlsplit(postgres_dsn)
    as_role = url._replace(netloc=f"{role}:secret@{url.netloc.rpartition('@')[2]}").geturl()
    async with Tables.of(postgres_dsn) as tables:
        await tables.rows(f"GRANT CREATE ON DATABASE {url.path[1:]} TO {role}")
        async with await Projection.connect(as_role, migrate=True) as projection:
            _, log = await one_job(projection)
            await tables.rows("ALTER TABLE jobs ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
            with pytest.raises(ProjectionRefused, match=r"row security .* jobs .*BYPASSRLS"):
                await rebuild(log, TOPICS, projection, progress=never)
            await tables.rows(f"ALTER ROLE {role} BYPASSRLS")
            assert (await rebuild(log, TOPICS, projection)).jobs == 1


@pytest.mark.long
async def test_a_subscriber_to_all_tables_follows_a_rebuild(folder):
    """It would stop at a row of the rebuild's own tables, which it does not have."""
    server = await EmbeddedPostgres.start(folder)
    async with Tables.of(server.dsn) as tables:
        await tables.rows("ALTER SYSTEM SET wal_level = logical")
        await tables.rows("CREATE DATABASE copy")
    await server.stop()
    server = await EmbeddedPostgres.start(folder)
    copy_dsn = urlsplit(server.dsn)._replace(path="/copy").geturl()
    try:
        await (await Projection.connect(copy_dsn, migrate=True)).close()
        async with (
            await Projection.connect(server.dsn, migrate=True) as projection,
            Tables.of(server.dsn) as tables,
            Tables.of(copy_dsn) as copy,
        ):
            await tables.rows("CREATE PUBLICATION everything FOR ALL TABLES")
            await tables.rows("SELECT pg_create_logical_replication_slot('copy', 'pgoutput')")
            await copy.rows(
                f"CREATE SUBSCRIPTION copy CONNECTION '{server.dsn}' PUBLICATION everything"
                " WITH (create_slot = false, copy_data = false)"
            )
            await projection.apply(batch_of(random_story(seed=1, steps=50).events))
            await rebuild(await log_of(random_story(seed=2, steps=50)), TOPICS, projection, clock=at_start)
            rows = await tables.everything()
            with suppress(TimeoutError):
                async with asyncio.timeout(30):
                    while await copy.everything() != rows:  # noqa: ASYNC110
                        await asyncio.sleep(0.1)
            assert await copy.everything() == rows
    finally:
        await server.stop()


@pytest.mark.long
async def test_a_replica_identity_that_postgres_18_refuses_is_named_with_its_remedy(folder):
    server = await EmbeddedPostgres.start(folder)
    try:
        async with await Projection.connect(server.dsn, migrate=True) as projection:
            await one_job(projection)

            async def execute(statement):
                await projection.postgres.run(lambda connection: connection.execute(statement))

            await execute("CREATE PUBLICATION feed FOR TABLE tidelog.jobs")
            await execute("ALTER TABLE tidelog.jobs REPLICA IDENTITY FULL")
            with pytest.raises(ProjectionRefused, match="publish_generated_columns = stored"):
                await execute("UPDATE tidelog.jobs SET attempt = 1")
            await execute("ALTER PUBLICATION feed SET (publish_generated_columns = stored)")
            await execute("UPDATE tidelog.jobs SET attempt = 1")
    finally:
        await server.stop()


# Upgrades


async def upgrade(dsn):
    await (await open_log(dsn)).close()
    async with await Projection.connect(dsn, migrate=True) as projection:
        await build_indexes(projection.postgres, PROJECTION, lambda _: None)


WITHOUT_IDENTITY = """
SELECT relname FROM pg_class c
WHERE relnamespace::regnamespace::text LIKE 'tidelog%' AND relkind IN ('r', 'p')
    AND relreplident <> 'f' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)
"""
OPTIONS = """
SELECT oid::regclass::text, ARRAY(SELECT unnest(reloptions) ORDER BY 1) FROM pg_class
WHERE relnamespace::regnamespace::text LIKE 'tidelog%' AND reloptions IS NOT NULL
UNION ALL SELECT oid::regprocedure::text, proconfig || prosecdef::text FROM pg_proc
WHERE pronamespace::regnamespace::text LIKE 'tidelog%' ORDER BY 1
"""


@pytest.mark.parametrize("release", RELEASES, ids=str)
async def test_an_upgrade_keeps_what_is_attached(role, release, postgres_dsn, dsn, tmp_path):
    await release.restore(postgres_dsn, tmp_path)
    statements = [
        *(text for name, text in ATTACHED.items() if name != "view public.report"),
        f"GRANT SELECT ON queue_stats TO {role} WITH GRANT OPTION",
        "COMMENT ON COLUMN queue_stats.queue IS 'mine'; COMMENT ON COLUMN job_transitions.at IS 'mine'",
        "ALTER VIEW workers SET (security_barrier = true)",
        f"ALTER TABLE audit ENABLE ROW LEVEL SECURITY; GRANT SELECT ON audit TO {role}",
        f"ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO {role}",
    ]
    if release.version != "0.1.0":
        statements += [
            "ALTER VIEW queue_stats SET (security_barrier = true)",
            "COMMENT ON FUNCTION enqueue IS 'mine'; ALTER FUNCTION enqueue SET lock_timeout = '7s'",
        ]
    async with Tables.of(postgres_dsn) as tables, Tables.of(dsn) as new:
        await tables.connection.execute(";".join(statements).format(role=role))
        before = await definitions(postgres_dsn)
        await asyncio.gather(upgrade(postgres_dsn), upgrade(dsn))
        after = await definitions(postgres_dsn)

        mine = re.compile(rf"mine|{role}|POLICY|ROW LEVEL|PUBLICATION|TRIGGER note|RULE|STATISTICS|REPLICA")
        without_parameters = [
            {re.sub(r"(?s)enqueue\(.*\)", "", text) for text in each if mine.search(text)}
            for each in (before, after)
        ]
        assert without_parameters[0] <= without_parameters[1]
        added = {
            name: set(options or ()) ^ set(dict(await new.tuples(OPTIONS)).get(name) or ())
            for name, options in await tables.tuples(OPTIONS)
        }
        expected = {"workers": {"security_barrier=true"}}
        if release.version != "0.1.0":
            expected |= {"queue_stats": {"security_barrier=true"}, "enqueue": {"lock_timeout=7s"}}
            may_enqueue = "SELECT has_function_privilege($1, 'enqueue'::regproc, 'EXECUTE')"
            assert await tables.tuples(may_enqueue, role) == [(False,)]
        assert {name.partition("(")[0]: options for name, options in added.items() if options} == expected
        assert await tables.tuples("SELECT has_table_privilege($1, 'erasures', 'SELECT')", role) == [(False,)]
        assert await tables.tuples(WITHOUT_IDENTITY) == await new.tuples(WITHOUT_IDENTITY) == []


@pytest.mark.parametrize("release", RELEASES, ids=str)
async def test_nothing_of_an_earlier_release_counts_as_that_of_a_user(release, postgres_dsn, tmp_path):
    await release.restore(postgres_dsn, tmp_path)
    async with await Projection.connect(postgres_dsn, migrate=True) as new, Tables.of(postgres_dsn) as tables:
        await tables.connection.execute("DROP VIEW public.throughput; DROP TABLE job_tags")
        with pytest.raises(ProjectionRefused, match=r"cannot be saved.*job_tags.*delete them"):
            await rebuild(await log_of(Story()), TOPICS, new)
        await tables.rows("DELETE FROM jobs")
        await rebuild(await log_of(Story()), TOPICS, new)
        assert await tables.rows("TABLE job_tags") == []


@pytest.mark.parametrize(
    "damage",
    [
        "DROP TABLE earlier_queue_stats CASCADE",
        "DROP TABLE stored_transitions CASCADE",
        "ALTER TABLE worker_shares DROP failed CASCADE",
    ],
)
async def test_damage_below_a_view_does_not_stop_the_upgrade_that_a_rebuild_needs(
    damage, postgres_dsn, tmp_path
):
    await RELEASES[2].restore(postgres_dsn, tmp_path)
    async with Tables.of(postgres_dsn) as tables:
        await tables.connection.execute(f"DROP VIEW public.throughput; {damage}")
        async with await Projection.connect(postgres_dsn, migrate=True) as new:
            await rebuild(await log_of(Story()), TOPICS, new)
        for view in ("queue_stats", "job_transitions", "workers"):
            assert await tables.rows(f"TABLE {view}") == []


async def test_an_upgrade_by_another_role_leaves_everything_to_the_owner(role, postgres_dsn, tmp_path):
    await RELEASES[1].restore(postgres_dsn, tmp_path)
    owned = """
    SELECT 'TABLE ' || oid::regclass, relowner::regrole::text FROM pg_class
    WHERE relnamespace::regnamespace::text LIKE 'tidelog%' AND relkind IN ('r', 'p', 'v', 'S')
    UNION ALL SELECT 'ROUTINE ' || oid::regprocedure, proowner::regrole::text FROM pg_proc
    WHERE pronamespace::regnamespace::text LIKE 'tidelog%'
    """
    async with Tables.of(postgres_dsn) as tables:
        for name, _ in await tables.tuples(owned):
            if not name.endswith("_seq"):
                await tables.rows(f"ALTER {name} OWNER TO {role}")
        await upgrade(postgres_dsn)
        assert [name for name, owner in await tables.tuples(owned) if owner != role] == []


@pytest.mark.parametrize(
    ("release", "statement", "named"),
    [
        (
            RELEASES[0],
            """ALTER TABLE queue_stats ENABLE ROW LEVEL SECURITY; ALTER TABLE job_transitions ADD remark text;
            CREATE POLICY few ON queue_stats USING (false); CREATE PUBLICATION feed FOR TABLE queue_stats""",
            "column job_transitions.remark.*policy few.*publication feed.*row security of queue_stats",
        ),
        (RELEASES[1], "CREATE VIEW public.ping AS SELECT enqueue('ping')", "view public.ping depends on"),
    ],
    ids=map(str, RELEASES[:2]),
)
async def test_an_upgrade_that_would_lose_something_names_it(
    release, statement, named, postgres_dsn, tmp_path
):
    await release.restore(postgres_dsn, tmp_path)
    async with Tables.of(postgres_dsn) as tables:
        await tables.connection.execute(statement)
    before = await definitions(postgres_dsn)
    message = f"was not upgraded.*{named}.*`tidelog init`"
    with pytest.raises((ProjectionRefused, LogError), match=message) as refusal:
        await upgrade(postgres_dsn)
    after = await definitions(postgres_dsn)
    assert before <= after
    if isinstance(refusal.value, LogError):  # the log comes first
        assert before == after
    else:  # the upgrade of the log stays, and has created `tidelog.enqueue`
        assert before != after
        assert "'tidelog_log' is upgraded separately" in str(refusal.value)


async def test_an_upgrade_keeps_a_function_of_users_that_is_named_enqueue(postgres_dsn, tmp_path):
    await RELEASES[2].restore(postgres_dsn, tmp_path)
    async with Tables.of(postgres_dsn) as tables:
        await tables.connection.execute("CREATE FUNCTION enqueue(id int) RETURNS int RETURN 1")
        for _ in range(2):  # only the first upgrade adds a parameter to Tidelog's function
            await upgrade(postgres_dsn)
            assert await tables.tuples("SELECT enqueue(7), enqueue('ping') LIKE 'default/%'") == [(1, True)]
            await tables.rows("UPDATE tidelog_log.schema_version SET extended_to = extended_to - 1")


@pytest.mark.parametrize("is_secured", [False, True])
async def test_lost_jobs_are_open_to_the_same_roles_as_jobs(role, is_secured, postgres_dsn, tmp_path):
    await RELEASES[2].restore(postgres_dsn, tmp_path)
    async with Tables.of(postgres_dsn) as tables:
        await tables.connection.execute(
            f"GRANT USAGE ON SCHEMA tidelog TO {role}; GRANT SELECT, DELETE ON jobs TO {role};"
            f" ALTER TABLE jobs {'ENABLE' if is_secured else 'DISABLE'} ROW LEVEL SECURITY"
        )
        await upgrade(postgres_dsn)
        await tables.rows("INSERT INTO lost_jobs VALUES ('a/b', now(), 0, NULL, '{}', '{}')")
        await tables.rows(f"SET ROLE {role}")
        assert len(await tables.rows("DELETE FROM lost_jobs RETURNING *")) == (not is_secured)
