"""Handlers that do not stop after their timeout: another job gets the slot, up to a limit."""

import logging

import pytest
from msgspec.structs import replace
from tests.roles.worker.simulation import Simulation, granting, key_of

from tidelog.roles.worker.driver_port import Began, Drain, StopUnstarted, ThreadsHang
from tidelog_events.commands import Failure
from tidelog_events.instants import from_seconds
from tidelog_events.replies import Grant


def begin(sim: Simulation, *jobs: Grant, timeout: float = 30.0) -> None:
    sim.step(*(Began(key_of(job), timeout) for job in jobs))


def test_a_hanging_handler_is_reported_and_loses_its_slot(caplog: pytest.LogCaptureFixture) -> None:
    sim = Simulation(concurrency=1)
    (job,) = sim.run("a")
    begin(sim, job)
    sim.advance(30)
    assert sim.stopped == [(key_of(job), "TIMED_OUT")]
    assert not sim.reports
    sim.advance(5)
    (row,) = sim.reports[0].outcomes
    assert isinstance(row, Failure)
    assert row.error == "TimedOut: the attempt took longer than 30 s, and its handler did not stop."
    sim.announce()
    assert sim.claim().max_jobs == 1
    (alarm,) = [record for record in caplog.records if record.levelno == logging.CRITICAL]
    assert "q/a (w), running for 35 s" in alarm.getMessage()
    assert vars(alarm)["job_id"] == "q/a"
    assert sim.driver.unfinished() == ["q/a"]
    sim.end(job)
    assert not sim.reports, "it was reported before"
    assert sim.driver.unfinished() == []
    assert sim.driver.running == 0


@pytest.mark.parametrize(("deadline", "words"), [(34, "will not be retried"), (90, "will be retried")])
def test_the_log_says_whether_a_hanging_job_has_passed_its_deadline(caplog, deadline, words) -> None:
    sim, granted_at = Simulation(concurrency=1), 1_800_000_000
    expiry = from_seconds(granted_at + 60)
    job = replace(sim.job("a"), lease_expiry=expiry, deadline=from_seconds(granted_at + deadline))
    sim.grant(sim.claim(), job)
    begin(sim, job)
    sim.advance(35)
    assert words in caplog.text


def test_with_too_many_hanging_handlers_the_worker_finishes_the_others_and_ends(caplog) -> None:
    sim = Simulation(concurrency=3, max_hanging=3)
    stops_late, first, healthy = sim.run("stops-late", "first", "healthy")
    begin(sim, stops_late, first, timeout=1.0)
    sim.advance(6)
    claim = sim.claim()
    sim.confirm(sim.reports[0])
    sim.end(stops_late)
    second, third = sim.job("second"), sim.job("third")
    sim.grant(claim, second, third)
    begin(sim, second, timeout=1.0)
    sim.advance(6)
    sim.confirm(sim.reports[0])
    assert sim.driver.failure is None, "two handlers hang"
    begin(sim, third, timeout=1.0)
    sim.advance(6)
    assert "q/first (w), running for 18 s, q/second (w), running for 12 s, q/third" in str(sim.driver.failure)
    assert f"{sim.driver.failure} The worker claims no more jobs, gives the running ones 30 s" in caplog.text
    assert not [claim for claim in sim.claims if claim.wait_seconds], "no slot is filled again"
    sim.confirm(sim.reports[0])
    assert not sim.driver.is_done()
    sim.end(healthy)
    assert sim.reported == [("q/healthy", "Success")]
    sim.confirm(sim.reports[0])
    sim.advance(5)  # for the claim of the last free slot
    assert sim.driver.is_done()


def test_hanging_threads_and_handlers_share_one_limit() -> None:
    sim = Simulation(concurrency=3, max_hanging=2)
    begin(sim, *sim.run("handler"))
    sim.step(threads := ThreadsHang(["q/a (w)", "q/b (w)"]))
    assert sim.driver.failure is None
    sim.advance(35)
    sim.step(threads)
    assert "Threads hang in asyncio's pool: q/a (w), q/b (w)" in str(sim.driver.failure)


def test_the_limit_is_at_least_the_concurrency() -> None:
    sim = Simulation(concurrency=30, max_hanging=16)
    begin(sim, *sim.run(*map(str, range(29))))
    sim.advance(35)
    assert len(sim.driver.unfinished()) == 29
    assert sim.driver.failure is None


def test_a_hanging_handler_without_a_lease_loses_its_slot_too() -> None:
    sim = Simulation(concurrency=1)
    (job,) = sim.run("a")
    begin(sim, job, timeout=100.0)
    sim.advance(60)  # no heartbeat has a reply
    assert sim.stopped == [(key_of(job), "LEASE_LOST")]
    sim.advance(44.9)
    assert not sim.claims, "it may still end within its timeout"
    sim.advance(0.1)
    assert sim.claim().max_jobs == 1
    assert not sim.reports


def test_a_hanging_handler_that_blocks_the_event_loop_ends_the_worker() -> None:
    sim = Simulation(concurrency=2)
    blocks, waits = sim.job("blocks"), sim.job("waits")
    sim.step(granting(sim.claim(), blocks, waits))
    begin(sim, blocks)  # the other one cannot start
    for _ in range(59):
        sim.advance(1)
        sim.renew_all()
        assert sim.driver.failure is None
    sim.advance(20)
    assert "blocks the event loop" in str(sim.driver.failure)
    assert StopUnstarted in map(type, sim.actions)


def test_a_handler_that_hangs_during_a_stop_is_no_failure() -> None:
    sim = Simulation(concurrency=1, max_hanging=1)
    (job,) = sim.run("a")
    begin(sim, job)
    sim.step(Drain(60))
    sim.advance(35)
    assert sim.reported == [("q/a", "Failure")]
    assert sim.driver.failure is None


@pytest.mark.parametrize("stops_late", [False, True])
def test_with_a_hard_timeout_the_lease_is_renewed_while_other_jobs_finish(stops_late) -> None:
    sim = Simulation(concurrency=2, hard_timeout=True, lease_seconds=3)
    hangs, healthy = sim.run("hangs", "healthy")
    begin(sim, hangs, timeout=1.0)
    for second in range(20):
        sim.advance(1)
        assert not sim.reports
        assert not sim.claims
        assert "q/hangs" in str(sim.sent), "a heartbeat"
        sim.renew_all()
        if stops_late and second == 10:
            sim.end(hangs)
    sim.end(healthy)
    assert sim.reported == [("q/healthy", "Success")]
    sim.confirm(sim.reports[0])
    assert sim.driver.is_done()
    (report,) = sim.driver.failure.reports
    assert [(row.job_id, type(row)) for row in report.command.outcomes] == [("q/hangs", Failure)]


def test_after_a_suspension_a_handler_gets_its_time_to_stop() -> None:
    sim = Simulation(concurrency=1, hard_timeout=True)
    begin(sim, *sim.run("a"))
    sim.now += 3_600
    sim.advance(4)
    assert sim.driver.failure is None
    sim.advance(1)
    assert "does not stop" in str(sim.driver.failure)
