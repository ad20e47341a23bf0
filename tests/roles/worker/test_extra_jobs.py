"""A worker holds a few short jobs ahead, and releases those that it cannot start soon.

Time is virtual, and a round trip takes 8 ms.
"""

from collections import Counter
from itertools import accumulate

import pytest
from tests.roles.worker.fleet import Fleet
from tests.roles.worker.simulation import Simulation

from tidelog.roles.worker.driver_port import Appended, Drain, Retire, Unconfirmed
from tidelog.roles.worker.outcomes import returned, succeeded
from tidelog_events.instants import SECOND
from tidelog_events.jsontext import JsonBytes
from tidelog_events.transitions import Cancelled, Leased, LeaseExpired, QueuePaused, Returned, Succeeded

SHORT = 0.001
SLOTS = 10
"""The default."""
LATE = 0.25
MOMENTS = [0.15, 0.175, 0.2, 0.225]
"""Times in a backlog, which are spread over the life of one claim."""


def backlog(durations, queues=("q",), **settings):
    """A fleet with one worker, and the ids of its jobs."""
    fleet = Fleet()
    ids = [fleet.enqueue(queue, seconds) for seconds in durations for queue in queues]
    return fleet, fleet.add_worker(queues, **settings), ids


def events(fleet, kind):
    return [event for event in fleet.events if isinstance(event, kind)]


def waiting(fleet):
    """The extra jobs that are leased, and have not started."""
    released = set(fleet.released)
    return [each for each in fleet.extra if each not in fleet.started and each not in released]


def run_until_held(fleet, jobs=2 * SLOTS):
    """Run until a worker has received so many extra jobs that it has not started."""
    while len(waiting(fleet)) < jobs + 2 * SLOTS:
        assert fleet.now < 1
        fleet.run(0.001)
    fleet.run(fleet.trip / 2)
    assert len(waiting(fleet)) >= jobs


def ran(fleet):
    return [run.grant.job_id for run in fleet.runs]


def most_at_once(fleet):
    """The most handlers that ran at the same time."""
    starts = [(run.at, 1) for run in fleet.runs]
    ends = [(run.at + float(bytes(run.grant.payload)), -1) for run in fleet.runs]
    return max(accumulate(change for _, change in sorted(starts + ends)))


def test_short_jobs_do_not_wait_for_the_engine_and_keep_their_order_and_the_slots():
    fleet, _, ids = backlog([SHORT] * 2_000)
    fleet.run(5)
    assert (ran(fleet), most_at_once(fleet), fleet.released) == (ids, SLOTS, [])
    assert len(events(fleet, Succeeded)) == len(ids)
    assert fleet.runs[-1].at < len(ids) / SLOTS * fleet.trip / 2
    assert len(fleet.extra) > 0.9 * len(ids)


@pytest.mark.parametrize("seconds", [0.1, 5])
def test_long_jobs_are_never_held_ahead(seconds):
    fleet, _, ids = backlog([seconds] * 100)
    fleet.run(60)
    assert (ran(fleet), fleet.extra) == (ids, [])


def test_a_longer_round_trip_brings_more_extra_jobs():
    def largest_claim(trip):
        fleet = Fleet(trip)
        for _ in range(600):
            fleet.enqueue("q", 0.01)
        fleet.add_worker(["q"])
        fleet.run(5)
        return max(claim.prefetch for _, claim in fleet.claims)

    assert 0 < 2 * largest_claim(0.002) < largest_claim(0.008)


