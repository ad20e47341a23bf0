"""Workers and engines together: no job waits beside a free slot, and none goes to a dead worker."""

from collections import Counter
from random import Random
from statistics import mean

import pytest
from tests.roles.worker.fleet import Fleet


def named(count):
    return [f"q{number}" for number in range(count)]


def idle_fleet(workers, queues, trip=0.008, **settings):
    """A fleet whose workers have started one after the other, and have been idle for a while."""
    fleet = Fleet(trip)
    for _ in range(workers):
        fleet.add_worker(queues, **settings)
        fleet.run(0.001)
    fleet.run(5)
    return fleet


def trickle(fleet, queues, count, seconds=0.0, rate=20):
    """Enqueue jobs at random times."""
    random, jobs = Random(1), []  # noqa: S311
    for _ in range(count):
        jobs.append(fleet.enqueue(random.choice(queues), seconds))
        fleet.run(random.expovariate(rate))
    fleet.run(seconds + 1)
    return jobs


@pytest.mark.parametrize("seed", range(24))
def test_no_job_waits_while_a_worker_of_its_queue_has_a_free_slot(seed):
    random = Random(seed)  # noqa: S311
    queues, fleet = named([1, 8, 30, 300][seed % 4]), Fleet(random.choice([0.002, 0.008, 0.02]))
    for number in range(random.choice([1, 2, 3, 12])):
        served = random.sample(queues, random.randint(1, len(queues))) if number else queues
        weights = {queue: random.randint(1, 5) for queue in served}
        dispatch = random.choice([{}, {"queues": tuple(served)}, {"weights": weights}])
        fleet.add_worker(served, concurrency=random.choice([1, 2, 4, 10]), **dispatch)
    favourites = random.sample(queues, min(3, len(queues)))
    for _ in range(80):
        fleet.run(random.choice([0, 0.001, 0.01, 0.1, 0.5, 1.99, 2.01]))
        queue, seconds = random.choice(random.choice([queues, favourites])), random.choice([0.05, 0.4, 3, 9])
        for _ in range(random.choice([1, 1, 1, 2, 6])):
            fleet.enqueue(queue, seconds)
    while len(fleet.started) < len(fleet.due) and fleet.now < 2_000:
        fleet.run(10)
    assert fleet.started.keys() == fleet.due.keys()
    assert max(fleet.waits.values()) < 0.25
    assert Counter(fleet.released) <= Counter(fleet.extra), "each job that has come with a slot runs in it"


def test_a_busy_queue_gets_the_slots_of_idle_ones():
    fleet, jobs = idle_fleet(1, named(8)), []
    for queue in named(8):
        fleet.enqueue(queue)
    for _ in range(10):
        fleet.run(0.1)
        jobs.append(fleet.enqueue("q0", 60))
    fleet.run(1)
    assert max(map(fleet.delay, jobs)) < 0.03


def test_short_jobs_of_a_backlog_get_the_slots_of_long_polls():
    fleet = idle_fleet(1, named(8))
    for queue in named(8):
        fleet.enqueue(queue)
    fleet.run(0.1)
    jobs = [fleet.enqueue("q0") for _ in range(200)]
    fleet.run(1)
    assert max(map(fleet.delay, jobs)) < 25 * fleet.trip, "20 claims of 10 jobs, and a few of less"


def test_announced_jobs_that_others_have_taken_do_not_delay_a_new_one():
    fleet = idle_fleet(1, named(300), concurrency=1)
    fleet.enqueue("q0", 5)
    fleet.run(1)
    for job in [fleet.enqueue(queue) for queue in named(299)]:
        fleet.command(type="cancel", job_id=job)
    job = fleet.enqueue("q299")
    fleet.run(5)
    assert fleet.waits[job] < 0.1


@pytest.mark.parametrize("busy", [1, 20, 99])
def test_the_one_free_worker_is_found_among_busy_ones(busy):
    fleet = idle_fleet(busy + 1, named(2), concurrency=1)
    for _ in range(busy):
        fleet.enqueue("q0", 60)
    fleet.run(1)
    job = fleet.enqueue("q1")
    fleet.run(1)
    assert fleet.delay(job) < 0.25


@pytest.mark.parametrize(("idle", "concurrency", "trip"), [(8, 1, 0.15), (8, 4, 0.15), (50, 1, 0.005)])
def test_more_urgent_idle_queues_do_not_keep_a_backlog_waiting(idle, concurrency, trip):
    fleet = Fleet(trip)
    fleet.add_worker((), queues=(*named(idle), "backlog"), concurrency=concurrency)
    fleet.run(5)
    for _ in range(400):
        fleet.enqueue("backlog")
    fleet.run(100 * trip)
    assert len(fleet.started) > 90


