"""How the driver stops a worker."""

import pytest
from tests.roles.worker.simulation import Simulation, granting, id_of, key_of

from tidelog.roles.worker.driver_port import Appended, Drain, Retire, SendFailed, StopUnstarted, Unconfirmed
from tidelog.roles.worker.outcomes import returned
from tidelog.roles.worker.settings import WorkerRetired
from tidelog_events.commands import WithdrawClaims


def test_an_idle_worker_withdraws_its_claim_and_ends() -> None:
    sim = Simulation()
    waiting = sim.claim()
    sim.step(Drain(30))
    (withdrawal,) = sim.watches
    assert (sim.claims, withdrawal.wait_seconds) == ([], 0)
    sim.grant(waiting, sim.job("a"))
    assert not sim.started
    assert sim.reported == [("q/a", "Returned")]
    report = sim.reports[0]
    sim.grant(withdrawal)
    assert not sim.driver.is_done(), "the job may not be back in its queue yet"
    sim.confirm(report)
    assert sim.driver.is_done()


def test_during_the_grace_time_jobs_keep_their_leases_and_can_be_cancelled() -> None:
    sim = Simulation(lease_seconds=5.0)
    (job,) = sim.run("a")
    sim.step(Drain(60))
    for _ in range(16):
        sim.advance(1)
        assert not sim.stopped
        assert not sim.claims
        sim.renew_all()
    sim.request_cancel(job)
    assert sim.stopped == [(key_of(job), "CANCELLED")]
    sim.end(job)
    assert sim.reported == [("q/a", "Success")], "it finished although it was asked to stop"
    assert not sim.claims
    assert not sim.driver.is_done()
    sim.confirm(sim.reports[0])
    assert sim.driver.is_done()


def test_a_handler_that_has_not_started_never_starts() -> None:
    sim = Simulation()
    job = sim.job("a")
    sim.step(granting(sim.claim(), job))
    sim.step(Drain(30))
    assert sim.actions == [StopUnstarted(30)]
    sim.end(job, outcome=returned(job))
    assert sim.reported == [("q/a", "Returned")]


def test_after_the_grace_time_jobs_are_stopped_and_returned() -> None:
    sim = Simulation()
    quick, stuck = sim.run("quick", "stuck")
    sim.step(Drain(30))
    sim.step(Drain(300))
    sim.step(Drain(3))  # later requests can only shorten the time
    sim.advance(2.9)
    assert not sim.stopped
    sim.advance(0.1)
    assert sim.stopped == [(key_of(quick), "SHUT_DOWN"), (key_of(stuck), "SHUT_DOWN")]
    sim.end(quick, outcome=returned(quick))
    assert sim.reported == [("q/quick", "Returned")]
    sim.confirm(sim.reports[0])
    sim.advance(0.5)
    assert sim.reported == [("q/stuck", "Returned")]
    sim.confirm(sim.reports[0])
    sim.advance(1.5)  # for the open claims
    assert sim.driver.is_done()
    assert sim.driver.unfinished() == ["q/stuck"]


def test_a_stopping_worker_does_not_wait_for_an_engine_that_will_find_its_reports() -> None:
    """As when all roles are stopped together."""
    sim = Simulation()
    lost, kept = sim.run("lost", "kept")
    sim.step(Drain(60))
    sim.end(kept)
    sim.step(Appended((id_of(sim.reports[-1]),), is_durable=True))
    sim.advance(6)
    assert not sim.driver.is_done(), "a job is running"
    sim.end(lost)
    report_id = id_of(sim.reports[-1])
    sim.step(SendFailed((report_id,)))
    sim.advance(0.4)
    assert not sim.driver.is_done(), "the log does not have the report"
    sim.advance(5)
    assert not sim.driver.is_done(), "the log has not confirmed the report"
    sim.step(Appended((report_id,), is_durable=True))
    assert sim.driver.is_done()


def test_a_stopping_worker_repeats_an_overdue_report_in_time() -> None:
    sim = Simulation()
    sim.end(*sim.run("a"))
    sim.advance(14.1)  # the timeout would end after the worker has exited
    sim.step(Drain(0))
    sim.advance(2)
    assert len(sim.reports) == 1


