"""The archive of purged jobs (docs/postgres.md). `test_random_stories` proves it complete."""

from dataclasses import fields, replace

import pytest
from tests.projections.log import TOPICS, log_of
from tests.projections.story import DAY, JOB, START, Story, batch_of
from tests.projections.tables import Tables

from tidelog.roles.projector import rebuild
from tidelog_events.identity import QueueName
from tidelog_events.instants import SECOND
from tidelog_events.states import JobState
from tidelog_postgres.errors import InvalidQuery
from tidelog_projections.projection import Projection
from tidelog_projections.read import jobs
from tidelog_projections.read.archive import page
from tidelog_projections.read.jobs import JobFilter


@pytest.fixture
def archiving(projection: Projection) -> Projection:
    """A projection that archives purged jobs."""
    return Projection(projection.postgres, archive=True)


@pytest.mark.parametrize("size", [1, 1_000])
async def test_every_job_with_a_reused_id_is_archived(
    archiving: Projection, tables: Tables, size: int
) -> None:
    story = Story()
    for output in ("first", "second"):
        story.enqueue("default/parent")
        story.enqueue(
            tags=["urgent", {"customer": "4\0 2"}], parents=["default/parent"], payload={"n": 10**30}
        )
        for job_id in ("default/parent", JOB):
            story.claim()
            story.report(job_id, output=output, add_tags=["done"])
        story.pass_time(DAY + 1)
    for first in range(0, len(story.events), size):
        await archiving.apply(batch_of(story.events[first : first + size]))
    archived = (await archiving.read(page, JobFilter(any_tag=(("urgent",),)))).jobs
    assert [job.record.output_value for job in archived] == ["second", "first"]
    first_job = archived[1]
    assert first_job.record.state is JobState.SUCCEEDED
    assert first_job.record.payload == b'{"n":1000000000000000000000000000000}'
    assert first_job.record.tags == ("urgent", ("customer", "4␀ 2"), "done")
    assert first_job.parents == ("default/parent",)
    assert first_job.purged_at == START + DAY * SECOND
    assert (await archiving.diagnose(JOB)).archived == archived[0]
    assert await tables.tuples(
        "SELECT DISTINCT state, tags FROM jobs_archive WHERE tags @> '[\"urgent\"]'"
    ) == [("Succeeded", '["urgent", {"customer": "4␀ 2"}, "done"]')]
    before = await tables.everything()
    assert before["jobs"] == before["job_tags"] == before["job_dependencies"] == []

    # The log and the state no longer have these jobs, and the setting is off.
    await rebuild(await log_of(Story()), TOPICS, Projection(archiving.postgres))
    assert (await tables.everything())["jobs_archive"] == before["jobs_archive"]


async def test_the_archive_applies_every_filter(archiving: Projection) -> None:
    story = Story()
    for job_id in ("default/a", "default/b"):
        story.enqueue(job_id)
        story.do("cancel", job_id=job_id)
    story.pass_time(DAY)
    await archiving.apply(batch_of(story.events))
    others = {"states": (JobState.SUCCEEDED,), "any_tag": ("other",), "since": START + 1, "until": START}
    others["job_ids"] = ("default/other",)
    for name in {field.name for field in fields(JobFilter)} - {"order"}:
        assert (await archiving.read(page, JobFilter(**{name: others.get(name, "other")}))).jobs == [], name

    period = JobFilter(since=START - 1, until=START + 1)
    first = await archiving.read(page, period, limit=1)
    # A relative time is later on the next page.
    [last] = (await archiving.read(page, replace(period, since=START), after=first.after)).jobs
    assert last.record.job_id == "default/a"


async def test_the_archive_is_read_in_pages_by_filter_and_tag(archiving: Projection) -> None:
    story = Story()
    for number in range(5):
        story.enqueue(f"alpha/n{number}", tags=[{"number": str(number)}])
        story.claim("alpha")
        story.report(f"alpha/n{number}")
    story.enqueue("beta/other")
    story.do("cancel", job_id="beta/other")
    story.pass_time(DAY)
    await archiving.apply(batch_of(story.events))

    alpha = JobFilter(queue=QueueName("alpha"))
    pages = [await archiving.read(page, alpha, limit=2)]
    while (after := pages[-1].after) is not None:
        pages.append(await archiving.read(page, alpha, limit=2, after=after))
    assert [[job.record.job_id[-1] for job in each.jobs] for each in pages] == [["4", "3"], ["2", "1"], ["0"]]
    [tagged] = (await archiving.read(page, JobFilter(any_tag=(("number=3", ("number", "3")),)))).jobs
    assert tagged.record.job_id == "alpha/n3"
    [cancelled] = (await archiving.read(page, JobFilter(states=(JobState.CANCELLED,)))).jobs
    assert cancelled.record.job_id == "beta/other"
    assert (await archiving.read(page, JobFilter(wire_name="other"))).jobs == []

    cursor = (await archiving.read(page, JobFilter(), limit=2)).after
    with pytest.raises(InvalidQuery, match="other filters"):
        await archiving.read(page, alpha, limit=2, after=cursor)
    with pytest.raises(InvalidQuery, match="no cursor"):
        await archiving.read(jobs.page, JobFilter(), limit=2, after=cursor)
