"""The driver's reports: in batches, repeated until an engine confirms them."""

import logging
from itertools import count

import pytest
from msgspec.structs import replace
from tests.roles.worker.grants import granted
from tests.roles.worker.simulation import PARTITIONS, WORKER, Simulation, id_of, partitions_of

from tidelog.roles.worker.dispatch import Strict
from tidelog.roles.worker.driver.reports import Reports
from tidelog.roles.worker.driver_port import Appended, Drain, SendFailed, Unconfirmed
from tidelog.roles.worker.outcomes import max_size, succeeded
from tidelog_events.bounds import MAX_OUTPUT_BYTES
from tidelog_events.commands import CancelledOutcome, Failure, Report, ReturnedOutcome, Success, Unroutable
from tidelog_events.identity import CommandId, JobId
from tidelog_events.instants import Instant
from tidelog_events.jsontext import dumps
from tidelog_events.replies import RowResult
from tidelog_events.steps import NamedWait, WaitKind, WaitSpec
from tidelog_events.wire import encode


def test_outcomes_are_reported_together_but_each_partition_has_its_own_report() -> None:
    sim = Simulation(Strict(["q1", "q2", "q3", "q4", "q5"]), concurrency=20)
    jobs = []
    for claim in sim.claims:
        jobs += [sim.job("a", claim.queue), sim.job("b", claim.queue)]
        sim.grant(claim, *jobs[-2:])
    sim.end(*jobs)
    partitions = [partitions_of(report.outcomes) for report in sim.reports]
    assert all(len(each) == 1 for each in partitions)
    assert len(partitions) == len(set().union(*partitions))
    assert {(row.job_id, row.lease) for report in sim.reports for row in report.outcomes} == {
        (job.job_id, job.lease) for job in jobs
    }


def test_partitions_take_turns() -> None:
    ids = (CommandId(f"c-{number}") for number in count())
    reports = Reports(WORKER, PARTITIONS, lambda: next(ids), 60.0)

    def add(*job_ids: str) -> None:
        for job_id in job_ids:
            reports.add(succeeded(granted(JobId(job_id), 1), b"1"), give_up_at=100.0)

    def take() -> list[str]:
        commands = [outgoing.command for outgoing in reports.take(2, 0.0)]
        return [row.job_id for report in commands if isinstance(report, Report) for row in report.outcomes]

    add("q1/a", "q1/b", "q1/c", "q2/z")
    assert take() == ["q1/a", "q1/b"]
    add("q1/d", "q1/e")
    assert "q2/z" in take()


def test_large_outcomes_are_split_over_reports() -> None:
    sim = Simulation(concurrency=20)
    sim.end(*sim.run(*map(str, range(20))), output=b'"' + b"x" * 60_000 + b'"')
    assert len(sim.reports) > 2
    assert len(sim.reported) == 20


@pytest.mark.parametrize("is_stopping", [False, True])
def test_the_time_of_a_slow_append_does_not_count_as_waiting_for_the_reply(is_stopping) -> None:
    """Each batch would repeat the large outputs of the last one, until heartbeats come too late."""
    sim = Simulation()
    jobs = sim.run("a")
    if is_stopping:
        sim.step(Drain(60))
    sim.end(*jobs)
    (first,) = sim.reports
    sim.now += 25  # the pump takes no commands while it appends
    sim.step(Appended((id_of(first),), is_durable=is_stopping))
    assert not sim.reports
    sim.advance(19.9)
    assert not sim.reports
    sim.advance(0.1)
    assert sim.reports == [first]


def test_after_its_grace_time_a_worker_repeats_a_report_right_after_a_slow_append() -> None:
    sim = Simulation()
    [job] = sim.run("a")
    sim.step(Drain(0.5))
    sim.end(job)
    (first,) = sim.reports
    sim.now += 5
    sim.step(Unconfirmed((id_of(first),)))
    assert sim.reports == [first]


