"""Findings about problems that a test cannot easily cause in a real installation."""

from dataclasses import replace
from typing import Any

import pytest

from tidelog.admin.doctor.engines import GroupRole, judge_engine_clocks, judge_owners, judge_postgres_clock
from tidelog.admin.doctor.examine import judge_postgres
from tidelog.admin.doctor.findings import Finding, Health, Remedy, worst
from tidelog.admin.doctor.queues import (
    judge_batches,
    judge_failing,
    judge_failures,
    judge_queues,
    judge_rates,
    judge_schedules,
)
from tidelog.admin.doctor.readers import GroupLag, is_outside_log, judge_group, judge_observer
from tidelog.admin.doctor.topics import judge_topics
from tidelog.log.port import (
    Cleanup,
    GroupDescription,
    GroupMember,
    Record,
    ReplicaState,
    TopicDescription,
    TopicPartition,
    TopicSpec,
)
from tidelog.observer.status import ObserverStatus, PartitionPosition
from tidelog.util.formatting import listed, plural
from tidelog_events.identity import JobId, Partition, QueueName, ScheduleId, Sequence, WorkerId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_projections.read.batches import IdleBatch
from tidelog_projections.read.inspection import Inspection
from tidelog_projections.read.jobs import JobCount
from tidelog_projections.read.queues import QueueLoad
from tidelog_projections.read.roster import LiveWorker, Roster
from tidelog_projections.tables.failures import FailureReason
from tidelog_projections.tables.fold import QueueRow
from tidelog_projections.tables.position import ProjectionPosition
from tidelog_projections.tables.statistics import BUCKET_SECONDS, Activity, Histogram
from tidelog_projections.versions import SCHEMA_VERSION

ENGINE = GroupRole("engine", "t-engine", "t.commands", "jobs cannot start or end")
SPEC = TopicSpec("t.state", 2, Cleanup.COMPACT)
NOW = Instant(1_000_000 * SECOND)


def topic(**replicas: Any) -> TopicDescription:
    """A topic with three replicas and no problem except those given."""
    healthy = ReplicaState(3, 2, (), (), (), takes_largest=True)
    return TopicDescription("t.state", 2, "compact", None, replace(healthy, **replicas))


@pytest.mark.parametrize(
    ("replicas", "health", "words"),
    [
        ({}, Health.OK, "all 1 topic have the right settings"),
        ({"flush_messages": 1_000}, Health.OK, "the right settings"),
        ({"factor": 2}, Health.WARNING, "replication factor is 2, not 3"),
        ({"min_insync": 1}, Health.WARNING, "min.insync.replicas is 1, not 2"),
        ({"leaderless": (0, 1)}, Health.ERROR, "partitions 0-1 cannot be read or written"),
        ({"below_min_insync": (1,)}, Health.ERROR, "partition 1 cannot be written"),
        ({"missing_copies": (0,)}, Health.WARNING, "partition 0 under-replicated"),
        ({"takes_largest": False}, Health.ERROR, "max.message.bytes"),
    ],
)
def test_each_problem_of_a_topic_is_reported(replicas: dict[str, Any], health: Health, words: str) -> None:
    (finding,) = judge_topics([SPEC], {"t.state": topic(**replicas)}, (3, 2))
    assert finding.health is health
    assert words in finding.message
    assert (finding.advice is None) is (health is Health.OK)


def test_a_short_retention_is_corrected_where_the_log_is() -> None:
    spec = TopicSpec("t.commands", 2, retention_seconds=60)
    for replicas, place in ((topic().replicas, "kafka-configs"), (None, "tidelog_log.topics")):
        short = TopicDescription("t.commands", 2, "delete", 1, replicas)
        (finding,) = judge_topics([spec], {"t.commands": short}, None)
        assert place in (finding.advice or "")


def member(name: str, *partitions: int) -> GroupMember:
    return GroupMember(name, "10.0.0.1", frozenset(TopicPartition("t.commands", p) for p in partitions))


def test_partitions_without_an_engine_are_named_unless_engines_rebalance() -> None:
    group = GroupDescription("t-engine", True, (member("a", 0, 1), member("b")), {})
    finding = judge_owners(ENGINE, 4, group)
    assert finding.health is Health.ERROR
    assert finding.title == "2 partitions without engine"
    assert "no engine serves partitions 2-3" in finding.message
    assert "a (10.0.0.1): partitions 0-1; b (10.0.0.1): standby" in finding.message
    assert judge_owners(ENGINE, 4, replace(group, is_stable=False)).health is Health.WARNING