def test_idle_workers_only_renew_their_watches():
    fleet = idle_fleet(20, named(12))
    fleet.run(60)
    assert len(fleet.claims_since(5)) == 20 * 12 * 4


@pytest.mark.parametrize("queues", [30, 3_000])
def test_idle_queues_cost_a_backlog_no_claim_and_no_time(queues):
    def drain(count):
        fleet = idle_fleet(1, named(count), trip=0.04)
        jobs = [fleet.enqueue("q0") for _ in range(500)]
        fleet.run(5)
        return max(map(fleet.delay, jobs)), {claim.queue for claim in fleet.claims_since(5)}

    seconds, claimed = drain(queues)
    assert claimed == {"q0"}
    assert seconds < 1.05 * drain(1)[0]


@pytest.mark.parametrize("queues", [1, 5])
@pytest.mark.parametrize("dead", [1, 99])
def test_a_worker_that_has_been_dead_for_three_seconds_gets_no_job(queues, dead):
    fleet = idle_fleet(dead, named(queues))
    for queue in named(queues) * dead:
        fleet.enqueue(queue)
    fleet.run(0.5)
    for worker in fleet.workers.values():
        worker.is_alive = False
    live, before = fleet.add_worker(named(queues)), fleet.leases
    fleet.run(3)
    jobs = [fleet.enqueue(queue) for queue in named(queues)]
    fleet.run(1)
    assert fleet.leases - before == {live.name: queues}
    assert max(map(fleet.delay, jobs)) < 0.25


def test_a_frozen_worker_takes_jobs_again_when_it_thaws():
    fleet = idle_fleet(1, named(3))
    (worker,) = fleet.workers.values()
    worker.is_alive = False
    job = fleet.enqueue("q1")
    fleet.run(100)
    assert not fleet.leases
    worker.is_alive = True
    fleet.tell(worker)
    fleet.run(0.05)
    assert job in fleet.started


@pytest.mark.parametrize("workers", [1, 20, 100])
@pytest.mark.parametrize("queues", [1, 8])
def test_in_steady_traffic_a_job_needs_one_claim_and_no_round_trip(workers, queues):
    fleet = idle_fleet(workers, named(queues))
    jobs = trickle(fleet, named(queues), 400)
    assert mean(map(fleet.delay, jobs)) < 1.2 * fleet.trip / 2
    assert sum(not claim.watch for claim in fleet.claims_since(5)) < 1.15 * len(jobs)


@pytest.mark.parametrize("workers", [20, 100])
def test_a_job_after_a_quiet_time_takes_one_round_trip_and_wakes_one_worker(workers):
    fleet = idle_fleet(workers, named(8))
    job = fleet.enqueue("q3")
    fleet.run(5)
    assert fleet.delay(job) == pytest.approx(1.5 * fleet.trip)
    assert {claim.worker_id for claim in fleet.claims_since(5)} == {fleet.ran_on[job]}


def lone_jobs(fleet, count):
    """Run jobs after quiet times, and return how many workers have claimed for each."""
    counts = []
    for _ in range(count):
        job = fleet.enqueue("q0")
        fleet.run(7)  # between the renewals of the watches, which would learn of the job too
        counts.append(len({each.worker_id for each in fleet.claims_since(fleet.due[job]) if not each.watch}))
    return counts


def delay_beside_dead_workers(fleet):
    """Kill all workers but the one that is told last, and return how long a job takes to reach it."""
    last = [claim.worker_id for _, claim in fleet.claims if claim.queue == "q0"][-1]
    for worker in fleet.workers.values():
        worker.is_alive = worker.name == last
    job = fleet.enqueue("q0")
    fleet.run(5)
    return fleet.delay(job)


@pytest.mark.parametrize("workers", [20, 100])
@pytest.mark.parametrize("trip", [0.07, 0.13, 0.19])
def test_with_a_slow_log_only_the_first_job_wakes_several_workers(workers, trip):
    assert lone_jobs(idle_fleet(workers, named(8), trip), 6)[1:] == [1] * 5


@pytest.mark.parametrize("seconds", [0, 1])
def test_a_log_that_slows_down_does_not_multiply_the_claims(seconds):
    fleet = idle_fleet(100, named(8))
    fleet.trip = 0.19
    trickle(fleet, named(8), 100, seconds)
    began = fleet.now
    jobs = trickle(fleet, named(8), 300, seconds)
    assert sum(not claim.watch for claim in fleet.claims_since(began)) < 2 * len(jobs)