def test_a_takeover_repeats_the_reports_of_its_partition_that_the_new_engine_does_not_answer() -> None:
    sim = Simulation(Strict(["q", "r"]))
    answered, lost, elsewhere = sim.job("a"), sim.job("b"), sim.job("c", "r")
    q, r = sim.claims
    sim.grant(q, answered, lost)
    sim.grant(r, elsewhere)
    sim.end(answered)
    (report,) = sim.reports
    sim.end(lost, elsewhere)
    sim.take_over("q")
    sim.advance(1.9)
    assert not sim.reports
    sim.confirm(report)
    sim.advance(17)
    assert sim.reported == [("q/b", "Success")]


def test_a_takeover_during_an_append_does_not_repeat_its_reports() -> None:
    sim = Simulation()
    sim.end(*sim.run("a"))
    (report,) = sim.reports
    sim.take_over()
    sim.step(Appended((id_of(report),), is_durable=False))
    sim.advance(19)
    assert not sim.reports


def test_a_report_is_repeated_2_s_after_an_append_that_the_log_has_not_confirmed() -> None:
    sim = Simulation()
    sim.end(*sim.run("a"))
    (report,) = sim.reports
    sim.now += 5
    sim.step(Unconfirmed((id_of(report),)))
    sim.advance(1.9)
    assert not sim.reports
    sim.advance(0.1)
    assert sim.reports == [report]


@pytest.mark.parametrize(("lease_seconds", "seconds"), [(3, 1), (60, 20), (600, 30)])
def test_a_report_without_a_reply_is_repeated_unchanged_while_its_lease_holds(lease_seconds, seconds) -> None:
    sim = Simulation(lease_seconds=lease_seconds)
    sim.end(*sim.run("a"))
    (first,) = sim.reports
    sim.advance(seconds - 0.1)
    assert not sim.reports
    sim.advance(0.1)
    (second,) = sim.reports
    assert second is first
    sim.confirm(first)
    sim.confirm(first, RowResult.OUTPUT_TOO_LARGE)  # the reply to the second one
    assert not sim.reports
    sim.advance(30)
    assert not sim.reports


@pytest.mark.parametrize(
    ("sent", "level"),
    [("once", logging.WARNING), ("not, then once", logging.WARNING), ("twice", logging.INFO)],
)
def test_a_stale_lease_is_a_warning_unless_the_report_was_repeated(
    sent: str, level: int, caplog: pytest.LogCaptureFixture
) -> None:
    sim = Simulation()
    sim.end(*sim.run("a"))
    (report,) = sim.reports
    if sent != "once":
        if sent != "twice":
            sim.step(SendFailed((id_of(report),)))
        sim.advance(20)
        assert sim.reports == [report]
    with caplog.at_level(logging.INFO, "tidelog.worker"):
        sim.confirm(report, RowResult.STALE_LEASE)
    assert [record.levelno for record in caplog.records] == [level]


def test_a_lease_is_renewed_until_the_outcome_is_confirmed() -> None:
    sim = Simulation()
    sim.end(*sim.run("a"))
    (report,) = sim.reports
    sim.advance(20)
    assert [row.job_id for row in sim.heartbeats[0].leases] == ["q/a"]
    sim.renew(sim.heartbeats[0], lost=["q/a"])  # the report was applied, and the reply is late
    sim.confirm(report)
    sim.advance(60)
    assert not sim.heartbeats
    assert not sim.reports


def test_an_outcome_is_given_up_when_the_lease_has_expired(caplog: pytest.LogCaptureFixture) -> None:
    sim = Simulation()
    sim.end(*sim.run("a"))
    sim.advance(120)
    assert "The outcome of job q/a, attempt 1 (Success), was not confirmed" in caplog.text
    sim.advance(60)
    assert not sim.reports
    assert not sim.heartbeats


def test_an_output_that_is_too_large_is_a_failure_without_a_retry() -> None:
    sim = Simulation()
    a, b = sim.run("a", "b")
    sim.end(a, output=b'"' + b"x" * (MAX_OUTPUT_BYTES - 2) + b'"')
    assert sim.reported == [("q/a", "Success")]
    rejected = sim.reports[0]
    sim.end(b, output=b'"' + b"x" * (MAX_OUTPUT_BYTES - 1) + b'"')
    assert sim.reported == [("q/b", "Failure")]
    assert "65,537 bytes" in str(sim.reports[0].outcomes[0])
    sim.confirm(rejected, RowResult.OUTPUT_TOO_LARGE)  # by an engine with a lower limit
    (row,) = sim.reports[0].outcomes
    assert isinstance(row, Failure)
    assert row.error.startswith("OutputTooLarge: ")
    assert row.next_due is None


