"""A process runs one job at a time that has lost two leases in a row, and holds no other when it starts."""

import pytest
from tests.roles.worker.simulation import Simulation

from tidelog.roles.worker.dispatch import Strict
from tidelog.roles.worker.driver_port import Drain
from tidelog_events.instants import SECOND, Instant

NOW = 10_000 * SECOND


def suspect(sim, key, due=NOW):
    job = sim.job(key)
    job.lost_leases = 2
    job.due_time, job.lease_expiry = Instant(due), Instant(NOW + 60 * SECOND)
    return job


def test_a_suspect_starts_once_the_engine_has_the_others_back():
    sim = Simulation()
    first, second, old, healthy = suspect(sim, "a"), suspect(sim, "b"), suspect(sim, "c", 0), sim.job("d")
    sim.grant(sim.claim(), first, second, old, healthy, more_due=True)
    assert (sim.started, sim.claims) == ([healthy], [])
    assert sim.reported == [("q/b", "Returned"), ("q/c", "Returned")]
    for job, row in zip((second, old), sim.reports[0].outcomes, strict=True):
        assert 0 < row.next_due - job.due_time < 2 * SECOND, "it must stay near the front of a backlog"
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
    sim.advance(1_790)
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
