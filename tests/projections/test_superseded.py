"""An older change of a debounce stays recognizable after the newer jobs were purged."""

from uuid import uuid4

import pytest
from tests.projections.story import DAY, Story, batch_of

from tidelog_postgres.indexes import build_indexes
from tidelog_projections.read.job_traits import Trait
from tidelog_projections.versions import PROJECTION


def change(story, job_id, outcome, key="price"):
    story.enqueue(job_id, unique_key=key, on_conflict="Replace")
    story.claim(job_id.partition("/")[0])
    story.report(job_id, outcome, **({"error": "down", "next_due": None} if outcome == "Failure" else {}))


@pytest.mark.parametrize("size", [1, 5, 1_000], ids=lambda size: f"{size} events at once")
async def test_only_the_older_jobs_with_the_key_and_queue_of_a_purged_job_are_marked(
    projection, tables, size
):
    story = Story()
    change(story, "q/oldest", "Failure")
    change(story, "q/old", "Failure")
    change(story, "q/other-key", "Failure", key="stock")
    change(story, "r/other-queue", "Failure")
    change(story, "q/new", "Success")
    change(story, "q/newest", "Failure")
    story.pass_time(DAY)
    for start in range(0, len(story.events), size):
        await projection.apply(batch_of(story.events[start : start + size]))
    marked = await tables.rows(
        "SELECT job_id FROM jobs WHERE superseded_sequence IS NOT NULL ORDER BY job_id"
    )
    assert [row["job_id"] for row in marked] == ["q/old", "q/oldest"]
    story.take()
    story.do("purge", job_id="q/newest")
    await projection.apply(batch_of(story.take()))
    left = [row["job_id"] for row in await tables.rows("SELECT job_id FROM jobs")]
    assert (len(left), await projection.having(Trait.SUPERSEDED, left)) == (4, {"q/old", "q/oldest"})


async def test_a_mark_that_an_older_rebuild_has_left_in_the_row_of_another_job_does_not_count(
    projection, tables
):
    story = Story()
    change(story, "q/reused", "Failure")
    await projection.apply(batch_of(story.take()))
    await tables.rows("UPDATE jobs SET superseded_sequence = enqueue_sequence - 1")
    assert await projection.having(Trait.SUPERSEDED, ["q/reused"]) == set()

    change(story, "q/new", "Success")
    story.pass_time(DAY)
    await projection.apply(batch_of(story.take()))
    assert await projection.having(Trait.SUPERSEDED, ["q/reused"]) == {"q/reused"}


async def test_a_purge_does_not_scan_the_jobs_while_their_index_is_missing(projection, tables):
    await tables.rows("DROP INDEX jobs_by_unique_key")
    story = Story()
    change(story, "q/old", "Failure")
    change(story, "q/new", "Success")
    story.pass_time(DAY)
    try:
        await projection.apply(batch_of(story.take()))
        assert await tables.tuples("SELECT job_id, superseded_sequence FROM jobs") == [("q/old", None)]
    finally:
        await build_indexes(projection.postgres, PROJECTION, lambda _: None)


@pytest.mark.usefixtures("projection")
async def test_grants_on_single_columns_extend_to_the_mark(tables):
    role, connection = f"role_{uuid4().hex}", tables.connection
    await connection.execute(
        f"BEGIN; ALTER TABLE jobs DROP COLUMN superseded_sequence; CREATE ROLE {role};"
        f" GRANT SELECT (replaces), UPDATE (replaces) ON jobs TO {role}; {PROJECTION.migrations[44]}"
    )
    query = "SELECT has_column_privilege($1::name, 'jobs', 'superseded_sequence', $2)"
    granted = [await connection.fetchval(query, role, right) for right in ("SELECT", "UPDATE", "INSERT")]
    await connection.execute("ROLLBACK")
    assert granted == [True, True, False]