def test_the_rows_of_an_invalid_report_are_reported_alone_and_then_as_failures(caplog) -> None:
    sim = Simulation()
    sim.end(*sim.run("a", "b"))
    sim.reject(sim.reports[0])
    good, bad = sim.reports
    sim.confirm(good)
    sim.reject(bad)
    assert sim.reported == [("q/b", "Failure")]
    (row,) = sim.reports[0].outcomes
    assert row.error == "ReportRejected: the engine rejected the outcome Success: queue is invalid"
    assert row.next_due is None, "a retry would repeat the handler's work"
    sim.reject(sim.reports[0])
    assert caplog.messages[-1].startswith("Could not report that job q/b (w) failed at attempt 1")
    assert vars(caplog.records[-1])["job_id"] == "q/b"
    sim.advance(300)
    assert not sim.reports
    assert not sim.heartbeats


WIDE = "\x01" * 2_000
"""Each of these characters takes six bytes as JSON."""
SLEEPS = tuple(NamedWait(kind=WaitKind.SLEEP, name=str(number), until=Instant(0)) for number in range(200))


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (Success, {"output": dumps(WIDE)}),
        (Success, {"add_tags": (WIDE, (WIDE, WIDE))}),
        (Success, {"follow_ups": (dumps({"wire_name": WIDE}),) * 2}),
        (Failure, {"error": WIDE, "failure_detail": WIDE, "add_tags": (WIDE,), "cursor": dumps(WIDE)}),
        (Unroutable, {"reason": WIDE, "cursor": dumps(WIDE)}),
        (ReturnedOutcome, {"reason": WIDE, "cursor": dumps(WIDE)}),
        (ReturnedOutcome, {"wait": WaitSpec(kind=WaitKind.SLEEP, name="first", others=SLEEPS)}),
        (CancelledOutcome, {}),
    ],
    ids=lambda each: getattr(each, "TYPE", ""),
)
def test_the_size_by_which_reports_are_split_is_a_close_upper_bound(kind, fields) -> None:
    row = kind(job_id=JobId("q/a"), attempt=1, **fields)
    assert 0 <= max_size(row) - len(encode(row)) <= 1_100


@pytest.mark.parametrize(
    ("result", "error"),
    [(RowResult.FOLLOW_UP_REFUSED, "FollowUpRefused: "), (RowResult.WAIT_REFUSED, "WaitRefused: ")],
)
def test_a_refused_outcome_is_a_failure_without_a_retry(result, error, caplog) -> None:
    sim = Simulation()
    sim.end(*sim.run("a"))
    sim.confirm(sim.reports[0], result)
    (row,) = sim.reports[0].outcomes
    assert (row.job_id, row.error[: len(error)], row.next_due) == ("q/a", error, None)
    (record,) = caplog.records
    assert record.message.startswith("Job q/a (w) failed at attempt 1 and will not be retried.")
    assert record.message.endswith(f"run `tidelog requeue q/a`. Error: {row.error}")


def test_a_reply_with_another_number_of_rows_is_ignored(caplog) -> None:
    sim = Simulation()
    jobs = sim.run("a", "b")
    sim.advance(20)
    (heartbeat,) = sim.heartbeats
    sim.renew(replace(heartbeat, leases=heartbeat.leases[:1]), lost=["q/a"])
    assert not sim.stopped
    sim.end(*jobs)
    (report,) = sim.reports
    sim.confirm(report, RowResult.APPLIED)
    assert not sim.driver.is_idle
    sim.confirm(report)
    assert sim.driver.is_idle
    assert caplog.messages == [
        "Ignored the reply to a heartbeat: it has 1 leases, and the heartbeat had 2.",
        "Ignored the reply to a report: it has 1 results, and the report had 2 rows.",
    ]
