"""A process runs one job at a time that has lost two leases in a row, and holds no other when it starts."""

import pytest
from tests.roles.worker.simulation import Simulation

from tidelog.roles.worker.dispatch import Strict
from tidelog.roles.worker.driver_port import Drain
from tidelog_events.instants import SECOND, Instant

NOW = 10_000 * SECOND


def suspect(sim, key, due=NOW):
    job = sim.job(key)
    job.lost_leases, job.attempt = 2, job.retry.max_attempts
    job.due_time, job.lease_expiry = Instant(due), Instant(NOW + 60 * SECOND)
    return job


def test_a_suspect_starts_once_the_engine_has_the_others_back():
    sim = Simulation()
    first, second, old, healthy = suspect(sim, "a"), suspect(sim, "b"), suspect(sim, "c", 0), sim.job("d")
    second.deadline = Instant(NOW + 120 * SECOND)
    sim.grant(sim.claim(), first, second, old, healthy, more_due=True)
    assert (sim.started, sim.claims) == ([healthy], [])
    assert sim.reported == [("q/b", "Returned"), ("q/c", "Returned")]
    soon, in_backlog = (row.next_due for row in sim.reports[0].outcomes)
    assert NOW < soon < NOW + 2 * SECOND
    assert 0 < in_backlog < 20 * SECOND, "it must stay near the front"
    sim.confirm(sim.reports[0])
    assert (sim.started, sim.claims) == ([first], [])


def test_the_next_suspect_starts_once_the_outcome_of_the_last_is_safe():
    sim = Simulation()
    sim.grant(sim.claim(), first := suspect(sim, "a"))
    sim.end(first)
    report, claim = sim.reports[0], sim.claim()
    sim.grant(claim, second := suspect(sim, "b"))
    assert claim.wait_seconds
    assert not sim.started
    sim.confirm(report)
    assert sim.started == [second]


def test_no_claim_is_parked_while_a_suspect_runs_but_other_jobs_go_on():
    sim = Simulation(Strict(["q", "r"]))
    parked = sim.claim("r")
    sim.grant(sim.claim(), job := suspect(sim, "a"))
    for claim in (parked, sim.claim("r")):
        assert not sim.started
        sim.grant(claim)
    assert sim.started == [job]
    sim.advance(5)
    assert [claim.wait_seconds for claim in sim.claims] == [0, 0]
    other = sim.claim("r")
    sim.grant(sim.claim(), healthy := sim.job("b"))
    assert sim.started == [healthy]
    sim.grant(other)
    assert not sim.claims, "an empty queue is not asked without a pause"


def test_a_suspect_that_never_ends_does_not_block_the_others_for_ever():
    sim = Simulation(lease_seconds=7_200)
    sim.grant(sim.claim(), suspect(sim, "a"))
    sim.advance(590)
    sim.grant(sim.claims[-1], suspect(sim, "b"))
    assert sim.reported == [("q/b", "Returned")]
    sim.confirm(sim.reports[0])
    sim.advance(10)
    sim.grant(sim.claims[-1], job := suspect(sim, "b"))
    assert sim.started == [job]


@pytest.mark.parametrize("outcome", ["Returned", "Cancelled"])
def test_a_waiting_suspect_does_not_start_after_a_stop_or_its_cancellation(outcome):
    sim = Simulation()
    sim.grant(sim.claim(), job := suspect(sim, "a"), suspect(sim, "b"))
    report = sim.reports[0]
    if outcome == "Returned":
        sim.step(Drain(30))
    else:
        sim.request_cancel(job)
        sim.confirm(report)
    assert (sim.started, sim.reported) == ([], [("q/a", outcome)])


def test_claims_do_not_pause_for_suspects_that_have_attempts_left():
    sim = Simulation()
    (job := suspect(sim, "a")).attempt = 3
    sim.grant(sim.claim(), job)
    assert (sim.started, sim.claim().wait_seconds) == ([job], 0)


@pytest.mark.parametrize(("field", "value"), [("deadline", NOW + 20 * SECOND), ("returned", 120)])
def test_a_job_that_cannot_wait_any_longer_starts(field, value):
    sim = Simulation()
    setattr(urgent := suspect(sim, "b"), field, value)
    sim.grant(sim.claim(), first := suspect(sim, "a"), urgent)
    assert sim.started == [urgent, first]


def test_after_an_outage_all_jobs_resume_at_once():
    sim = Simulation()
    sim.run("lost")
    sim.advance(61)
    sim.grant(sim.claims[-1], *(jobs := [suspect(sim, key) for key in "ab"]))
    assert sim.started == jobs