def test_eight_queues_keep_most_of_the_rate_of_one():
    def seconds(queues):
        fleet, _, ids = backlog([SHORT] * (4_000 // len(queues)), queues)
        fleet.run(5)
        assert len(fleet.runs) == len(ids)
        return fleet.runs[-1].at

    assert seconds("a") / seconds("abcdefgh") > 0.8


def test_weights_count_extra_jobs():
    fleet = Fleet()
    for _ in range(1_500):
        fleet.enqueue("a", SHORT)
        fleet.enqueue("b", SHORT, expires_in=600)  # a job with a deadline is never held ahead
    fleet.add_worker(["a", "b"], weights={"a": 1, "b": 1})
    fleet.run(1.5)
    shares = Counter(run.grant.queue for run in fleet.runs)
    assert {job_id[0] for job_id in fleet.extra} == {"a"}
    assert shares["a"] < 1_500
    assert 0.4 < shares["a"] / shares.total() < 0.6


# Behind long jobs

BEHIND_LONG_ONES = [SHORT] * 300 + [30] * SLOTS + [SHORT] * 100


def test_short_jobs_behind_long_ones_go_to_an_idle_worker_in_time_and_as_first_attempts():
    fleet, _, ids = backlog(BEHIND_LONG_ONES)
    while not set(ids[300:310]) & set(fleet.extra):
        assert fleet.now < 1
        fleet.run(0.001)
    idle, idle_since = fleet.add_worker(["q"]), fleet.now
    fleet.run(5)

    moved = [run for run in fleet.runs if run.grant.job_id in fleet.released]
    assert len(moved) == len(fleet.released) > SLOTS
    assert {(run.worker, run.grant.attempt, run.grant.unstarted) for run in moved} == {(idle.name, 2, 1)}
    assert moved[0].at - idle_since <= LATE
    assert Counter(ran(fleet)) == Counter(ids)


def test_released_jobs_keep_their_places_and_are_not_charged():
    fleet, _, ids = backlog(BEHIND_LONG_ONES)
    fleet.run(40)
    assert fleet.released
    assert ran(fleet) == ids
    assert {run.grant.charged for run in fleet.runs} == {1}


def test_one_long_job_holds_up_no_other():
    fleet, _, ids = backlog([SHORT] * 300 + [30] + [SHORT] * 700)
    fleet.run(1)
    assert ids[300] in fleet.extra
    assert (Counter(ran(fleet)), fleet.released) == (Counter(ids), [])


# Cancels, pauses and urgent jobs


@pytest.mark.parametrize("durations", [[SHORT] * 600, BEHIND_LONG_ONES], ids=["its turn comes", "released"])
def test_cancelled_extra_jobs_never_start_and_the_worker_continues(durations):
    fleet, _, ids = backlog(durations)
    while not set(ids[310:]) & set(fleet.extra):
        assert fleet.now < 1
        fleet.run(0.001)
    cancelled = waiting(fleet)[-2 * SLOTS :]
    assert set(cancelled) <= set(ids[310:])
    for job_id in cancelled:
        fleet.command(type="cancel", job_id=job_id)
    fleet.run(40)
    assert sorted(event.job_id for event in events(fleet, Cancelled)) == sorted(cancelled)

    later = [fleet.enqueue("q", 1) for _ in range(SLOTS)]
    fleet.run(0.1)
    assert ran(fleet) == [each for each in ids if each not in cancelled] + later


@pytest.mark.parametrize("moment", MOMENTS)
def test_a_handler_that_pauses_its_queue_stops_all_workers_in_time(moment):
    fleet = Fleet()
    for seconds in [SHORT] * 1_200 + [0.03] * 600:  # at the change, a claim holds more than it can start
        fleet.enqueue("q", seconds)
    for _ in range(2):
        fleet.add_worker(["q"], job_types=("job", "pause"))
    fleet.run(moment)
    pausing = fleet.enqueue("q", job_type="pause", priority=4)
    fleet.run(2)
    assert len(events(fleet, QueuePaused)) == 1
    assert fleet.extra
    assert fleet.runs[-1].at - fleet.started[pausing] <= LATE


def test_no_job_starts_in_the_worker_whose_handler_has_paused_the_queue():
    fleet = Fleet()
    ids = [fleet.enqueue("q", SHORT, job_type="pause" if number == 50 else "job") for number in range(99)]
    fleet.add_worker(["q"], job_types=("job", "pause"), concurrency=1)
    fleet.run(10)
    assert ran(fleet) == ids[:51]
    assert ids[51] in fleet.released


@pytest.mark.parametrize("queue", ["q", "urgent"])
@pytest.mark.parametrize("moment", MOMENTS)
def test_an_urgent_job_waits_only_briefly_behind_extra_jobs(moment, queue):
    fleet = Fleet()
    for seconds in [SHORT] * 500 + [0.02] * 500:
        fleet.enqueue("q", seconds)
    fleet.add_worker(["urgent", "q"], queues=("urgent", "q"))
    fleet.run(moment)
    urgent = fleet.enqueue(queue, priority=4)
    fleet.run(1)
    assert fleet.extra
    assert fleet.delay(urgent) <= LATE


@pytest.mark.parametrize("lateness", [0, 0.3, 0.9, 1.5])
def test_no_extra_job_starts_after_the_time_for_which_the_engine_holds_a_pause(lateness):
    fleet, worker, _ = backlog([SHORT] * 300 + [0.03] * 500)
    run_until_held(fleet, 10 * SLOTS)
    worker.lateness = lateness
    fleet.run(10)
    start_by = {event.sequence: event.extra.start_by for event in events(fleet, Leased) if event.extra}
    assert all(run.at * SECOND <= start_by[run.grant.lease] for run in fleet.runs if run.grant.extra)
    assert fleet.released


def test_a_worker_that_wakes_up_late_starts_none_of_its_extra_jobs():
    fleet, worker, ids = backlog([SHORT] * 500)
    run_until_held(fleet)
    held, worker.is_alive = waiting(fleet), False
    fleet.run(1)
    worker.is_alive = True
    fleet.tell(worker)
    fleet.run(5)
    assert not [run for run in fleet.runs if run.grant.job_id in held and run.grant.extra]
    assert Counter(ran(fleet)) == Counter(ids)
    assert len(events(fleet, Succeeded)) == len(ids)


# Crashes, stops and failures


@pytest.mark.parametrize("moment", MOMENTS)
def test_a_crash_charges_and_repeats_at_most_the_slots_and_the_other_jobs_come_back_soon(moment):
    fleet = Fleet()
    ids = [fleet.enqueue(queue, SHORT * (1 + number % 3)) for number in range(250) for queue in "abcd"]
    worker = fleet.add_worker("abcd")
    fleet.run(moment)
    run_until_held(fleet)
    worker.is_alive = False
    fleet.add_worker("abcd")
    fleet.run(3)
    assert len(ids) - SLOTS <= len(events(fleet, Succeeded)) < len(ids)

    unstarted = {event.job_id for event in events(fleet, Returned) if event.unstarted}
    assert unstarted
    assert not unstarted & {run.grant.job_id for run in fleet.runs if run.worker == worker.name}
    fleet.run(300)
    assert len(events(fleet, Succeeded)) == len(ids)
    assert 0 < len(events(fleet, LeaseExpired)) <= SLOTS
    assert len(fleet.runs) - len(ids) <= SLOTS


@pytest.mark.parametrize("stop", [Drain(30), Retire("memory")], ids=["stop", "retirement"])
@pytest.mark.parametrize("moment", MOMENTS)
def test_an_orderly_end_charges_and_repeats_no_job(moment, stop):
    fleet, worker, ids = backlog([SHORT] * 500, "ab")
    fleet.run(moment)
    started = len(fleet.runs)
    fleet.tell(worker, stop)
    fleet.run(0.1)
    assert (worker.driver.is_done(), len(fleet.runs)) == (True, started)
    assert len(events(fleet, Leased)) == len(events(fleet, Succeeded)) + len(fleet.released)

    fleet.add_worker("ab")
    fleet.run(2)
    assert Counter(ran(fleet)) == Counter(ids)
    assert {(run.grant.charged, run.grant.attempt - (run.grant.unstarted or 0)) for run in fleet.runs} == {
        (1, 1)
    }


def test_a_worker_starts_no_more_jobs_than_its_limit_and_releases_the_rest():
    fleet, worker, ids = backlog([SHORT] * 500, max_jobs=215)
    fleet.run(0.4)
    assert (ran(fleet), worker.driver.is_done()) == (ids[:215], True)
    assert ids[215] in fleet.released
    assert len(events(fleet, Leased)) == 215 + len(fleet.released)


def test_a_worker_that_begins_to_fail_releases_what_it_holds_and_asks_for_no_more():
    fleet, worker, _ = backlog([SHORT] * 1_000)
    run_until_held(fleet, 10 * SLOTS)
    held, broken_at, worker.is_broken = waiting(fleet), fleet.now, True
    fleet.run(0.05)
    assert len([each for each in held if each not in fleet.released]) <= 2 * SLOTS
    fleet.run(1)
    assert {claim.prefetch for claim in fleet.claims_since(broken_at + 0.01)} == {0}


def test_a_worker_that_runs_until_its_queues_are_empty_leaves_no_extra_job():
    fleet, worker, ids = backlog(BEHIND_LONG_ONES, until_empty=True)
    fleet.run(60)
    assert (ran(fleet), worker.driver.is_done()) == (ids, True)


# One driver, and the order of its events


def asking_ahead(**settings):
    """A driver with four slots whose open claim asks for extra jobs, and twelve jobs for it."""
    sim = Simulation(**settings)
    claim = sim.claim()
    for number in range(4):  # it measures its handlers and the round trip
        sim.advance(0.01)
        sim.grant(claim, *(jobs := [sim.job(f"{number}-{n}") for n in range(4)]), more_due=True)
        sim.end(*jobs)
        claim = sim.claim()
        sim.confirm(*sim.reports)
    assert (claim.max_jobs, claim.prefetch >= 8) == (4, True)
    return sim, claim, [sim.job(str(n), extra=n >= 4) for n in range(12)]


def sent_ids(sim):
    return tuple(each.command_id for each in sim.sent)


def test_a_slot_takes_its_next_job_once_the_log_has_the_last_success_durably():
    sim, claim, jobs = asking_ahead()
    sim.grant(claim, *jobs, more_due=True)
    sim.end(jobs[0])
    [report] = sim.sent
    assert (sim.started, report.is_durable, report.can_wait) == ([], True, True)
    sim.step(Appended(sent_ids(sim), is_durable=True))
    assert (sim.started, sim.sent) == ([jobs[4]], [])


@pytest.mark.parametrize("end", [Unconfirmed, lambda ids: Appended(ids, is_durable=False)])
def test_a_success_that_the_log_may_lose_frees_no_slot(end):
    sim, claim, jobs = asking_ahead()
    sim.grant(claim, *jobs, more_due=True)
    sim.end(jobs[0])
    sim.step(end(sent_ids(sim)))
    assert sim.started == []


def with_follow_up(job):
    """The engine may refuse the follow-up, and with it the success."""
    return succeeded(job, b"null", follow_ups=(JsonBytes(b'{"wire_name":"next"}'),))


@pytest.mark.parametrize("outcome_of", [returned, with_follow_up])
def test_any_other_outcome_keeps_its_slot_until_the_engine_replies(outcome_of):
    sim, claim, jobs = asking_ahead()
    sim.grant(claim, *jobs, more_due=True)
    sim.end(jobs[0], outcome=outcome_of(jobs[0]))
    [report] = sim.sent
    sim.step(Appended(sent_ids(sim), is_durable=True))
    assert (sim.started, report.can_wait) == ([], False)
    sim.confirm(report.command)
    assert sim.started == [jobs[4]]


@pytest.mark.parametrize("stop", [Drain(30), Retire("memory")])
@pytest.mark.parametrize("is_granted", [True, False])
def test_an_orderly_stop_releases_the_waiting_jobs(stop, is_granted):
    sim, claim, jobs = asking_ahead()
    steps = [lambda: sim.step(stop), lambda: sim.grant(claim, *jobs, more_due=True)]
    for step in reversed(steps) if is_granted else steps:
        step()
    rows = [(row.job_id, row.unstarted) for report in sim.reports for row in report.outcomes]
    assert (sim.started, rows) == ([], [(job.job_id, True) for job in jobs[4 if is_granted else 0 :]])


@pytest.mark.parametrize("cut", [3, 4, 6])
def test_a_reply_in_parts_fills_the_slots_first_and_loses_no_job(cut):
    sim, claim, jobs = asking_ahead()
    sim.grant(claim, *jobs[:cut], more=True)
    started = sim.started
    sim.grant(claim, *jobs[cut:], more_due=True)
    assert (started + sim.started, sim.reported) == (jobs[:4], [])
    for first in (0, 4):
        sim.end(*jobs[first : first + 4])
        sim.step(Appended(sent_ids(sim), is_durable=True))
        assert sim.started == jobs[first + 4 : first + 8]


def test_the_last_part_of_a_reply_may_come_after_the_earlier_jobs_have_all_started():
    sim, claim, jobs = asking_ahead()
    sim.grant(claim, *jobs[:6], more=True)
    sim.end(*jobs[:2])
    sim.step(Appended(sent_ids(sim), is_durable=True))
    assert sim.started == jobs[4:6]
    sim.grant(claim, *jobs[6:], more_due=True)
    assert sim.started == []
    sim.advance(LATE)
    assert sim.reported == [(job.job_id, "Returned") for job in jobs[6:]]


@pytest.mark.parametrize(("lease_seconds", "delay"), [(60, 0.51), (0.6, 0.31)])
def test_extra_jobs_that_arrive_late_are_released_at_once(lease_seconds, delay):
    sim, claim, jobs = asking_ahead(lease_seconds=lease_seconds)
    sim.advance(delay)
    sim.grant(claim, *jobs, more_due=True)
    assert (sim.started, sim.reported) == (jobs[:4], [(job.job_id, "Returned") for job in jobs[4:]])


def test_a_cancelled_extra_job_ends_although_all_slots_stay_busy():
    fleet, _, ids = backlog(BEHIND_LONG_ONES)
    while not set(ids[310:]) & set(fleet.extra):
        assert fleet.now < 1
        fleet.run(0.001)
    fleet.command(type="cancel", job_id=(job_id := waiting(fleet)[-1]))
    fleet.run(LATE)
    assert [event.job_id for event in events(fleet, Cancelled)] == [job_id]


@pytest.mark.parametrize("trip", [0.02, 0.04])
def test_a_slow_log_does_not_prolong_the_wait_behind_long_jobs(trip):
    fleet = Fleet(trip)
    ids = [fleet.enqueue("q", seconds) for seconds in BEHIND_LONG_ONES]
    fleet.add_worker(["q"])
    while not set(ids[300:310]) & set(fleet.extra):
        assert fleet.now < 3
        fleet.run(0.001)
    fleet.add_worker(["q"])
    idle_since = fleet.now
    fleet.run(5)
    assert min(fleet.started[each] for each in fleet.released) - idle_since <= LATE