@pytest.mark.parametrize(("is_durable", "repeats"), [(False, 1), (True, 0)])
def test_a_stopping_worker_repeats_a_report_until_it_is_durable(is_durable, repeats) -> None:
    """An append that began before the stop is not durable."""
    sim = Simulation()
    _, job = sim.run("running", "ended")
    sim.end(job)
    (report,) = sim.reports
    sim.step(Drain(30), Appended((id_of(report),), is_durable))
    sim.advance(3.9)
    assert sim.reports == [report] * repeats


def test_a_stopping_worker_awaits_a_grant_although_its_claim_is_in_doubt() -> None:
    sim = Simulation(wait_seconds=0)
    sim.announce()
    claim = sim.claim()
    sim.step(Drain(30))
    sim.step(Unconfirmed((id_of(claim),)))
    sim.take_over()
    sim.advance(4)
    assert not sim.driver.is_done(), "the job would wait until its lease expires"
    sim.grant(claim, sim.job("a"))
    assert sim.reported == [("q/a", "Returned")]


@pytest.mark.parametrize(("has_job", "grace_seconds", "seconds"), [(False, 30, 5), (True, 2, 7.5)])
def test_a_stop_ends_in_time_without_an_engine(
    *, has_job: bool, grace_seconds: float, seconds: float
) -> None:
    sim = Simulation()
    if has_job:
        sim.run("a")
    sim.step(Drain(grace_seconds))
    sim.advance(seconds - 0.1)
    assert not sim.driver.is_done()
    sim.advance(0.1)
    assert sim.driver.is_done()


def test_a_worker_claims_no_more_than_max_jobs_and_lets_them_finish_without_a_grace_time() -> None:
    sim = Simulation(max_jobs=2, grace_seconds=1.0)
    assert sim.claim().max_jobs == 2
    quick, slow = sim.run("quick", "slow")
    sim.end(quick)
    assert not sim.claims
    sim.confirm(sim.reports[0])
    sim.advance(20)
    sim.renew_all()
    assert (sim.stopped, sim.driver.is_done()) == ([], False)
    sim.end(slow)
    sim.confirm(sim.reports[0])
    assert sim.driver.is_done()
    assert isinstance(sim.driver.failure, WorkerRetired)


def test_a_retiring_worker_returns_late_grants_and_a_stop_has_its_usual_effect() -> None:
    sim = Simulation()
    (job,) = sim.run("a")
    waiting = sim.claim()
    sim.step(Retire("it is large"))
    sim.grant(waiting, sim.job("late"))
    assert (sim.started, sim.reported) == ([], [("q/late", "Returned")])
    sim.confirm(sim.reports[0])
    sim.step(Drain(0))
    assert sim.stopped == [(key_of(job), "SHUT_DOWN")]
    sim.end(job)
    sim.confirm(sim.reports[0])
    assert sim.driver.failure is None


def withdrawals(sim):
    return [each.command for each in sim.sent if isinstance(each.command, WithdrawClaims)]


@pytest.mark.parametrize("failure", [SendFailed, Unconfirmed])
def test_a_claim_that_was_given_up_is_withdrawn_until_the_log_has_that(failure) -> None:
    sim = Simulation()
    unanswered = sim.claim()
    sim.advance(200)  # no engine replies
    sim.step(Drain(30))
    (first,) = withdrawals(sim)
    assert unanswered.command_id in first.claims
    sim.step(failure((first.command_id,)))
    assert not sim.driver.is_done()
    sim.advance(1)
    (second,) = withdrawals(sim)
    assert second.claims == first.claims
    sim.step(Appended((second.command_id,), is_durable=True))
    assert sim.driver.is_done()


def test_a_claim_whose_jobs_have_begun_to_arrive_is_not_withdrawn() -> None:
    sim = Simulation()
    sim.grant(sim.claim(), sim.job("a"), more=True)
    sim.step(Drain(30))
    assert [each.claims for each in withdrawals(sim)] == [()]