@pytest.mark.parametrize(("trip", "seconds"), [(0.04, 0.25), (0.13, 1), (0.25, 1), (0.6, 1.7)])
def test_with_a_slow_log_dead_workers_delay_a_job_only_briefly(trip, seconds):
    fleet = idle_fleet(99, ["q0"], trip)
    fleet.add_worker(named(2), concurrency=1)  # its first claim finds no job, which shows the round trip
    fleet.run(2)
    lone_jobs(fleet, 2)
    assert delay_beside_dead_workers(fleet) < seconds


@pytest.mark.parametrize("jobs", [0, 1])
def test_once_the_log_is_quick_again_dead_workers_are_passed_quickly(jobs):
    fleet = idle_fleet(99, ["q0"], 0.2)
    lone_jobs(fleet, 2)
    fleet.trip = 0.008
    lone_jobs(fleet, jobs)
    fleet.run(0 if jobs else 15)
    assert delay_beside_dead_workers(fleet) < 0.25


def test_workers_that_claim_late_because_they_were_busy_are_no_sign_of_a_slow_log():
    fleet = idle_fleet(30, named(2), concurrency=1)
    for _ in range(30):
        fleet.enqueue("q1", 0.5)
    fleet.run(0.1)
    fleet.enqueue("q0")
    fleet.run(1)
    assert delay_beside_dead_workers(fleet) < 0.25


def test_a_worker_that_sleeps_between_its_claims_is_no_sign_of_a_slow_log():
    fleet = idle_fleet(30, ["q0"])
    for _ in range(5):
        fleet.command(type="claim", queue="q0", worker_id="foreign", reply_to="foreign", lease_seconds=30)
        fleet.run(0.2)
    assert delay_beside_dead_workers(fleet) < 0.25


@pytest.mark.parametrize("queues", [1, 8])
def test_long_jobs_are_spread_over_the_workers(queues):
    """They may compute, and then one process with ten slots is no match for four."""
    fleet = idle_fleet(4, named(queues))
    for _ in range(8):
        fleet.enqueue("q0", 30)
        fleet.run(0.5)
    assert Counter(fleet.ran_on.values()) == dict.fromkeys(fleet.workers, 2)


@pytest.mark.parametrize("queues", [1, 8])
@pytest.mark.parametrize("is_delayed", [False, True])
def test_jobs_that_are_due_together_are_spread_over_the_workers(queues, is_delayed):
    fleet = idle_fleet(8, named(queues))
    for _ in range(8):
        fleet.enqueue("q0", 30, **{"due_time": "1970-01-01T00:00:06Z"} if is_delayed else {})
    fleet.run(2)
    assert Counter(fleet.ran_on.values()) == dict.fromkeys(fleet.workers, 1)


@pytest.mark.parametrize(("queues", "seconds"), [(100, 0), (600, 0), (300, 2)])
def test_a_job_in_each_of_many_queues_costs_each_worker_a_few_commands(queues, seconds):
    fleet = idle_fleet(4, named(queues))
    jobs = [fleet.enqueue(queue, seconds) for queue in named(queues)]
    while len(fleet.started) < len(jobs):
        fleet.run(1)
    assert len(fleet.claims_since(5)) < 4 * 4 * len(jobs)


@pytest.mark.parametrize("wait_seconds", [0, 15])
def test_strict_order_holds_with_one_slot_from_the_start(wait_seconds):
    fleet = Fleet()
    jobs = [fleet.enqueue(queue, 0.1) for queue in reversed(named(4)) for _ in range(2)]
    fleet.add_worker((), queues=tuple(named(4)), concurrency=1, wait_seconds=wait_seconds)
    fleet.run(0.5)
    jobs.append(urgent := fleet.enqueue("q0"))
    fleet.run(2)
    order = [job[:2] for job in fleet.started]
    assert order == ["q0", "q0", "q1", "q1", "q2", "q0", "q2", "q3", "q3"]
    assert fleet.delay(urgent) < 0.1


def test_limits_and_pauses_cause_no_claims_until_they_allow_a_job():
    fleet = idle_fleet(5, named(2))
    fleet.command(type="pause_queue", queue="q0", duration_seconds=4)
    fleet.command(type="set_concurrency_limit", queue="q1", limit=1)
    paused, _, limited = fleet.enqueue("q0"), fleet.enqueue("q1", 4), fleet.enqueue("q1")
    fleet.run(5)
    assert 4 < fleet.delay(paused) < 4.03
    assert 4 < fleet.delay(limited) < 4.03
    assert len(fleet.claims_since(5)) < 12


