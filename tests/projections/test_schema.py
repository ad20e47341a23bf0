"""Creating and upgrading the schema, and reading it with few rights."""

import asyncio
import re
from importlib import resources
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
from tests.projections.story import JOB, Story, batch_of
from tests.projections.tables import Tables
from tests.providers.waiting import until

from tidelog_postgres.errors import ProjectionRefused, SchemaTooNew
from tidelog_projections.projection import Projection
from tidelog_projections.versions import PROJECTION, SCHEMA_VERSION


async def test_processes_that_start_at_the_same_time_create_one_schema(postgres_dsn: str) -> None:
    projections = await asyncio.gather(*(Projection.connect(postgres_dsn, migrate=True) for _ in range(4)))
    async with Tables.of(postgres_dsn) as tables:
        versions = await tables.tuples(
            "SELECT version FROM schema_version"
            " UNION SELECT added_to FROM schema_version WHERE added_to > 0 ORDER BY 1"
        )
    await asyncio.gather(*(projection.close() for projection in projections))
    files = (resources.files("tidelog_projections") / "schema").iterdir()
    scripts = {int(file.name[:3]): file.read_text() for file in files if file.name != "functions.sql"}
    # The migrations that a release can run beside share its row, which names the newest of them.
    rows = set()
    for number, script in scripts.items():
        compatible = re.match(r"-- Compatible with version (\d+)\.", script)
        rows.add(int(compatible[1]) if compatible else number)
    assert versions == [(number,) for number in sorted({*rows, max(scripts)})]


async def test_an_upgrade_may_take_longer_than_other_statements(
    postgres_dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An index over a long history takes minutes."""
    monkeypatch.setitem(PROJECTION.migrations, SCHEMA_VERSION, "SELECT pg_sleep(0.3)")
    async with (
        await Projection.connect(postgres_dsn, migrate=True, retry_seconds=0, statement_seconds=0.2),
        Tables.of(postgres_dsn) as tables,
    ):
        assert await tables.tuples("SELECT max(version) FROM schema_version") == [(SCHEMA_VERSION,)]


async def test_a_reader_creates_no_schema_and_says_what_to_run(postgres_dsn: str) -> None:
    async with await Projection.connect(postgres_dsn) as reader, Tables.of(postgres_dsn) as tables:
        with pytest.raises(ProjectionRefused, match=r"tidelog init.*tidelog rebuild") as refused:
            await reader.job(JOB)
        assert urlsplit(postgres_dsn).path in str(refused.value)
        assert await tables.rows("SELECT FROM pg_namespace WHERE nspname = 'tidelog'") == []


async def test_an_older_release_reads_a_later_schema_but_does_not_write(
    projection: Projection, tables: Tables, dsn: str
) -> None:
    story = Story()
    story.enqueue()
    await projection.apply(batch_of(story.events))
    await tables.rows("INSERT INTO schema_version (version) VALUES (999)")
    async with await Projection.connect(dsn) as reader:
        assert await reader.job(JOB) is not None
    with pytest.raises(
        SchemaTooNew,
        match=rf"'tidelog' has version 999, .* up to {SCHEMA_VERSION}\. Upgrade"
        r" this process\. To stay on this release, follow docs/runbooks/upgrading\.md#going-back$",
    ):
        await Projection.connect(dsn, migrate=True)


async def test_a_role_that_may_only_read_reads(dsn: str, projection: Projection, tables: Tables) -> None:
    story = Story()
    story.enqueue()
    await projection.apply(batch_of(story.events))
    role = f"reader_{uuid4().hex}"
    parts = urlsplit(dsn)
    as_reader = parts._replace(netloc=f"{role}:secret@{parts.netloc.rpartition('@')[2]}").geturl()
    await tables.rows(f"CREATE ROLE {role} LOGIN PASSWORD 'secret'")
    try:
        async with await Projection.connect(as_reader) as reader:
            with pytest.raises(ProjectionRefused, match="Grant the role its rights") as refused:
                await reader.job(JOB)
            assert "secret" not in str(refused.value)
            await tables.rows(f"GRANT USAGE ON SCHEMA tidelog TO {role}")
            await tables.rows(f"GRANT SELECT ON ALL TABLES IN SCHEMA tidelog TO {role}")
            assert await reader.job(JOB) is not None
            with pytest.raises(ProjectionRefused, match="permission denied"):
                await reader.apply(batch_of(story.events))
    finally:
        await tables.rows(f"DROP OWNED BY {role}")
        await tables.rows(f"DROP ROLE {role}")


async def test_three_reads_that_wait_for_a_lock_hold_up_no_other_one(postgres_dsn: str) -> None:
    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        async with Tables.of(postgres_dsn) as other, other.connection.transaction():
            await other.rows("LOCK tidelog.schedules")
            waiting = asyncio.gather(*(projection.schedules() for _ in range(3)))
            blocked = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'schedules'::regclass"

            async def all_wait() -> bool:
                return await other.tuples(blocked) == [(3,)]

            await until(all_wait)
            assert await asyncio.wait_for(projection.positions(), 30) == {}
        await waiting


@pytest.mark.usefixtures("projection")
async def test_no_default_replaces_a_null_that_a_copy_leaves_out(tables: Tables) -> None:
    query = (
        "SELECT table_name, column_name FROM information_schema.columns WHERE table_schema = 'tidelog'"
        " AND is_nullable = 'YES' AND column_default IS NOT NULL"
    )
    assert await tables.tuples(query) == []
