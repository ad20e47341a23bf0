"""Lists of everything but jobs: failures, queues, what runs next, schedules, audit, statistics, search."""

import pytest
from tests.projections.story import DAY, HOUR, JOB, START, Story, batch_of
from tests.projections.tables import Tables

from tidelog_events.identity import JobId, QueueName
from tidelog_events.instants import SECOND, Instant
from tidelog_events.jsontext import loads
from tidelog_events.states import DependencyMode, JobState
from tidelog_projections.projection import Projection
from tidelog_projections.read import audit, jobs, queries, queues, upcoming
from tidelog_projections.read.audit import AuditFilter
from tidelog_projections.read.jobs import JobCount, JobFilter, JobSummary
from tidelog_projections.read.search import FoundJob, Hits, search
from tidelog_projections.tables import failures, schedules, workflows
from tidelog_projections.tables.failures import FailureState, error_key
from tidelog_projections.tables.schedules import ScheduleFilter
from tidelog_projections.tables.statistics import BUCKET_SECONDS, NameLimit, activity

MAIL = QueueName("mail")


@pytest.mark.parametrize(
    ("error", "key"),
    [
        ("TimeoutError: smtp-3.example did not answer in 5.2 s", "TimeoutError: … did not answer in … s"),
        ("KeyError: 'customer'", "KeyError: …"),
        ("ValueError: can't read it, isn't a file", "ValueError: can't read it, isn't a file"),
        ('http.Error404: "a" or "b" of ann@example.org', "http.Error404: … or … of …"),
        ("ids 1, 2, 3 and 0199f-ab are gone", "ids … and … are gone"),
        ("Lease expired on attempt 3 (attempt ceiling reached).", "Lease expired"),
        ("Boom", "Boom"),
        ("", ""),
        ("E: " + "x" * 500, "E: " + "x" * 197),
    ],
)
def test_an_error_without_its_variable_parts(error: str, key: str) -> None:
    assert error_key(error) == key


async def test_jobs_that_failed_for_the_same_reason_are_a_group(projection: Projection) -> None:
    story = Story()
    for number in range(4):
        story.enqueue(f"mail/{number}")
    story.enqueue("other/job")
    for queue in ("mail", "other"):
        story.claim(queue, max_jobs=9)
    story.report("mail/0", "Failure", error="TimeoutError: no reply in 5 s\nmore", next_due=None)
    story.pass_time(1)
    story.report("other/job", "Failure", error="TimeoutError: no reply in 7 s", next_due=None)
    story.report("mail/2", "Unroutable", reason="No handler for 'work'.")
    story.report("mail/3")
    story.pass_time(1)
    story.report("mail/1", "Failure", error="TimeoutError: no reply in 6 s")
    await projection.apply(batch_of(story.events))

    [dead] = await projection.read(failures.groups, FailureState.DEAD_LETTERED)
    assert (dead.wire_name, dead.error) == ("work", "TimeoutError: no reply in … s")
    assert (dead.dead_lettered, dead.retrying, dead.quarantined) == (2, 1, 0)
    assert (dead.queues, dead.first_at, dead.last_at) == (["mail", "other"], START, START + SECOND)
    assert (dead.sample_job_id, dead.sample_error) == ("other/job", "TimeoutError: no reply in 7 s")
    [of_mail] = await projection.read(failures.groups, FailureState.DEAD_LETTERED, queue=MAIL)
    assert (of_mail.dead_lettered, of_mail.queues, of_mail.last_at) == (1, ["mail"], START)
    assert (of_mail.failure_group, of_mail.sample_job_id) == (dead.failure_group, "mail/0")
    [retrying] = await projection.read(failures.groups, FailureState.RETRYING)
    assert (retrying.failure_group, retrying.sample_job_id) == (dead.failure_group, "mail/1")
    assert retrying.last_at == START + 2 * SECOND
    assert await projection.read(failures.frequent_reasons, START) == {
        "work": (dead.failure_group, dead.error)
    }
    [unroutable] = await projection.read(failures.groups, FailureState.QUARANTINED)
    assert (unroutable.error, unroutable.quarantined) == ("No handler for ….", 1)
    members = await projection.read(jobs.page, JobFilter(failure_group=dead.failure_group))
    assert {job.job_id for job in members.jobs} == {"mail/0", "mail/1", "other/job"}

    for job_id in ("mail/0", "other/job"):
        story.do("requeue", job_id=job_id)
    await projection.apply(batch_of(story.events))
    assert await projection.read(failures.groups, FailureState.DEAD_LETTERED) == []
    await projection.delete_old(Instant(START + 20 * DAY * SECOND))
    assert len(await projection.read(failures.groups, FailureState.RETRYING)) == 1, "it still has a job"
    for job_id in ("mail/1", "mail/2"):
        story.do("cancel" if job_id == "mail/1" else "requeue", job_id=job_id)
    await projection.apply(batch_of(story.events))
    assert await projection.read(failures.frequent_reasons, START) == {}