@pytest.mark.parametrize(
    ("lag", "health", "message"),
    [
        (GroupLag(0, None, []), Health.OK, "group export: no lag"),
        (GroupLag(5, NOW, []), Health.OK, "group export: 5 records behind (0.0 s)"),
        (
            GroupLag(5, Instant(NOW - 61 * SECOND), []),
            Health.WARNING,
            "group export: 5 records behind (61.0 s)",
        ),
        (GroupLag(0, None, [3]), Health.WARNING, "its next records in partition 3 were deleted by retention"),
    ],
)
def test_the_lag_of_a_group(lag: GroupLag, health: Health, message: str) -> None:
    """Its members are unknown while it rebalances, so it is not reported as empty."""
    finding = judge_group(GroupDescription("export", False, (), {}), lag, NOW)
    assert finding.health is health
    assert message in finding.message


@pytest.mark.parametrize(
    ("ahead", "within", "health"),
    [
        (0.9, 0.0, Health.OK),
        (-0.9, 0.0, Health.OK),
        (1.5, 1.0, Health.OK),  # within the error of measurement
        (-1.5, 0.1, Health.WARNING),
        (61.0, 0.1, Health.ERROR),
    ],
)
def test_the_clock_of_postgres(ahead: float, within: float, health: Health) -> None:
    finding = judge_postgres_clock(seen(clock_ahead=ahead, clock_within=within))
    assert finding.health is health
    assert ("behind" if ahead < 0 else "ahead of") in finding.message


@pytest.mark.parametrize(
    ("ahead", "health"),
    [(-3_600.0, Health.OK), (0.5, Health.OK), (2.0, Health.WARNING), (90.0, Health.ERROR)],
)
def test_the_clock_of_an_engine(ahead: float, health: Health) -> None:
    times = {0: NOW, 1: Instant(NOW + round(ahead * SECOND))}
    assert judge_engine_clocks(times, NOW).health is health


def seen(
    *, schema_version: int = SCHEMA_VERSION, clock_ahead: float = 0.0, clock_within: float = 0.0
) -> Inspection:
    return Inspection("postgresql://db", "16.2", schema_version, clock_ahead, clock_within, {}, 0, None)


@pytest.mark.parametrize(
    ("version", "health", "advice"),
    [
        (0, Health.ERROR, "`tidelog init`"),
        (SCHEMA_VERSION - 1, Health.ERROR, "`tidelog init`"),
        (SCHEMA_VERSION, Health.OK, ""),
        (SCHEMA_VERSION + 1, Health.WARNING, "Upgrade Tidelog"),
    ],
)
def test_the_schema_version(version: int, health: Health, advice: str) -> None:
    finding = judge_postgres(seen(schema_version=version))
    assert finding.health is health
    assert advice in (finding.advice or "")


@pytest.mark.parametrize(
    ("position", "bounds", "sequence", "foreign"),
    [
        ((4, 10), (0, 12), 5, False),
        ((4, 10), (0, 9), 5, True),  # the log ends before the position
        ((4, 10), (11, 12), 5, True),  # retention has deleted the next event
        ((9, 10), (0, 12), 5, True),  # the newest event is older than the last one read
        ((-1, 0), (0, 0), None, False),
    ],
)
def test_a_position_of_another_log(
    position: tuple[int, int], bounds: tuple[int, int], sequence: int | None, foreign: bool
) -> None:
    reached = ProjectionPosition(Partition(0), Sequence(position[0]), position[1])
    newest = (
        None
        if sequence is None
        else Record("t", 0, 11, b"k", b'{"sequence": %d, "at": "2026-01-01T00:00:00Z"}' % sequence)
    )
    assert is_outside_log(reached, *bounds, newest) is foreign


def test_the_worst_finding_is_the_health_of_all() -> None:
    findings = [Finding("log", health, "") for health in (Health.OK, Health.ERROR, Health.WARNING)]
    assert worst(findings) is Health.ERROR
    assert worst([]) is Health.OK


def test_numbers_in_words() -> None:
    assert (listed([3]), listed([7, 1, 0, 2])) == ("partition 3", "partitions 0-2, 7")
    assert (plural(1, "event"), plural(1_200, "event")) == ("1 event", "1,200 events")


