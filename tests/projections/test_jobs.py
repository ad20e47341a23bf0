"""Lists of jobs: order, filters, limits, cursors and counts."""

import re
from base64 import urlsafe_b64decode
from dataclasses import replace

import pytest
from tests.projections.story import START, Story, batch_of

from tidelog_events.identity import JobId, QueueName, ScheduleId, WorkerId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_postgres.errors import InvalidQuery
from tidelog_postgres.paging import MAX_PAGE
from tidelog_projections.projection import Projection
from tidelog_projections.read import jobs, payloads
from tidelog_projections.read.jobs import JobCount, JobFilter, JobOrder, JobTab, count, page, tabs
from tidelog_projections.read.payloads import PayloadTest


@pytest.mark.parametrize(
    ("order", "sizes", "before_first"),
    [
        (JobOrder.EARLIEST, [25, 25, 10], "2026-01-01T12:00:00Z"),
        (JobOrder.LATEST, [20, 20, 20], "2026-03-01T00:00:00Z"),
    ],
)
async def test_pages_neither_repeat_nor_omit_jobs(
    projection: Projection, order: JobOrder, sizes: list[int], before_first: str
) -> None:
    story = Story()
    expected = [
        (day, f"default/{number:02}") for day in (3, 1, 2) for number in range(day * 20, day * 20 + 20)
    ]
    for day, job_id in expected:
        story.enqueue(job_id, due_time=f"2026-02-0{day}T00:00:00Z")
    await projection.apply(batch_of(story.events))
    waiting = JobFilter(order=order, states=(JobState.SCHEDULED,))
    pages = [await projection.read(page, waiting, limit=sizes[0])]
    # Changes between two pages have no effect on the next ones.
    story.enqueue("default/added", due_time=before_first)
    story.do("pause_job", job_id="default/45")
    await projection.apply(batch_of(story.events))
    while (after := pages[-1].after) is not None:
        pages.append(await projection.read(page, waiting, limit=sizes[0], after=after))
    assert [len(each.jobs) for each in pages] == sizes
    assert [job.job_id for each in pages for job in each.jobs] == [
        job_id for _, job_id in sorted(expected, reverse=order is JobOrder.LATEST)
    ]


async def test_each_state_is_sorted_by_its_own_time(projection: Projection) -> None:
    """A job that ended last comes first, even if it was due long before the others."""
    story = Story()
    for name in ("ended", "running", "due"):
        story.enqueue(f"default/{name}")
    story.enqueue("default/later", due_time="2026-01-02T00:00:00Z")
    story.pass_time(10)
    story.claim(max_jobs=2)
    story.pass_time(10)
    story.report("default/ended")
    await projection.apply(batch_of(story.events))
    found = (await projection.read(page, JobFilter())).jobs
    assert [job.job_id for job in found] == [
        *("default/later", "default/ended", "default/running", "default/due")
    ]
    assert [(job.at - START) / SECOND for job in found] == [86_400, 20, 10, 0]