async def test_the_most_frequent_recent_reason_is_named(projection: Projection) -> None:
    story = Story()
    errors = [*["Old outage"] * 4, *["SMTP timeout"] * 3, *["Stray"] * 2]
    for number, error in enumerate(errors):
        queue = "other" if error == "Stray" else f"mail{number}"
        story.enqueue(f"{queue}/{number}")
        story.claim(queue)
        story.report(f"{queue}/{number}", "Failure", error=error, next_due=None)
        story.pass_time(1)
    await projection.apply(batch_of(story.events))
    reasons = await projection.read(failures.frequent_reasons, Instant(START + 4 * SECOND))
    assert reasons["work"].error == "SMTP timeout"


async def test_a_short_list_of_failures_starts_with_the_newest_job(projection: Projection) -> None:
    story = Story()
    for key in ("first", "retried", "newest"):
        story.enqueue(f"mail/{key}")
    story.claim("mail", max_jobs=3)
    story.report("mail/first", "Failure", error="Boom", next_due=None)
    story.pass_time(1)
    story.report("mail/newest", "Failure", error="Bang", next_due=None)
    story.pass_time(1)
    story.report("mail/retried", "Failure", error="Boom")
    await projection.apply(batch_of(story.events))
    [group] = await projection.read(failures.groups, FailureState.DEAD_LETTERED, limit=1)
    assert group.sample_job_id == "mail/newest"


