"""Reasons that a test cannot easily bring about in a real installation."""

from typing import Any

import pytest
from msgspec.structs import replace

from tidelog.explain.why import ReasonCode
from tidelog.explain.why.reasons import EngineState, Evidence, explain
from tidelog.inspection.lag import PartitionLag
from tidelog.util.formatting import span
from tidelog_events.identity import JobId, Partition, QueueName, Sequence, WorkerId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.record import JobRecord
from tidelog_events.specs import BatchCounts
from tidelog_events.states import JobState
from tidelog_events.steps import JobWait, StepKind, StepRecord, WaitKind
from tidelog_projections.read.archive import ArchivedJob
from tidelog_projections.read.diagnostics import MAX_COUNTED, JobDiagnostics
from tidelog_projections.read.program import program
from tidelog_projections.read.queries import ControlRequest, RelatedJob
from tidelog_projections.read.roster import LiveWorker, Roster

NOW = Instant(1_800_000_000 * SECOND)
JOB = JobRecord(
    job_id=JobId("mail/job"),
    queue=QueueName("mail"),
    wire_name="work",
    state=JobState.SCHEDULED,
    enqueue_sequence=Sequence(0),
    due_time=Instant(NOW - 90 * SECOND),
    enqueued_at=NOW,
    updated_at=NOW,
    partition=Partition(3),
    sequence=Sequence(0),
)


def serving(queue: str) -> Roster:
    return Roster((LiveWorker(worker_id=WorkerId("w"), partition=JOB.partition, queues=(QueueName(queue),)),))


def snapshot(diagnostics: JobDiagnostics, **others: Any) -> Evidence:
    """A snapshot with an engine and a worker, unless `others` say something else."""
    usual = {"engine": EngineState.PRESENT, "roster": serving("mail"), "lag": None}
    return Evidence(
        now=NOW, job_id=JOB.job_id, partition=JOB.partition, diagnostics=diagnostics, **{**usual, **others}
    )


def codes(of: Evidence) -> list[str]:
    return [reason.code.value for reason in explain(of)]


def test_engines_and_workers_may_be_unknown() -> None:
    known = JobDiagnostics(job=JOB)
    [reason] = explain(snapshot(known, engine=EngineState.REBALANCING))
    assert (reason.code, "Try again" in reason.sentence) == (ReasonCode.NO_ENGINE, True)
    assert codes(snapshot(known, engine=EngineState.UNKNOWN)) == ["soon"]
    assert codes(snapshot(known, roster=Roster(unknown=frozenset({JOB.partition})))) == ["soon"]


def test_only_so_many_jobs_before_it_are_counted() -> None:
    [reason] = explain(snapshot(JobDiagnostics(job=JOB, ahead=MAX_COUNTED)))
    assert reason.sentence.startswith(
        "The job has been due for 1 min 30 s and waits for a free worker, with 10,000 or more due jobs "
        "before it in queue mail."
    )


def test_workers_of_other_queues_are_named() -> None:
    [reason] = explain(snapshot(JobDiagnostics(job=JOB), roster=serving("urgent")))
    assert (reason.code, reason.details["other_workers"]) == (ReasonCode.NO_WORKER, ["w"])
    assert "Active in other queues: w." in reason.sentence


def test_parents_that_ended_on_another_partition_just_now() -> None:
    waiting = replace(JOB, state=JobState.AWAITING_PARENT, parents_remaining=1)
    known = JobDiagnostics(job=waiting, parents=(RelatedJob(JobId("other/parent"), JobState.SUCCEEDED),))
    [reason] = explain(snapshot(known, roster=None))
    assert (reason.code, reason.details["parents"]) == (ReasonCode.AWAITING_PARENTS, [])
    assert "has not been notified yet" in reason.sentence


def test_a_cancellation_without_an_actor_that_outlived_the_attempt() -> None:
    known = JobDiagnostics(
        job=replace(JOB, cancel_requested=True),
        cancel_requests=(ControlRequest(NOW, None, JOB.partition, Sequence(7)),),
    )
    soon, cancel = explain(snapshot(known))
    assert soon.code == ReasonCode.SOON
    assert cancel.sentence.startswith("Cancellation was requested at 2027-")
    assert "will end without running" in cancel.sentence


@pytest.mark.parametrize("seconds", [600, -600, None])
def test_a_dead_letter_with_undos_names_the_deadline_for_its_repair(seconds) -> None:
    deadline = seconds and NOW + seconds * SECOND
    job = replace(JOB, state=JobState.DEAD_LETTERED, terminal_at=NOW, deadline=deadline)
    undo = StepRecord(
        name="on-cancel:seat", kind=StepKind.STEP, value=b"{}", marks=("on_cancel",), attempt=1, at=NOW
    )
    [reason] = explain(snapshot(JobDiagnostics(job=job, operations=program(job, [undo], [], NOW))))
    assert ("Repair it before 2027-01-15T08:10:00Z" in reason.sentence) == (seconds == 600)
    assert ("deadline" in reason.sentence) == (seconds == 600)