def observer(events: int, seconds: float = 0.0, members: int = 1) -> ObserverStatus:
    """An observer with pending events, the oldest of which is `seconds` old."""
    oldest = Instant(NOW - round(seconds * SECOND)) if events else None
    return ObserverStatus("alerts", members, (PartitionPosition(3, 7, events, oldest),), 0, None)


@pytest.mark.parametrize(
    ("status", "health", "message"),
    [
        (observer(0), Health.OK, "alerts is up to date"),
        (observer(5, 3), Health.OK, "alerts is 5 events (3.0 s) behind"),
        (observer(5, 300), Health.WARNING, "alerts is 5 events (300.0 s) behind"),
        (observer(1, 3, 0), Health.WARNING, "alerts is 1 event (3.0 s) behind, and no process runs it"),
    ],
)
def test_the_lag_of_an_observer(status: ObserverStatus, health: Health, message: str) -> None:
    [finding] = judge_observer(status, NOW)
    assert (finding.health, finding.message) == (health, message)
    assert (finding.advice is None) is (health is Health.OK)
    assert status.members or "`tidelog observers forget alerts`" in (finding.advice or "")


def test_the_problems_of_an_observer() -> None:
    positions = (
        PartitionPosition(1, 7, 0, None, is_in_log=False),
        PartitionPosition(2, 7, 1, NOW, failing="try 2 of event 2-7 failed: ValueError: no"),
    )
    status = ObserverStatus("alerts", 1, positions, 2, "ValueError: no")
    lag, lost, failing, letters = judge_observer(status, NOW)
    assert [finding.health for finding in (lag, lost, failing, letters)] == [
        Health.OK,
        Health.ERROR,
        Health.WARNING,
        Health.WARNING,
    ]
    assert "alerts is stopped in partition 1" in lost.message
    assert failing.message == "alerts fails in partition 2: try 2 of event 2-7 failed: ValueError: no"
    assert letters.message == "alerts has 2 dead letters. The newest: ValueError: no"
    assert "tidelog observers redrive alerts" in (letters.advice or "")
    assert (letters.remedy, letters.observer) == (Remedy.REDRIVE, "alerts")


BILLING = QueueName("billing")
LATE = QueueLoad(
    settings=QueueRow(queue=BILLING, partition=Partition(4)),
    depths=dict.fromkeys(JobState, 0),
    due=JobCount(1_200),
    oldest_due=Instant(NOW - 90 * SECOND),
    enqueued=0,
    ended=0,
)
ANN = LiveWorker(worker_id=WorkerId("ann"), partition=LATE.settings.partition, queues=(BILLING,), slots=1)


def test_overdue_jobs_without_a_worker_and_paused_queues() -> None:
    for workers in (
        Roster((ANN,)),
        Roster((replace(ANN, leases=1),)),
        Roster(unknown=frozenset({ANN.partition})),
    ):
        found = judge_queues([LATE], workers, NOW, [usual(wait_seconds=60.0)])
        assert found[0].health is Health.OK
    others = Roster((replace(ANN, queues=(QueueName("others"),)),))
    [finding] = judge_queues([LATE], others, NOW)
    assert finding.health is Health.ERROR
    assert finding.message == (
        "queue billing: 1,200 due jobs, but no worker asks for them; the oldest has been due for 1 min 30 s"
    )
    for seconds, health in ((0.5, Health.OK), (30, Health.WARNING)):
        recent = replace(LATE, oldest_due=Instant(NOW - round(seconds * SECOND)))
        assert judge_queues([recent], others, NOW)[0].health is health
    [paused] = judge_queues([replace(LATE, settings=replace(LATE.settings, paused=True))], others, NOW)
    message = "due jobs wait in paused queues: billing (1,200)"
    assert (paused.health, paused.message) == (Health.WARNING, message)


def test_a_timed_pause_is_a_warning_only_if_jobs_were_overdue_long_before_it() -> None:
    def judge(paused_for: int) -> Finding:
        paused_at, until = Instant(NOW - paused_for * SECOND), Instant(NOW + SECOND)
        settings = replace(
            LATE.settings, paused=True, paused_at=paused_at, paused_until=until, paused_by="w1"
        )
        [finding] = judge_queues(
            [replace(LATE, settings=settings, oldest_due=Instant(NOW - 7_200 * SECOND))], Roster(), NOW
        )
        return finding

    assert judge(7_200).health is Health.OK
    renewed = judge(30)
    assert renewed.health is Health.WARNING
    assert (
        renewed.message
        == "queue billing: 1,200 due jobs, the oldest for 2 h, and it was paused by w1 30.0 s ago"
    )