async def test_counts_stay_small_if_each_job_has_a_type_and_an_error_of_its_own(
    projection: Projection, tables: Tables, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(NameLimit, "MAX_NAMES", 5)
    story = Story()
    for number in range(20):
        story.enqueue(f"mail/{number}", wire_name=f"type-{number}")
        story.claim("mail")
        story.report(f"mail/{number}", "Failure", error="no", next_due=None)
    await projection.apply(batch_of(story.events))
    assert await tables.tuples("SELECT count(*), sum(enqueued) FROM queue_activity") == [(6, 20)]
    assert await tables.tuples("SELECT wire_name, dead_lettered FROM failure_groups ORDER BY 1") == [
        ("_other", 15),
        *((f"type-{number}", 1) for number in range(5)),
    ]
    await tables.check_counts()
    for number in range(20):
        story.do("purge", job_id=f"mail/{number}")
    await projection.apply(batch_of(story.events))
    assert await tables.tuples("SELECT count(*) FROM job_counts") == [(0,)]
    await tables.check_counts()


async def test_queues_show_whether_workers_keep_up(projection: Projection) -> None:
    story = Story()
    for number in range(5):
        story.enqueue(f"mail/{number}")
        story.pass_time(60)
    story.enqueue("mail/later", due_time="2026-01-02T00:00:00Z")
    story.claim("mail")
    story.report("mail/0")
    story.enqueue("idle/job", due_time="2026-01-02T00:00:00Z")
    await projection.apply(batch_of(story.events))
    now = story.state.now
    idle, mail = await projection.read(queues.loads, now)
    assert (idle.due, idle.oldest_due, idle.enqueued) == (JobCount(0), None, 1)
    assert (mail.due, mail.oldest_due) == (JobCount(4), START + 60 * SECOND)
    assert (mail.enqueued, mail.ended) == (5, 1), "the first job was enqueued more than five minutes ago"
    assert mail.depths[JobState.SCHEDULED] == 5
    assert await projection.read(queues.loads, now, MAIL) == [mail]


async def test_due_jobs_come_in_the_order_in_which_workers_get_them(projection: Projection) -> None:
    story = Story()
    for number, (minutes, priority) in enumerate([(0, 2), (20, 2), (20, 3), (40, 4), (40, 0), (5, 1)]):
        due = f"2026-01-01T00:{minutes:02}:00Z"
        story.enqueue(f"mail/{number}", due_time=due, priority=priority)
    story.enqueue("other/job")
    story.pass_time(HOUR)
    await projection.apply(batch_of(story.events))
    due_jobs = await projection.read(upcoming.due, story.state.now, queue=MAIL)
    first_two = await projection.read(upcoming.due, story.state.now, queue=MAIL, limit=2)
    for each in due_jobs:
        ahead = (await projection.diagnose(each.job_id)).ahead
        assert ahead == due_jobs.index(each), each.job_id
    granted = [event.record_key for event in story.claim("mail", max_jobs=10) if event.TYPE == "leased"]
    assert [job.job_id for job in due_jobs] == granted
    assert first_two == due_jobs[:2]
    everywhere = await projection.read(upcoming.due, story.state.now)
    assert [job.job_id for job in everywhere][:2] == ["mail/0", "other/job"]


async def test_later_jobs_are_merged_with_the_runs_of_schedules(projection: Projection) -> None:
    story = Story()
    for name, cron, zone in (
        ("hourly", "0 * * * *", "UTC"),
        ("at-three", "0 3 * * *", "UTC"),
        ("often", "*/5 * * * * *", "UTC"),
        ("odd", "0,10,30 * * * * *", "Asia/Tokyo"),
    ):
        story.do("put_schedule", schedule_id=f"mail/{name}", cron=cron, time_zone=zone, wire_name="report")
    for number in range(2):
        story.enqueue(f"mail/{number}", due_time="2026-01-01T02:30:00Z")
    story.enqueue("mail/now")
    story.enqueue("mail/tomorrow", due_time="2026-01-02T00:00:00Z")
    await projection.apply(batch_of(story.events))
    until = Instant(START + 4 * HOUR * SECOND)
    found = await projection.read(upcoming.later, START, until, queue=MAIL)
    assert [
        (
            (entry.at - START) / SECOND,
            *(
                (entry.job_id,)
                if isinstance(entry, JobSummary)
                else (entry.schedule_id, entry.cron, entry.time_zone, entry.interval_seconds)
            ),
        )
        for entry in found.entries
    ] == [
        (5, "mail/often", "*/5 * * * * *", "UTC", 5),
        (10, "mail/odd", "0,10,30 * * * * *", "Asia/Tokyo", None),
        (HOUR, "mail/hourly", None, "UTC", None),
        (2 * HOUR, "mail/hourly", None, "UTC", None),
        (2.5 * HOUR, "mail/0"),
        (2.5 * HOUR, "mail/1"),
        (3 * HOUR, "mail/hourly", None, "UTC", None),
        (3 * HOUR, "mail/at-three", None, "UTC", None),
    ]
    assert (found.last_job, found.last_run) == (None, None)
    short = await projection.read(upcoming.later, START, until, queue=MAIL, limit=1)
    assert short.entries == [short.last_run, short.last_job] == [found.entries[0], found.entries[4]]
    other = await projection.read(upcoming.later, START, until, queue=QueueName("other"))
    assert other == ([], None, None)


async def test_schedules_with_their_last_runs(projection: Projection) -> None:
    story = Story()
    for name in ("a-new", "b-bad", "c-slow"):
        cron = "0 0 1 1 *" if name == "a-new" else "0 * * * *"
        story.do(
            "put_schedule",
            schedule_id=f"mail/{name}",
            cron=cron,
            wire_name="work",
            no_overlap=name == "c-slow",
        )
    for _ in range(3):
        story.pass_time(HOUR + 1)
        for event in story.claim("mail", max_jobs=10):  # also the slow one, whose lease has expired
            if "bad" in event.record_key:
                story.report(event.record_key, "Failure", error="no", next_due=None)
    await projection.apply(batch_of(story.events))

    everything = ScheduleFilter()
    page = await projection.read(schedules.page, everything)
    assert [(schedule.schedule_id, schedule.skips_runs) for schedule in page.schedules] == [
        ("mail/b-bad", False),
        ("mail/c-slow", True),
        ("mail/a-new", False),
    ]
    assert [*await projection.read(schedules.skipping)] == ["mail/c-slow"]
    states = [[run.state for run in schedule.runs] for schedule in page.schedules]
    assert states == [[JobState.DEAD_LETTERED] * 3, [None, None, JobState.LEASED], []]
    first = await projection.read(schedules.page, everything, limit=1)
    rest = await projection.read(schedules.page, everything, limit=2, after=first.after)
    assert first.schedules + rest.schedules == page.schedules
    assert rest.after is None
    found = await projection.read(schedules.page, ScheduleFilter(queue=MAIL, search="-SL"))
    assert [schedule.schedule_id for schedule in found.schedules] == ["mail/c-slow"]
    assert (await projection.read(schedules.page, ScheduleFilter(search="%"))).schedules == []


async def test_the_audit_is_read_in_pages(projection: Projection) -> None:
    story = Story()
    story.enqueue()
    for number in range(3):
        actor = "bob" if number == 1 else "ann"
        story.do("pause_job", job_id=JOB, command_id=f"bulk-7-{number}", actor=actor)
        story.pass_time(1)
    story.do("pause_queue", queue="mail", actor="ann")
    await projection.apply(batch_of(story.events))

    async def found(**fields: str) -> list[tuple[str, str | None]]:
        filters = AuditFilter(**fields)
        pages = [await projection.read(audit.page, filters, limit=1)]
        while (after := pages[-1].after) is not None:
            pages.append(await projection.read(audit.page, filters, limit=1, after=after))
        entries = [entry for each in pages for entry in each.entries]
        assert (await projection.read(audit.page, filters)).entries == entries
        return [(entry.action, entry.command_id) for entry in entries]

    pauses = [("pause_job", f"bulk-7-{number}") for number in (2, 1, 0)]
    assert (await found())[1:] == pauses
    assert await found(actor="bob") == [pauses[1]]
    assert await found(target=JOB) == pauses
    assert await found(bulk="bulk-7-") == pauses
    assert await found(bulk="bulk-8-") == []


async def test_the_audit_says_what_a_limit_was_changed_from_and_to(projection: Projection) -> None:
    story = Story()
    for limit in (4, None):
        story.do("set_concurrency_limit", queue="mail", limit=limit)
        story.do("set_key_limit", queue="mail", limit=1)
        story.do("set_rate_limit", queue="mail", limit=limit, window_seconds=limit and 2.5)
        story.do("pause_queue", queue="mail")
    await projection.apply(batch_of(story.events))
    entries = (await projection.read(audit.page, AuditFilter(target="mail"))).entries
    changes = [[text and loads(text) for text in (each.previous, each.detail)] for each in entries]
    rate = {"limit": 4, "window_seconds": 2.5, "burst": 4}
    assert changes == [
        [None, None],
        [rate, dict.fromkeys(rate)],
        [{"limit": 1}, {"limit": 1}],
        [{"limit": 4}, {"limit": None}],
        [None, None],
        [None, rate],
        [None, {"limit": 1}],
        [None, {"limit": 4}],
    ]


async def test_activity_by_time_queue_and_type(projection: Projection, tables: Tables) -> None:
    story = Story()
    for number in range(3):
        story.enqueue(f"mail/{number}", wire_name=f"type-{number % 2}")
        story.pass_time(2)
        story.claim("mail")
        story.pass_time(58)
        story.report(f"mail/{number}")
    await projection.apply(batch_of(story.events))
    now = Instant(START + HOUR * SECOND)
    by_minute = await projection.read(activity, since=START, until=now, step=60)
    assert [(each.start - START) / SECOND for each in by_minute] == [0, 60, 120, 180]
    assert [(each.enqueued, each.succeeded) for each in by_minute] == [(1, 0), (1, 1), (1, 1), (0, 1)]
    by_type = await projection.read(activity, since=START, until=now, by=["wire_name"], histograms=True)
    assert [(each.wire_name, each.queue, each.enqueued) for each in by_type] == [
        ("type-0", None, 2),
        ("type-1", None, 1),
    ]
    wait, run = by_type[0].wait, by_type[0].run
    assert wait is not None
    assert run is not None
    assert [wait.percentile(share) for share in (0, 0.5, 1)] == [1, 1.75, 2.5]
    for share in (0, 0.3, 0.99):
        [(expected,)] = await tables.tuples("SELECT percentile($1, $2)", list(run), share)
        assert run.percentile(share) == expected
    assert await projection.read(activity, since=START, until=now, queue=QueueName("other")) == []
    assert len(run) == len(BUCKET_SECONDS) + 1


async def test_parents_and_children(projection: Projection) -> None:
    story = Story()
    story.enqueue("default/parent")
    story.enqueue(parents=["default/parent"])
    story.enqueue("default/child", parents=[JOB], mode="OnAnyTerminal", wire_name="clean")
    await projection.apply(batch_of(story.events))
    [parent] = await projection.read(queries.parents, JOB)
    assert (parent.job_id, parent.state) == ("default/parent", JobState.SCHEDULED)
    [child] = await projection.read(queries.children, JOB)
    assert child == queries.RelatedJob(
        JobId("default/child"), JobState.AWAITING_PARENT, "clean", DependencyMode.ON_ANY_TERMINAL
    )


async def test_search_finds_jobs_by_their_start_and_others_by_any_part(projection: Projection) -> None:
    story = Story()
    for job_id in ("mail/welcome-42", "mail/other", "billing/welcome-7"):
        story.enqueue(job_id, wire_name="welcome")
    story.do("put_schedule", schedule_id="mail/say-welcome", cron="0 3 * * *", wire_name="work")
    await projection.apply(batch_of(story.events))

    def job(job_id: str) -> FoundJob:
        return FoundJob(JobId(job_id), "welcome", JobState.SCHEDULED)

    nothing = Hits([], [], [], [])
    assert await projection.read(search, "welc") == Hits(
        [job("billing/welcome-7"), job("mail/welcome-42")],
        [],
        ["welcome"],
        ["mail/say-welcome"],  # type: ignore[list-item]
    )
    assert (await projection.read(search, " mail/wel ")).jobs == [job("mail/welcome-42")]
    found = await projection.read(search, "AI")
    assert (found.queues, found.wire_names) == (["mail"], [])
    assert (await projection.read(search, "come")).wire_names == ["welcome"]
    for text in ("", "  ", "elcome-42", "mail/%", "mail/welcome-420", "\0"):
        assert (await projection.read(search, text)).jobs == nothing.jobs, text


async def test_workflows_come_newest_first_with_the_numbers_of_their_jobs(projection: Projection) -> None:
    story = Story()
    for number in range(3):
        story.enqueue(f"mail/{number}", workflow_id="first")
    story.pass_time(1)
    story.enqueue("mail/later", workflow_id="second")
    story.enqueue("mail/join", wire_name="tidelog.join", workflow_id="second")
    story.claim("mail", max_jobs=2)
    story.report("mail/0")
    story.report("mail/1", "Failure", error="no", next_due=None)
    await projection.apply(batch_of(story.events))

    newest = await projection.read(workflows.page, limit=1)
    assert [(found.workflow_id, found.live) for found in newest.workflows] == [("second", 1)]
    older = await projection.read(workflows.page, limit=1, after=newest.after)
    [first] = older.workflows
    assert (first.workflow_id, first.first_at, first.live, first.succeeded, first.failed) == (
        *("first", START, 1, 1, 1),
    )
    assert older.after is None
    for number in range(3):
        story.do("cancel", job_id=f"mail/{number}")
        story.do("purge", job_id=f"mail/{number}")
    await projection.apply(batch_of(story.events))
    assert [found.workflow_id for found in (await projection.read(workflows.page)).workflows] == ["second"]
