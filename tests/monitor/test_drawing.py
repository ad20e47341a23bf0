"""The geometry of charts."""

from types import SimpleNamespace

from tidelog.monitor.rendering.drawing import Outcomes, activity_chart, attempts
from tidelog_events.identity import JobId, Partition, Sequence
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_projections.read.queries import TransitionRow
from tidelog_projections.tables.statistics import Activity

MINUTE = 60 * SECOND


def window(
    minute: int, *, enqueued: int, succeeded: int = 0, failed: int = 0, dead_lettered: int = 0
) -> Activity:
    return Activity(
        start=Instant(minute * MINUTE),
        queue=None,
        wire_name=None,
        enqueued=enqueued,
        started=0,
        succeeded=succeeded,
        failed=failed,
        expired=0,
        dead_lettered=dead_lettered,
        quarantined=0,
        cancelled=0,
    )


def test_bars_stand_on_each_other_and_quiet_minutes_are_columns_too() -> None:
    windows = [window(0, enqueued=8, succeeded=5, failed=3, dead_lettered=1), window(2, enqueued=10)]
    chart = activity_chart(windows, since=Instant(0), seconds=60, count=4)
    assert chart.columns[0].bars == [
        ("succeeded", 50.0, 50.0),
        ("retried", 30.0, 20.0),
        ("failed", 20.0, 10.0),
    ]
    assert [column.outcomes.enqueued for column in chart.columns] == [8, 0, 10, 0]
    assert chart.line == "100.0,20.0 350.0,100.0 600.0,0.0 850.0,100.0"
    assert chart.total == Outcomes(enqueued=18, succeeded=5, retried=2, failed=1)


def test_the_scale_is_round_and_changes_in_one_column_share_a_flag():
    tops = {0: 2, 3: 4, 10: 10, 11: 20, 57: 60, 137: 200, 801: 1_000}
    for highest, top in tops.items():
        chart = activity_chart([window(0, enqueued=highest)], since=Instant(0), seconds=60, count=4)
        assert chart.top == top
    changes = [SimpleNamespace(at=seconds * SECOND) for seconds in (-1, 60, 119, 180)]
    assert chart.flags(changes) == [(35.0, changes[1:3]), (85.0, changes[3:])]


def step(
    seconds: int, kind: str, state: JobState, attempt: int = 0, *, due: int | None = None
) -> TransitionRow:
    return TransitionRow(
        job_id=JobId("mail/k"),
        ordinal=seconds,
        at=Instant(seconds * SECOND),
        type=kind,
        state=state,
        attempt=attempt,
        worker_id=None,
        actor=None,
        due_time=None if due is None else Instant(due * SECOND),
        lease_expiry=None,
        error=None,
        failure_detail=None,
        terminal_cause=None,
        partition=Partition(0),
        sequence=Sequence(seconds),
    )


def test_each_attempt_has_its_wait_and_its_run_on_one_axis() -> None:
    steps = [
        step(0, "enqueued", JobState.SCHEDULED),
        step(10, "leased", JobState.LEASED, 1),
        step(30, "retry_scheduled", JobState.SCHEDULED, 1, due=35),
    ]
    first, following = attempts(steps, Instant(50 * SECOND))
    assert (first.waited, first.ran, first.outcome) == ((0.0, 200.0), (200.0, 400.0), "retry_scheduled")
    assert (following.number, following.delayed, following.waited) == (None, (600.0, 100.0), (700.0, 300.0))
    steps += [step(40, "leased", JobState.LEASED, 2), step(50, "succeeded", JobState.SUCCEEDED, 2)]
    _, last = attempts(steps, Instant(9_000 * SECOND))  # the axis ends with the job
    assert (last.delayed, last.waited) == ((600.0, 100.0), (700.0, 100.0))
    assert (last.ran, last.outcome) == ((800.0, 200.0), "succeeded")


def test_a_lease_under_which_the_handler_never_began_is_part_of_the_wait() -> None:
    steps = [
        step(0, "enqueued", JobState.SCHEDULED),
        step(10, "leased", JobState.LEASED, 1),
        step(20, "returned", JobState.SCHEDULED, 1),
        step(40, "leased", JobState.LEASED, 2),
        step(50, "succeeded", JobState.SUCCEEDED, 2),
    ]
    [only] = attempts(steps, Instant(50 * SECOND))
    assert (only.waited, only.ran, only.outcome) == ((0.0, 800.0), (800.0, 200.0), "succeeded")