@pytest.mark.parametrize("rate", [0.3, 20])
@pytest.mark.parametrize("old", [1, 20])
@pytest.mark.parametrize("trip", [0.008, 0.1])
def test_a_released_job_goes_to_a_worker_with_other_handlers(old, rate, trip):
    fleet = idle_fleet(old, ["q"], trip)
    new = fleet.add_worker(["q"], job_types=("job", "new"))
    fleet.run(3)
    job = fleet.enqueue("q", job_type="new")
    trickle(fleet, ["q"], max(1, round(5 * rate)), rate=rate)
    assert fleet.ran_on[job] == new.name
    assert len(fleet.released) <= 1 + (rate * trip > 1), "a second one only beside a backlog"


@pytest.mark.parametrize(("lateness", "releases"), [(0.3, 2), (0.5, 4)])
def test_a_released_job_reaches_a_worker_that_is_slower_than_the_others(lateness, releases):
    fleet = idle_fleet(4, named(2))
    new = fleet.add_worker(named(2), job_types=("job", "new"))
    new.lateness = lateness
    fleet.run(5)
    job = fleet.enqueue("q0", job_type="new")
    fleet.run(30)
    assert fleet.ran_on.get(job) == new.name
    assert len(fleet.released) <= releases


def test_a_job_that_is_released_again_and_again_delays_others_by_less_than_a_second():
    fleet = idle_fleet(4, named(2), wait_seconds=0, announces=False)
    fleet.enqueue("q0", job_type="new")
    while len(fleet.released) < 17:
        fleet.run(0.01)
    silent = {"worker_id": "silent", "reply_to": "silent", "lease_seconds": 30, "wait_seconds": 15}
    fleet.command(type="claim", queue="q0", watch=True, **silent)
    fleet.run(1.05)  # the job is due again, and the silent worker has its head start
    job = fleet.enqueue("q0")
    fleet.run(5)
    assert 0.5 < fleet.delay(job) < 1


def test_a_released_job_goes_back_to_its_worker_if_there_is_no_other():
    fleet = idle_fleet(2, ["q"])
    fleet.workers["w1"].is_alive = False
    job = fleet.enqueue("q", job_type="new")
    fleet.run(3.5)
    assert fleet.released == [job] * 4


def test_a_released_job_delays_the_next_one_only_briefly_beside_dead_watches():
    fleet = idle_fleet(41, ["q"])
    for worker in list(fleet.workers.values())[1:]:
        worker.is_alive = False
    fleet.enqueue("q", job_type="new")
    fleet.run(1.02)
    job = fleet.enqueue("q")
    fleet.run(1)
    assert fleet.delay(job) < 0.35


def test_a_stopping_worker_ends_its_long_polls_without_getting_a_job():
    fleet = idle_fleet(2, named(3))
    jobs = [fleet.enqueue(queue) for queue in named(3)]
    fleet.run(0.1)
    stopping = fleet.workers[fleet.ran_on[jobs[0]]]
    fleet.stop(stopping)
    fleet.run(fleet.trip)
    jobs = [fleet.enqueue(queue) for queue in named(3)]
    fleet.run(0.1)
    assert stopping.driver.is_done()
    assert stopping.name not in {fleet.ran_on[job] for job in jobs}
    assert fleet.released == []


def test_a_busy_worker_still_shows_that_it_serves_each_queue():
    fleet = idle_fleet(1, named(3), concurrency=1)
    fleet.enqueue("q0", 100)
    fleet.enqueue("q1")
    fleet.run(61)
    assert Counter(claim.queue for claim in fleet.claims_since(6)) == dict.fromkeys(named(3), 4)


def test_until_empty_polls_only_when_the_work_is_done():
    fleet = Fleet()
    worker = fleet.add_worker(named(30), until_empty=True)
    parent = fleet.enqueue("q29", 10)
    child = fleet.enqueue("q7", parents=[parent])
    fleet.run(9)
    assert len(fleet.claims_since(3)) == 0
    assert not worker.driver.is_draining
    fleet.run(2)
    assert child in fleet.started
    assert worker.driver.is_done()


def test_until_empty_polls_only_the_queue_whose_job_is_held_back():
    fleet = Fleet()
    fleet.command(type="set_rate_limit", queue="q0", limit=1, window_seconds=10)
    jobs, worker = [fleet.enqueue("q0") for _ in range(2)], fleet.add_worker(named(30), until_empty=True)
    fleet.run(9)
    assert {claim.queue for claim in fleet.claims_since(2)} == {"q0"}
    fleet.run(3)
    assert list(fleet.started) == jobs
    assert worker.driver.is_done()