def test_postgres_may_be_behind() -> None:
    lag = PartitionLag(3, 12, Instant(NOW - 5 * SECOND), NOW)
    unknown = snapshot(JobDiagnostics(job=None), lag=lag, engine=EngineState.ABSENT)
    assert codes(unknown) == ["no_engine", "projection_behind", "unknown_job"]
    ended = replace(JOB, state=JobState.CANCELLED, terminal_at=NOW, terminal_cause="ann")
    archived = JobDiagnostics(job=None, archived=ArchivedJob(ended, (), NOW))
    purged, late = explain(snapshot(archived, lag=lag))
    assert (purged.code, late.code) == (ReasonCode.PURGED, ReasonCode.PROJECTION_BEHIND)
    assert "Cancelled by ann at 2027-01-15T08:00:00Z. It was purged at 2027-" in purged.sentence
    assert "12 events behind the log in partition 3 (the oldest is from 5.0 s ago)" in late.sentence


def test_spans_have_two_units() -> None:
    texts = {-5: "0.0 s", 12.34: "12.3 s", 60: "1 min", 3_725: "1 h 2 min", 86_400: "1 d", 200_000: "2 d 7 h"}
    assert {seconds: span(NOW, Instant(NOW + round(seconds * SECOND))) for seconds in texts} == texts


def test_a_partition_that_was_ahead_of_the_clock() -> None:
    due_time = Instant(NOW + 3_660 * SECOND)
    nearly, ahead = (
        JobDiagnostics(job=replace(JOB, due_time=due_time, updated_at=Instant(NOW + seconds * SECOND)))
        for seconds in (1, 3_600)
    )
    assert codes(snapshot(nearly)) == ["not_due"]
    _, clock = explain(snapshot(ahead))
    assert (clock.code, "Partition 3 was 1 h ahead" in clock.sentence) == (ReasonCode.CLOCK_AHEAD, True)


@pytest.mark.parametrize(
    ("state", "cause", "sentence"),
    [
        (JobState.SUCCEEDED, None, "Succeeded at T."),
        (JobState.CANCELLED, "ann", "Cancelled by ann at T."),
        (JobState.CANCELLED, "operator-cancel", "Cancelled at T."),
        (
            JobState.CANCELLED,
            "parent-failure:DeadLettered",
            (
                "Cancelled at T because a parent ended as DeadLettered. To run it after all, requeue its "
                "parents and then run `tidelog revive mail/job`."
            ),
        ),
        (
            JobState.DEAD_LETTERED,
            "boom.",
            "DeadLettered at T: boom. To run it again: `tidelog requeue mail/job`.",
        ),
    ],
)
def test_how_a_job_ended(state: JobState, cause: str | None, sentence: str) -> None:
    ended = replace(JOB, state=state, terminal_at=NOW, terminal_cause=cause)
    [reason] = explain(snapshot(JobDiagnostics(job=ended)))
    assert reason.sentence == sentence.replace("at T", "at 2027-01-15T08:00:00Z")


def test_the_dependent_of_a_change_does_not_advise_to_run_older_arguments_again() -> None:
    dependent = replace(JOB, state=JobState.CANCELLED, terminal_cause="parent-failure:DeadLettered")
    covering = {JobId("bank/change"): RelatedJob(JobId("bank/run"), JobState.DEAD_LETTERED)}
    [reason] = explain(snapshot(JobDiagnostics(job=dependent, covering=covering)))
    assert "not requeue it if `tidelog why bank/run` says that a newer job has superseded" in reason.sentence


def test_a_failed_workflow_can_be_repaired() -> None:
    cause = "member-failure:DeadLettered"
    batch = replace(
        JOB, state=JobState.CANCELLED, batch=BatchCounts(), terminal_cause=cause, workflow_id="import:7"
    )
    [reason] = explain(snapshot(JobDiagnostics(job=batch)))
    assert "requeue its failed members and then run `tidelog revive mail/job`" in reason.sentence
    assert reason.sentence.endswith("repair the whole workflow: `tidelog workflow import:7 --repair`.")


@pytest.mark.parametrize("kind", WaitKind)
def test_a_wait_that_outlasts_the_deadline_says_so(kind: WaitKind) -> None:
    end = Instant(NOW + 3_600 * SECOND)
    job = replace(JOB, attempt=1, due_time=end, wait=JobWait(kind=kind, name="nap", until=end))
    for deadline, is_named in ((end, True), (Instant(end + 1), False)):
        [reason] = explain(snapshot(JobDiagnostics(job=replace(job, deadline=deadline))))
        assert ("but the job will end at its deadline" in reason.sentence) is is_named


def test_a_job_may_have_run_before_its_deadline_passed() -> None:
    job = replace(JOB, state=JobState.CANCELLED, terminal_cause="deadline-passed", attempt=2, returned=2)
    [reason] = explain(snapshot(JobDiagnostics(job=job)))
    assert reason.sentence == "Cancelled because its deadline passed."
