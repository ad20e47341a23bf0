"""In its last two leases, a job that has lost two in a row runs beside no other such job."""

from itertools import pairwise

import pytest
from tests.roles.worker.simulation import Simulation

from tidelog.roles.worker.dispatch import Strict
from tidelog.roles.worker.driver_port import Drain
from tidelog_events.instants import SECOND, Instant
from tidelog_events.retry import RetryPolicy

NOW = 10_000 * SECOND


def suspect(sim, key, due=NOW, spare_leases=0):
    job = sim.job(key)
    job.lost_leases, job.attempt = 2, job.retry.max_attempts - spare_leases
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


def test_no_long_poll_is_sent_while_a_suspect_runs_but_other_jobs_go_on():
    sim = Simulation(Strict(["q", "r"]))
    parked = sim.claim("r")
    sim.grant(sim.claim(), job := suspect(sim, "a"))
    assert (sim.started, [watch.queue for watch in sim.watches]) == ([], ["r"])
    sim.grant(parked)
    assert sim.started == [job]
    sim.advance(5)
    assert (sim.claims, [watch.queue for watch in sim.watches]) == ([], ["q"])
    sim.offer(healthy := sim.job("b"))
    assert (sim.started, sim.claims) == ([healthy], [])


def test_a_suspect_that_never_ends_does_not_block_the_others_for_ever():
    sim = Simulation(lease_seconds=7_200)
    sim.grant(sim.claim(), suspect(sim, "a"))
    sim.advance(590)
    sim.offer(suspect(sim, "b"))
    assert sim.reported == [("q/b", "Returned")]
    sim.confirm(sim.reports[0])
    sim.advance(10)
    sim.offer(job := suspect(sim, "b"))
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


def test_claims_pause_only_for_the_head_start_of_others_if_a_suspect_has_attempts_left():
    sim = Simulation()
    (job := suspect(sim, "a")).attempt = 3
    sim.grant(sim.claim(), job)
    assert sim.started == [job]
    assert not sim.last_watches
    sim.advance(0.25)
    sim.announce()
    assert sim.claim().wait_seconds == 0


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
    sim.offer(*(jobs := [suspect(sim, key) for key in "ab"]))
    assert sim.started == jobs


@pytest.mark.parametrize("max_expiries", [None, 4])
def test_healthy_jobs_of_a_worker_that_was_killed_twice_run_together(max_expiries):
    sim = Simulation()
    jobs = [suspect(sim, key, spare_leases=2) for key in "abc"]
    for job in jobs if max_expiries else ():
        job.retry, job.expired, job.attempt = RetryPolicy(max_attempts=1, max_expiries=max_expiries), 2, 3
    sim.grant(sim.claim(), *jobs[:2])
    assert (sim.started, sim.reports) == (jobs[:2], [])
    sim.advance(0.25)
    sim.offer(jobs[2])
    assert (sim.started, sim.reports) == (jobs[2:], [])


@pytest.mark.parametrize("spare_leases", [(1, 1), (0, 7), (7, 0), (1, 2), (2, 1)], ids=str)
def test_in_its_last_two_leases_a_suspect_meets_no_other_whatever_its_policy(spare_leases):
    sim = Simulation()
    first, second = (suspect(sim, key, spare_leases=n) for key, n in zip("ab", spare_leases, strict=True))
    sim.grant(sim.claim(), first, second)
    assert (sim.started, sim.reported) == ([], [("q/b", "Returned")])
    sim.confirm(sim.reports[0])
    assert sim.started == [first]


def run_at_a_rate(suspects, seconds, token_seconds, tokens):
    """Grant one job for each token, due suspects first. Returns their starts, and the unused tokens."""
    sim = Simulation(concurrency=50, lease_seconds=86_400, wait_seconds=0)
    due, releases = dict.fromkeys(range(suspects), 0), [0] * suspects
    ends, starts, spare = [], [], 0

    def settle():
        for job in sim.started:
            starts.append(now)
            ends.append((now + seconds, job))
        for report in sim.reports:
            for row in report.outcomes:
                if row.TYPE == "Returned":
                    due[number := int(row.job_id[2:])] = row.next_due / SECOND
                    releases[number] += 1
            sim.confirm(report)
            settle()

    for now in range(0, tokens * token_seconds, token_seconds):
        while ends and ends[0][0] <= now:
            sim.end(ends.pop(0)[1])
            settle()
        jobs = []
        if due and due[number := min(due, key=due.get)] <= now:
            jobs = [job := suspect(sim, str(number), int(due.pop(number) * SECOND), spare_leases=1)]
            job.lease_expiry, job.returned = Instant((now + 86_400) * SECOND), releases[number]
            job.attempt += releases[number]
        spare += not jobs
        if jobs:
            sim.offer(*jobs)
            settle()
        sim.advance(token_seconds)
        settle()
    return starts, spare


@pytest.mark.parametrize("seconds", [60, 600])
def test_suspects_that_wait_for_their_turn_leave_most_of_a_rate_limit_to_other_jobs(seconds):
    starts, spare = run_at_a_rate(suspects=20, seconds=seconds, token_seconds=3, tokens=400)
    assert spare > 280
    assert len(starts) >= 600 // seconds
    assert all(later - earlier >= seconds for earlier, later in pairwise(starts))


def test_a_released_suspect_is_back_before_its_deadline():
    sim = Simulation(lease_seconds=7_200)
    sim.grant(sim.claim(), suspect(sim, "a"))
    sim.advance(300)
    (job := suspect(sim, "b")).lease_expiry = Instant(NOW + 7_200 * SECOND)
    job.deadline = Instant(NOW + 100 * SECOND)
    sim.offer(job)
    assert sim.reports[0].outcomes[0].next_due == NOW + 70 * SECOND
