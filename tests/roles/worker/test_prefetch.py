"""A worker with `prefetch` leases short jobs ahead, and gives back what it cannot start soon."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest
from tests.roles.worker.simulation import Simulation

from tidelog import App, NewJob, Snooze
from tidelog.roles.worker.driver_port import Drain, Retire
from tidelog.roles.worker.outcomes import returned
from tidelog.roles.worker.settings import BadWorkerSettings
from tidelog.testing import Harness, WorkerSettings


class Backlog:
    """Jobs with the given durations, on a real engine's rules."""

    def __init__(self):
        self.app, self.started, self.running, self.peak, self.most_leased = App(), [], 0, 0, 0

        @self.app.job("work")
        async def work(number: int, seconds: float) -> None:
            self.started.append(number)
            if seconds < 0:
                raise Snooze(60, pause_queue=True)
            self.running += 1
            self.peak = max(self.peak, self.running)
            self.most_leased = max(self.most_leased, len(self.h.jobs(state="Leased")))
            await asyncio.sleep(seconds)
            self.running -= 1

    async def enqueue(self, durations, options=lambda _: {}, **settings):
        self.h = Harness(self.app, worker=WorkerSettings(**{"concurrency": 2, "prefetch": 20} | settings))
        await self.h.client.enqueue_many(
            NewJob("work", {"number": n, "seconds": seconds}, key=str(n), **options(n))
            for n, seconds in enumerate(durations)
        )
        return self.h


@pytest.fixture
async def backlog():
    backlog = Backlog()
    yield backlog
    backlog.h.close()


@pytest.mark.parametrize(("seconds", "prefetch", "leased"), [(0.002, 20, 22), (0.002, 0, 2), (0.2, 20, 2)])
async def test_only_short_jobs_are_leased_ahead_and_the_slots_hold(backlog, seconds, prefetch, leased):
    h = await backlog.enqueue([seconds] * 80, prefetch=prefetch)
    await h.advance(10)
    assert (backlog.started, backlog.peak, backlog.most_leased) == (list(range(80)), 2, leased)
    assert {(job.state, job.attempt) for job in h.jobs()} == {("Succeeded", 1)}


SLOW_AFTER_30 = [0] * 30 + [5, 5] + [0] * 30


async def test_jobs_behind_slow_ones_are_returned_uncharged_and_keep_their_places(backlog):
    h = await backlog.enqueue(SLOW_AFTER_30)
    await h.advance(0.2)
    assert h.job("default/32").state == "Leased"
    await h.advance(0.1)
    assert Counter(job.state for job in h.jobs()) == {"Succeeded": 30, "Leased": 2, "Scheduled": 30}
    await h.advance(10)
    assert backlog.started == list(range(62))
    assert {(job.attempt, job.returned) for job in h.jobs()} == {(1, 0), (2, 1)}


async def test_a_cancelled_job_that_waits_for_a_slot_never_starts(backlog):
    h = await backlog.enqueue(SLOW_AFTER_30)
    await h.advance(0.1)
    assert h.job("default/32").state == "Leased"
    await h.cancel("default/32")
    await h.run_due()
    assert h.job("default/32").state == "Cancelled"
    await h.advance(10)
    assert set(range(62)) - set(backlog.started) == {32}


async def test_a_handler_that_pauses_its_queue_stops_the_waiting_jobs(backlog):
    h = await backlog.enqueue([0] * 20 + [-1] + [0] * 20, concurrency=1)
    await h.advance(10)
    assert (backlog.started, h.job("default/21").returned) == (list(range(21)), 1)


async def test_weights_count_prefetched_jobs(backlog):
    def options(number):  # a deadline keeps the odd ones from being prefetched
        return {"queue": "b", "expires_in": 600} if number % 2 else {"queue": "a"}

    h = await backlog.enqueue([0.01] * 400, options, weights={"a": 1, "b": 1})
    await h.advance(1.5)
    assert backlog.most_leased > 10
    assert 0.4 < sum(number % 2 for number in backlog.started) / len(backlog.started) < 0.6


@pytest.mark.parametrize("prefetch", [-1, 501, 1.5, True])
def test_a_wrong_number_is_refused(prefetch):
    with pytest.raises(BadWorkerSettings, match="it must be 0 to 500 jobs"):
        WorkerSettings(prefetch=prefetch)


def asking_ahead(**settings):
    """A driver with four slots whose open claim asks for four more jobs, and those eight jobs."""
    sim = Simulation(prefetch=100, **settings)
    sim.grant(sim.claim(), *(first := [sim.job(f"first-{n}") for n in range(4)]), more_due=True)
    sim.end(*first)
    claim = sim.claim()
    sim.confirm(*sim.reports)
    assert (claim.max_jobs, claim.prefetch) == (4, 4)
    return sim, claim, [sim.job(str(n)) for n in range(8)]


def test_successes_wait_for_the_last_start_but_other_outcomes_do_not():
    sim, claim, jobs = asking_ahead()
    sim.grant(claim, *jobs, more_due=True)
    sim.end(jobs[0])
    assert (sim.started, sim.sent) == ([jobs[4]], [])
    sim.end(jobs[1], outcome=returned(jobs[1]))
    assert sim.reported == [("q/0", "Success"), ("q/1", "Returned")]


@pytest.mark.parametrize("stop", [Drain(30), Retire("memory")])
@pytest.mark.parametrize("is_granted", [True, False])
def test_an_orderly_stop_returns_the_waiting_jobs(stop, is_granted):
    sim, claim, jobs = asking_ahead()
    steps = [lambda: sim.step(stop), lambda: sim.grant(claim, *jobs, more_due=True)]
    for step in reversed(steps) if is_granted else steps:
        step()
    assert (sim.started, sim.reported) == ([], [(job.job_id, "Returned") for job in jobs[4 * is_granted :]])


def test_max_jobs_holds():
    sim, claim, jobs = asking_ahead(max_jobs=9)
    sim.grant(claim, *jobs, more_due=True)
    sim.end(*jobs[:4])
    assert (sim.started, sim.reported[4:]) == ([jobs[4]], [(job.job_id, "Returned") for job in jobs[5:]])


def test_a_reply_in_parts_fills_the_slots_first():
    sim, claim, jobs = asking_ahead()
    sim.grant(claim, *jobs[:3], more=True)
    sim.grant(claim, *jobs[3:], more_due=True)
    assert (sim.started, sim.reported) == ([jobs[3]], [])
    sim.end(*jobs[:4])
    assert sim.started == jobs[4:]


def test_jobs_that_arrive_late_in_their_lease_do_not_wait():
    sim, claim, jobs = asking_ahead(lease_seconds=1)
    sim.advance(0.6)
    sim.grant(claim, *jobs, more_due=True)
    assert sim.reported == [(job.job_id, "Returned") for job in jobs[4:]]