async def test_filters_can_be_combined(projection: Projection, monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story()
    story.enqueue("a/one", wire_name="resize", tags=["red", {"tenant": "acme"}], workflow_id="flow")
    story.enqueue("a/two", wire_name="resize", tags=[{"red": "acme"}], schedule_id="a/nightly")
    story.enqueue("b/three", wire_name="send", tags=["red"], workflow_id="flow")
    story.enqueue("b/four", wire_name="send")
    story.enqueue("b/five", wire_name="send")
    story.do("cancel", job_id="b/three")
    story.claim("b", max_jobs=2)
    story.report("b/five", "Failure", error="TimeoutError: no reply in 5 s")
    await projection.apply(batch_of(story.events))

    async def found(**filters: object) -> set[str]:
        """The same jobs, whether the tags have an index or not, and in pages of one job."""
        wanted = JobFilter(**filters)  # type: ignore[arg-type]
        everything: set[str] = {job.job_id for job in (await projection.read(page, wanted)).jobs}
        assert await projection.read(count, wanted) == JobCount(len(everything))
        with monkeypatch.context() as patch:
            patch.setattr(jobs, "_FEW", 0)
            patch.setattr(jobs, "MAX_SCANNED", 1)
            patch.setattr(jobs, "_MAX_SCANNED_FOR_TAGS", 1)
            pages = [await projection.read(page, wanted, limit=1)]
            while (after := pages[-1].after) is not None:
                pages.append(await projection.read(page, wanted, limit=1, after=after))
        assert sorted(job.job_id for each in pages for job in each.jobs) == sorted(everything)
        return everything

    a, b = QueueName("a"), QueueName("b")
    assert await found() == {"a/one", "a/two", "b/three", "b/four", "b/five"}
    assert await found(states=(JobState.CANCELLED,)) == {"b/three"}
    assert await found(states=(JobState.CANCELLED, JobState.LEASED)) == {"b/three", "b/four"}
    assert await found(queue=a) == {"a/one", "a/two"}
    assert await found(wire_name="send") == {"b/three", "b/four", "b/five"}
    assert await found(wire_name="send", queue=a) == set()
    assert await found(wire_name="send", queue=b, states=(JobState.LEASED,)) == {"b/four"}
    assert await found(any_tag=(("red",),)) == {"a/one", "b/three"}
    assert await found(any_tag=((("red", "acme"),),)) == {"a/two"}
    assert await found(any_tag=((("red", "acme"), "red"),), queue=a) == {"a/one", "a/two"}
    assert await found(
        any_tag=((("tenant", "acme"),),), queue=a, wire_name="resize", states=(JobState.SCHEDULED,)
    ) == {"a/one"}
    assert await found(any_tag=(("red",),), states=(JobState.SCHEDULED,), queue=b) == set()
    assert await found(workflow_id="flow") == {"a/one", "b/three"}
    assert await found(workflow_id="flow", states=(JobState.CANCELLED,)) == {"b/three"}
    assert await found(schedule_id=ScheduleId("a/nightly")) == {"a/two"}
    assert await found(worker_id=WorkerId("worker-1")) == {"b/four"}
    assert await found(worker_id=WorkerId("worker-1"), states=(JobState.SCHEDULED,)) == set()
    monkeypatch.setattr(jobs, "MAX_SCANNED", 1)
    impossible = JobFilter(worker_id=WorkerId("worker-1"), states=(JobState.SCHEDULED,))
    assert (await projection.read(page, impossible)).after is None, "there is nothing to search"
    assert await found(retrying=True) == {"b/five"}
    assert await found(retrying=True, queue=a) == set()
    assert await found(since=Instant(START + 1)) == {"b/five"}
    assert await found(until=Instant(START + 1), wire_name="send") == {"b/three", "b/four"}
    [five] = (await projection.read(page, JobFilter(retrying=True))).jobs
    assert five.last_error == "TimeoutError: no reply in 5 s"
    assert await found(failure_group=five.failure_group) == {"b/five"}
    assert await found(failure_group=five.failure_group, states=(JobState.DEAD_LETTERED,)) == set()


@pytest.mark.parametrize("order", JobOrder)
@pytest.mark.parametrize("test", [None, bool])
async def test_a_cursor_names_no_job_of_another_queue(
    projection: Projection, monkeypatch: pytest.MonkeyPatch, order: JobOrder, test: PayloadTest | None
) -> None:
    story = Story()
    for day in (1, 2):
        for queue in ("a", "mail", "mail-2", "mail0", "payroll"):
            for key in "xy":
                story.enqueue(f"{queue}/{day}{key}", workflow_id="flow", due_time=f"2026-02-0{day}T00:00:00Z")
    await projection.apply(batch_of(story.events))
    monkeypatch.setattr(jobs, "MAX_SCANNED", 1)
    monkeypatch.setattr(payloads, "MAX_JOBS", 1)
    wanted = JobFilter(queue=QueueName("mail"), workflow_id="flow", order=order)
    pages = [await projection.page(wanted, test, limit=5, after=None)]
    while (after := pages[-1].after) is not None:
        assert re.findall(rb"([\w-]+)/", urlsafe_b64decode(after + "==")) in ([], [b"mail"])
        pages.append(await projection.page(wanted, test, limit=5, after=after))
    expected = sorted((f"mail/{day}{key}" for day in "12" for key in "xy"), reverse=order is JobOrder.LATEST)
    assert [job.job_id for each in pages for job in each.jobs] == expected


async def test_members_of_a_batch(projection: Projection) -> None:
    story = Story()
    story.enqueue("a/batch", batch=True)
    for number in range(3):
        story.enqueue(f"a/{number}", member_of="a/batch")
    story.enqueue("a/other")
    story.do("cancel", job_id="a/1")
    await projection.apply(batch_of(story.events))
    members = JobFilter(member_of=JobId("a/batch"))
    found = (await projection.read(page, members)).jobs
    assert {job.job_id for job in found} == {"a/0", "a/1", "a/2"}
    assert await projection.read(count, replace(members, states=(JobState.CANCELLED,))) == JobCount(1)


async def test_a_rare_key_is_on_the_first_page_and_is_found_without_its_index_too(
    projection: Projection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs, "MAX_SCANNED", 5)
    story = Story()
    story.enqueue("mail/a-rare", concurrency_key="rare")
    for number in range(20):
        story.enqueue(f"mail/z{number}", concurrency_key="busy")
    await projection.apply(batch_of(story.events))
    rare = JobFilter(queue=QueueName("mail"), concurrency_key="rare")
    first = await projection.read(page, rare)
    assert ([job.job_id for job in first.jobs], first.after) == (["mail/a-rare"], None)

    async with projection.postgres.session() as connection, connection.transaction():
        await connection.execute("DROP INDEX tidelog.jobs_by_concurrency_key")
    pages = [await projection.read(page, rare)]
    while (after := pages[-1].after) is not None:
        pages.append(await projection.read(page, rare, after=after))
    assert len(pages) > 1
    assert [job.job_id for each in pages for job in each.jobs] == ["mail/a-rare"]


async def test_each_tab_has_its_number(projection: Projection, monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story()
    for number in range(7):
        story.enqueue(f"mail/{number}")
    story.enqueue("mail/later", due_time="2026-01-02T00:00:00Z")
    story.enqueue("mail/child", parents=["mail/later"])
    story.enqueue("other/job")
    story.claim("mail", max_jobs=4)
    story.report("mail/0")
    story.report("mail/1", "Failure", error="no reply")
    story.report("mail/2", "Failure", error="no reply", next_due=None)
    await projection.apply(batch_of(story.events))
    mail = JobFilter(queue=QueueName("mail"))
    numbers = {
        JobTab.ALL: JobCount(9),
        JobTab.RUNNING: JobCount(1),
        JobTab.DUE: JobCount(3),
        JobTab.LATER: JobCount(2),
        JobTab.RETRYING: JobCount(1),
        JobTab.WAITING: JobCount(1),
        JobTab.ENDED: JobCount(2),
        JobTab.FAILED: JobCount(1),
    }
    assert await projection.read(tabs, mail, START) == numbers
    monkeypatch.setattr(jobs, "MAX_COUNTED", 3)
    assert await projection.read(tabs, mail, START) == numbers, "the number due follows from the others"
    monkeypatch.setattr(jobs, "MAX_COUNTED", 2)
    few = await projection.read(tabs, mail, START)
    assert (few[JobTab.DUE], few[JobTab.LATER]) == (JobCount(2, is_exact=False),) * 2


async def test_tabs_by_time_have_pages_and_respect_the_times_of_the_filter(projection: Projection) -> None:
    story = Story()
    for number in range(6):
        story.enqueue(f"mail/{number}")
        story.pass_time(60)
    await projection.apply(batch_of(story.events))

    def minute(number: int) -> Instant:
        return Instant(START + 60 * number * SECOND)

    async def found(
        filters: JobFilter, after: str | None = None, limit: int = 9
    ) -> tuple[list[str], str | None]:
        jobs = await projection.read(page, filters, limit=limit, after=after)
        return [job.job_id.removeprefix("mail/") for job in jobs.jobs], jobs.after

    first, after = await found(JobTab.DUE.narrow(JobFilter(), minute(3)), limit=2)
    rest, _ = await found(JobTab.DUE.narrow(JobFilter(), minute(4)), after)
    assert first + rest == ["0", "1", "2", "3", "4"]
    between = JobFilter(since=minute(1), until=minute(3))
    assert await found(JobTab.DUE.narrow(between, minute(9))) == (["1", "2"], None)
    assert await found(JobTab.LATER.narrow(JobFilter(since=minute(4)), minute(1))) == (["4", "5"], None)


async def test_an_invalid_limit_or_cursor_is_an_error(projection: Projection) -> None:
    everything, work = JobFilter(), JobFilter(wire_name="work")
    for limit in (0, -1, MAX_PAGE + 1):
        with pytest.raises(InvalidQuery, match=f"limit is {limit}; a page has 1 to {MAX_PAGE} entries"):
            await projection.read(page, everything, limit=limit)
    for cursor in ("", "x", "nonsense", "AAAA", "W10", "Int9", "WzEsMiwzXQ", "ключ", "bnVsbA", "a" * 9):
        with pytest.raises(InvalidQuery, match="is no cursor"):
            await projection.read(page, everything, after=cursor)
    story = Story()
    for number in range(3):
        story.enqueue(f"default/{number}")
    await projection.apply(batch_of(story.events))
    after = (await projection.read(page, work, limit=1)).after
    with pytest.raises(InvalidQuery, match="other filters or another order"):
        await projection.read(page, everything, limit=1, after=after)
    earliest = JobFilter(wire_name="work", order=JobOrder.EARLIEST)
    with pytest.raises(InvalidQuery, match="other filters or another order"):
        await projection.read(page, earliest, limit=1, after=after)
    assert len((await projection.read(page, work, limit=2, after=after)).jobs) == 2
