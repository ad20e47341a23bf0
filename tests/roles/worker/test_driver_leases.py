"""The driver's leases: heartbeats, lost leases, cancellations."""

from functools import partial
from itertools import pairwise

import pytest
from tests.roles.worker.simulation import Simulation, id_of, key_of, partitions_of

from tidelog.roles.worker.dispatch import Strict
from tidelog.roles.worker.driver_port import Extend, Progressed, SendFailed
from tidelog.roles.worker.outcomes import cancelled
from tidelog_events.instants import SECOND, Instant
from tidelog_events.replies import RowResult
from tidelog_events.specs import Progress


def test_leases_are_renewed_after_a_third_of_their_time() -> None:
    sim = Simulation()
    claim = sim.claim()
    sim.advance(4)
    job = sim.job("a")
    sim.grant(claim, job)
    sim.advance(15.9)
    assert not sim.heartbeats, "the lease counts from when its claim was sent"
    for _ in range(400):
        sim.advance(0.1)
        (heartbeat,) = sim.heartbeats
        assert [(row.job_id, row.attempt, row.lease) for row in heartbeat.leases] == [("q/a", 1, job.lease)]
        assert heartbeat.lease_seconds == 60 * SECOND
        sim.renew(heartbeat)
        sim.advance(19.9)
        assert not sim.heartbeats
        assert not sim.stopped


def test_progress_is_sent_at_intervals_that_grow_with_the_attempt() -> None:
    """So a job writes few events, however long it runs and however often it reports progress."""
    sim = Simulation()
    jobs = sim.run("a", "b", "c")
    sent: list[float] = []
    while sim.now < 1_000 + 3_600:
        sim.step(*(Progressed(key_of(job), partial(Progress, done=len(sent))) for job in jobs))
        sim.advance(0.1)
        for heartbeat in sim.heartbeats:
            assert [row.progress for row in heartbeat.leases] == [Progress(done=len(sent))] * 3
            sent.append(sim.now - 1_000)
            sim.renew(heartbeat)
    gaps = [after - before for before, after in pairwise(sent)]
    assert gaps[:10] == pytest.approx([2.0] * 10, abs=0.11)
    assert gaps[-10:] == pytest.approx([20.0] * 10, abs=0.11)  # as without progress
    assert len(sent) < 3_600 / 20 + 70


def test_an_ended_handler_sends_no_progress() -> None:
    sim = Simulation()
    (job,) = sim.run("a")
    sim.step(Progressed(key_of(job), partial(Progress, done=1)))
    sim.end(job)
    sim.step(Progressed(key_of(job), partial(Progress, done=2)))
    sim.advance(19)
    assert not sim.heartbeats


def test_a_heartbeat_is_for_one_partition() -> None:
    queues = ["q1", "q2", "q3", "q4", "q5"]
    sim = Simulation(Strict(queues), concurrency=20)
    for claim in sim.claims:
        sim.grant(claim, sim.job("a", claim.queue))
    sim.advance(20)
    partitions = [partitions_of(heartbeat.leases) for heartbeat in sim.heartbeats]
    assert all(len(each) == 1 for each in partitions)
    assert len(partitions) == len(set().union(*partitions))
    assert sum(len(heartbeat.leases) for heartbeat in sim.heartbeats) == 5


def test_a_heartbeat_without_a_reply_is_repeated_sooner() -> None:
    sim = Simulation()
    sim.run("a")
    sim.advance(20)
    sim.step(SendFailed((id_of(sim.heartbeats[0]),)))
    for _ in range(2):
        sim.advance(6.7)
        assert len(sim.heartbeats) == 1


def test_a_lease_expires_after_its_time_without_a_renewal() -> None:
    sim = Simulation()
    (job,) = sim.run("a")
    sim.advance(20)
    heartbeat = sim.heartbeats[0]
    sim.advance(30)
    sim.renew(heartbeat)
    (extend,) = sim.actions
    assert extend == Extend(key_of(job), Instant(20 * SECOND))  # the grant's is 0
    sim.advance(29.9)
    assert not sim.stopped, "the renewed lease counts from when the heartbeat was sent"
    sim.advance(0.1)
    assert sim.stopped == [(key_of(job), "LEASE_LOST")]
    sim.end(job)
    assert not sim.reports, "the job may run elsewhere"


def test_a_lease_that_is_not_renewed_stops_the_handler_and_reports_nothing() -> None:
    sim = Simulation(concurrency=2)
    lost, kept = sim.run("lost", "kept")
    sim.advance(20)
    sim.renew(sim.heartbeats[0], lost=["q/lost"])
    assert sim.stopped == [(key_of(lost), "LEASE_LOST")]
    sim.announce()
    assert not sim.claims, "its slot is occupied until the handler has ended"
    sim.end(lost)
    assert not sim.reports
    assert sim.claim().max_jobs == 1
    sim.end(kept)
    assert sim.reported == [("q/kept", "Success")]


@pytest.mark.parametrize("first_to_end", ["older", "newer"])
def test_a_job_that_is_granted_again_loses_its_older_lease(
    first_to_end: str, caplog: pytest.LogCaptureFixture
) -> None:
    sim = Simulation(concurrency=2)
    (older,) = sim.run("a")
    newer = sim.job("a", attempt=2)
    sim.grant(sim.claim(), newer)
    assert sim.stopped == [(key_of(older), "LEASE_LOST")]
    assert sim.started == [newer]
    assert "Lost the lease of job q/a" in caplog.text
    if first_to_end == "older":
        sim.end(older)
        assert not sim.reports
        assert sim.claim().max_jobs == 1
    sim.end(newer)
    assert [(row.lease, row.TYPE) for row in sim.reports[0].outcomes] == [(newer.lease, "Success")]
    sim.confirm(sim.reports[0])
    sim.end(older)
    assert not sim.reports
    assert sim.driver.running == 0


def test_a_cancelled_handler_is_asked_to_stop_once() -> None:
    sim = Simulation()
    a, b = sim.run("a", "b")
    sim.request_cancel(a, lease=99)
    assert not sim.stopped, "another lease is meant"
    sim.request_cancel(a)
    assert sim.stopped == [(key_of(a), "CANCELLED")]
    sim.request_cancel(a)
    assert not sim.stopped
    sim.advance(20)
    sim.renew(sim.heartbeats[0], cancel_requested=["q/a", "q/b"])
    assert sim.stopped == [(key_of(b), "CANCELLED")]
    sim.end(a, outcome=cancelled(a))
    assert sim.reported == [("q/a", "Cancelled")]


def test_a_job_that_was_cancelled_before_its_grant_does_not_start() -> None:
    sim = Simulation()
    sim.grant(sim.claim(), sim.job("a", cancel_requested=True))
    assert not sim.started
    assert sim.reported == [("q/a", "Cancelled")]
    assert sim.claim().max_jobs == 4


def test_a_job_that_arrives_after_its_lease_is_returned(caplog: pytest.LogCaptureFixture) -> None:
    """A takeover may delay a claim for longer than a lease. The attempt does not count."""
    sim = Simulation()
    claim = sim.claim()
    sim.advance(61)
    sim.grant(claim, sim.job("a"))
    assert not sim.started
    assert sim.reported == [("q/a", "Returned")]
    assert "Returned job q/a" in caplog.text
    sim.confirm(sim.reports[0], RowResult.STALE_LEASE)
    sim.advance(120)
    assert not sim.reports
    assert not sim.heartbeats