def test_a_batch_that_nobody_closes_is_a_warning() -> None:
    assert judge_batches([], NOW) == []
    [finding] = judge_batches([IdleBatch(JobId("billing/b"), Instant(NOW - 200_000 * SECOND))], NOW)
    assert finding.health is Health.WARNING
    assert "more than a day ago: billing/b (2 d 7 h ago)" in finding.message


def test_jobs_that_wait_much_longer_than_usual_are_a_warning() -> None:
    workers = Roster((replace(ANN, leases=1),))
    limited = replace(
        LATE, settings=replace(LATE.settings, concurrency_limit=2), depths=LATE.depths | {JobState.LEASED: 2}
    )
    [finding] = judge_queues([limited], workers, NOW, [usual(wait_seconds=1.0)])
    assert (finding.health, finding.queue) == (Health.WARNING, BILLING)
    assert "the oldest for 1 min 30 s; usually they start within" in finding.message
    assert "2 jobs at once, which is its limit" in finding.message
    assert finding.advice == "Raise the limit: `tidelog limit billing N`."
    assert finding.remedy is Remedy.RAISE_LIMIT
    assert (finding.title or "").endswith("backed up in billing")
    # Jobs of a busy queue may always wait this long.
    assert judge_queues([limited], workers, NOW, [usual(wait_seconds=60.0)])[0].health is Health.OK


def test_a_job_type_that_fails_much_more_than_usual_is_a_warning() -> None:
    reasons = {"send-invoice": FailureReason("0a1b", "TimeoutError: no reply.")}
    # In 10 minutes, and in 23 hours.
    [finding] = judge_failing([usual(failed=212)], [usual(failed=138)], reasons)
    assert finding.message == (
        "job type send-invoice: 212 attempts failed in the last 10 min, usually 1."
        " The most frequent error is TimeoutError: no reply"
    )
    assert judge_failing([usual(failed=212)], [usual(failed=6_000)], reasons) == []
    assert judge_failing([usual(failed=9)], [], reasons) == []
    assert judge_failing([usual(failed=212)], [], {}) == [], "all jobs have been requeued, or succeeded"


def test_a_partition_with_very_many_jobs_is_a_warning() -> None:
    [finding] = judge_rates([LATE], [usual(started=600_000), usual(started=600_000)])
    assert finding.message.startswith(
        "partition 4 started 2,000 jobs/s in the last 10 min, 2,000 of them in queue billing"
    )
    assert judge_rates([LATE], [usual(started=600_000)]) == []


def usual(*, wait_seconds: float = 1.0, failed: int = 0, started: int = 0) -> Activity:
    wait = Histogram(100 * (seconds == wait_seconds) for seconds in (*BUCKET_SECONDS, None))
    counts = dict.fromkeys(
        ("enqueued", "succeeded", "expired", "dead_lettered", "quarantined", "cancelled"), 0
    ) | {"started": started}
    return Activity(
        start=NOW, queue=BILLING, wire_name="send-invoice", failed=failed, wait=wait, run=wait, **counts
    )


def test_schedules_that_create_no_more_jobs_or_skip_runs() -> None:
    [fine] = judge_schedules({}, {}, NOW)
    assert fine.health is Health.OK
    broken = {ScheduleId("mail/news"): "unknown time zone Mars/Olympus"}
    skipping = {ScheduleId("mail/a"): Instant(NOW - 7_200 * SECOND), ScheduleId("mail/b"): None}
    assert [(each.health, each.message) for each in judge_schedules(broken, skipping, NOW)] == [
        (Health.ERROR, "schedules create no more jobs: mail/news (unknown time zone Mars/Olympus)"),
        (Health.WARNING, "schedules skip runs: mail/a (last job 2 h ago), mail/b (never ran)"),
    ]


def test_failed_jobs_are_a_warning() -> None:
    depths = LATE.depths | {JobState.DEAD_LETTERED: 12, JobState.QUARANTINED: 1}
    failed = replace(LATE, due=JobCount(0), oldest_due=None, depths=depths)
    finding = judge_failures([failed])
    message = "jobs wait for a requeue: billing (12 dead-lettered, 1 quarantined)"
    assert (finding.health, finding.message) == (Health.WARNING, message)
    assert "`tidelog jobs --state DeadLettered`" in (finding.advice or "")
