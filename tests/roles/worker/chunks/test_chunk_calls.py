"""With `calls`, chunks stay full and spare the service, despite limits, outages and bad items."""

import asyncio
import math
import random
import threading
from dataclasses import dataclass, field
from functools import partial

import pytest
from tests.roles.worker.chunks.test_chunks import add, call_twice, ends

from tidelog import App, GiveUp, JobContext, NewJob, Retry, Snooze, TryAgain
from tidelog.testing import Harness, WorkerSettings

pause_queue = partial(Snooze, pause_queue=True)


@dataclass
class Service:
    """Takes `rate` calls a second outside of its `outage`, and fails a call that has a `bad` item."""

    rate: float = math.inf
    outage: tuple[float, float] = (0, 0)
    bad: tuple[int, ...] = ()
    seconds: float = 0.1
    refusal: object = ConnectionError
    calls: list = field(default_factory=list)
    served: list = field(default_factory=list)
    accepted: list = field(default_factory=list)
    at_once: int = 0
    most_at_once: int = 0

    async def ask(self, numbers: list[int]) -> list[int]:
        self.calls.append((now := asyncio.get_running_loop().time(), numbers))
        is_down = self.outage[0] <= now < self.outage[1]
        if not (refuses := is_down or sum(now - each < 1 for each in self.accepted) >= self.rate):
            self.accepted.append(now)
        self.at_once += 1
        self.most_at_once = max(self.most_at_once, self.at_once)
        await asyncio.sleep(self.seconds)
        self.at_once -= 1
        if refuses:
            raise self.refusal()
        if set(numbers) & set(self.bad):
            raise ValueError("a bad item")
        self.served.append(numbers)
        return numbers


def serving(handler, app=None, *, size=8, calls=1, slots=None, patience=60, **options):
    app = app or App(redact=None)  # thousands of failures have no secrets
    work = app.chunk("work", size=size, calls=calls, **{"wait": 0.1, **options})(handler)
    settings = WorkerSettings(concurrency=slots or size * (1 + (calls or 1)))
    return Harness(app, worker=settings, patience=patience), work


@dataclass
class Quota(Service):
    """Takes `rate` calls in each `window`, and tells a refused caller when to come back."""

    window: float = 60
    refusal: object = pause_queue
    closed: list = field(default_factory=list)

    async def ask(self, numbers: list[int]) -> list[int]:
        now = asyncio.get_running_loop().time()
        if len(recent := [each for each in self.accepted if now - each < self.window]) < self.rate:
            return await super().ask(numbers)
        self.calls.append((now, numbers))
        self.closed.append((now, end := recent[0] + self.window + 0.01))
        raise self.refusal(delay=end - now)

    def early_calls(self):
        return [at for at, _ in self.calls if any(start < at < end - 0.001 for start, end in self.closed)]


def failures(h, ids):
    return [sum(event.TYPE == "retry_scheduled" for event in h.history(each)) for each in ids]


async def cost(service, jobs, **options):
    """Run a burst of jobs. Returns the most failed attempts of a healthy job, and the seconds for all."""
    h, work = serving(service.ask, **options)
    async with h:
        ids = await h.enqueue_many([NewJob(work.job(n), key=f"{n:03}") for n in range(jobs)])
        await h.run_until_idle()
        healthy = [each for n, each in enumerate(ids) if n not in service.bad]
        assert len(h.jobs(state="DeadLettered")) == len(service.bad)
        assert [h.job(each).state for each in healthy] == ["Succeeded"] * len(healthy)
        return max(failures(h, healthy)), max(seconds_of(h.job(each)) for each in healthy)


async def run(service, delays, **options):
    """Run a job for each delay, and check that exactly the bad ones are dead-lettered. Returns the others."""
    h, work = serving(service.ask, **options)
    async with h:
        ids = [await h.enqueue(work.job(n), key=f"{n:03}", delay=delay) for n, delay in enumerate(delays)]
        await h.run_until_idle()
        expected = [("DeadLettered", None) if n in service.bad else ("Succeeded", n) for n in range(len(ids))]
        assert [(state, output) for state, _, output in ends(h)] == expected
        return h.jobs(state="Succeeded")


def seconds_of(job):
    return (job.terminal_at - job.enqueued_at) / 1e6


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("limit", [{"seconds": 0.5}, {"rate": 2}])
@pytest.mark.parametrize(("calls", "slots"), [(1, 16), (1, 32), (2, 48)])
async def test_a_burst_after_random_arrivals_has_full_chunks(seed, limit, calls, slots):
    rng, service = random.Random(seed), Service(**limit)  # noqa: S311
    await run(
        service, [rng.uniform(0, 10) for _ in range(60)] + [10] * 300, size=16, calls=calls, slots=slots
    )
    sizes = [len(numbers) for _, numbers in service.calls if max(numbers) >= 60]
    assert sum(sizes) / len(sizes) >= 0.9 * 16


@pytest.mark.parametrize("seed", range(3))
async def test_chunks_stay_full_while_other_workers_use_up_most_of_the_quota(seed):
    rng, service = random.Random(seed), Service()  # noqa: S311

    async def ask(numbers: list[int]) -> list[int]:
        if rng.random() < 0.6:
            raise ConnectionError
        return await Service.ask(service, numbers)

    service.ask = ask
    await run(service, [rng.uniform(0, 40) for _ in range(40)] + [60] * 640, size=16)
    sizes = [len(numbers) for numbers in service.served if max(numbers) >= 40]
    assert sum(sizes) / len(sizes) >= 0.9 * 16


async def test_a_bad_item_is_found_quickly_again_once_the_service_has_stopped_refusing():
    await run(service := Service(outage=(0, 1), bad=(30,)), [0] * 32)
    assert sum(len(numbers) == 8 and 30 in numbers for _, numbers in service.calls) == 2


async def test_an_outage_ends_the_search_for_bad_items():
    await run(service := Service(outage=(5, 60), bad=(3, 30)), [0] * 32, size=32, retry=Retry(9, delays=[60]))
    assert sum(5 <= at < 60 for at, _ in service.calls) <= 5


@pytest.mark.parametrize("seed", range(24))
async def test_generated_limits_outages_and_bad_items_take_bounded_calls_and_time(seed):
    rng = random.Random(seed)  # noqa: S311
    size, calls, start, down = (
        rng.choice([4, 16, 32]),
        rng.randint(1, 2),
        rng.randint(0, 6),
        rng.choice([0, 5, 40]),
    )
    delays = [rng.uniform(0, 5) for _ in range(10)] + [5] * 4 * size
    bad = tuple(rng.sample(range(len(delays)), rng.randint(0, 3)))
    service = Service(rng.choice([2, 5, math.inf]), (start, start + down), bad)
    healthy = await run(service, delays, size=size, calls=calls, timeout=1)
    assert service.most_at_once <= calls
    assert max(len(numbers) for _, numbers in service.calls) <= size
    assert sum(map(len, service.served)) == len(healthy)
    in_outage = sum(start <= at < start + down for at, _ in service.calls)
    assert in_outage <= calls * (2.5 * down + 2)
    # Each of at most 14 chunks may be refused once. A search takes up to five calls for each halving, and an
    # outage may begin one for each turn.
    most_calls = 2 * 14 + (len(bad) + calls * bool(down)) * 5 * size.bit_length()
    assert sum(not set(numbers) <= set(bad) for _, numbers in service.calls) - in_outage <= most_calls
    assert max(map(seconds_of, healthy)) <= 6 + 2 * down + most_calls / 2


@pytest.mark.parametrize("seed", range(30))
async def test_generated_quotas_and_bad_items_cost_a_healthy_job_at_most_one_attempt(seed):
    rng = random.Random(seed)  # noqa: S311
    size, calls = rng.choice([4, 16, 50]), rng.randint(1, 2)
    jobs = rng.randint(2 * size + 10, 3 * size + 10)
    bad = tuple(rng.sample(range(jobs), rng.choice([1, jobs // 10, jobs // 10])))
    service = [
        Service(bad=bad),
        Service(rng.choice([1, 2, 5]), bad=bad),
        Quota(rng.choice([1, 3, 20]), bad=bad),
        Quota(rng.choice([1, 3, 20]), bad=bad, refusal=Snooze),
        Quota(rng.choice([1, 3]), bad=bad, window=rng.choice([1, 600])),
    ][seed % 5]
    most_failures, _ = await cost(service, jobs, size=size, calls=calls, timeout=5)
    assert most_failures <= 1
    assert service.most_at_once <= calls
    if seed % 5 == 2:
        assert service.early_calls() == []


@pytest.mark.parametrize(("kind", "jobs"), [(Service, 300), (partial(Quota, 3), 100)])
async def test_a_tenth_of_bad_items_is_not_slower_than_without_calls(kind, jobs):
    bad = tuple(random.Random(0).sample(range(jobs), jobs // 10))  # noqa: S311
    limited, free = [await cost(kind(bad=bad), jobs, size=100, calls=each, slots=200) for each in (1, None)]
    assert limited[0] == 0
    assert limited[1] <= free[1]


@pytest.mark.parametrize("back", [2.5, 3.5, 4.5])
async def test_a_service_that_comes_back_during_the_probes_gets_the_rest_in_one_call(back):
    most_failures, _ = await cost(service := Service(outage=(0, back)), 20, size=20)
    assert (most_failures, list(map(len, service.served))) == (0, [1, 19])


@pytest.mark.parametrize("first", [0, 1, 15, 33, 34])
async def test_bad_items_in_a_row_are_not_taken_for_an_outage(first):
    most_failures, _ = await cost(Service(bad=tuple(range(first, first + 6))), 40, size=40)
    assert most_failures == 0


@pytest.mark.parametrize("start", [0, 2, 3, 5, 8])
@pytest.mark.parametrize("error", [ConnectionError, GiveUp])
async def test_an_outage_that_begins_during_a_search_takes_few_calls(start, error):
    service = Service(outage=(start, math.inf), bad=tuple(range(5, 64, 10)), refusal=error)
    h, work = serving(service.ask, size=64, retry=Retry(9, delays=[600]))
    async with h:
        await add(h, work, range(64))
        await h.advance(300)
        assert h.jobs(state="Leased") == []
    assert sum(at >= start for at, _ in service.calls) <= (12 if start else 6)


@pytest.mark.parametrize("refusal", [Snooze, pause_queue, TryAgain])
@pytest.mark.parametrize(("size", "calls"), [(32, 1), (16, 2)])
async def test_searches_wait_for_the_delay_of_a_refusal(refusal, size, calls):
    service = Quota(3, bad=(9, 20), refusal=refusal)
    most_failures, seconds = await cost(service, 32, size=size, calls=calls, timeout=5)
    assert most_failures == 0
    assert [at for at in service.early_calls() if at < seconds] == []


async def test_a_search_outlasts_a_quota_whose_delay_is_too_long_to_wait_for():
    most_failures, _ = await cost(Quota(1, bad=(5,), window=3_600), 8, retry=Retry(3))
    assert most_failures == 0


async def test_a_long_snooze_postpones_the_other_searches_too():
    service = Quota(5, bad=(1, 9), window=3_600, refusal=Snooze)
    h, work = serving(service.ask, calls=2)
    async with h:
        ids = await add(h, work, range(16))
        await h.advance(3_000)
        assert (h.jobs(state="Leased"), failures(h, ids), service.early_calls()) == ([], [0] * 16, [])


@pytest.mark.parametrize("delay", [30, 3_600])
async def test_an_outage_that_raises_once_and_then_snoozes_does_not_shrink_the_chunk(delay):
    service = Service(outage=(0, 600))
    service.refusal = lambda: Snooze(delay) if len(service.calls) > 1 else ConnectionError()
    most_failures, _ = await cost(service, 8)
    assert (most_failures, list(map(len, service.served))) == (0, [8])


async def test_a_service_that_refuses_large_calls_costs_no_attempt():
    async def ask(numbers: list[int]) -> list[int]:
        if len(numbers) > 5:
            raise ValueError("the request is too large")
        return await Quota.ask(service, numbers)

    (service := Quota(3)).ask = ask
    most_failures, _ = await cost(service, 64, size=32)
    assert most_failures == 0


async def test_an_item_that_hangs_beside_a_bad_item_and_a_quota_is_found():
    async def ask(numbers: list[int]) -> list[int]:
        await Quota.ask(service, [each for each in numbers if each != 2])
        await asyncio.sleep(60 * (2 in numbers))
        return numbers

    (service := Quota(3, bad=(2, 11))).ask = ask
    most_failures, _ = await cost(service, 16, size=16, timeout=5)
    assert most_failures <= 3  # the timeouts in chunks of 16, 8 and 4 jobs


def fails_and_then_snoozes(snooze, calls):
    async def handler(numbers: list[int]) -> None:
        calls.append(numbers)
        raise snooze() if len(calls) > 1 else ValueError("a bad item")

    return handler


@pytest.mark.parametrize(("delay", "held"), [(0, 302), (70, 282), (3_600, 2)])
async def test_an_endless_snooze_frees_the_slots_without_a_failure(delay, held):
    calls = []
    h, work = serving(fails_and_then_snoozes(lambda: Snooze(delay if len(calls) < 303 else 600), calls))
    async with h:
        ids = await add(h, work, range(8))
        await h.advance(held)
        assert (h.jobs(state="Leased"), failures(h, ids)) == ([], [0] * 8)


async def test_jobs_can_be_cancelled_while_their_search_snoozes():
    h, work = serving(fails_and_then_snoozes(partial(Snooze, 60), calls := []), size=3)
    async with h:
        ids = await add(h, work, range(3))
        for each in ids:
            await h.advance(40)
            await h.cancel(each)
            await h.run_due()
            assert h.job(each).state == "Cancelled"
        await h.run_until_idle()
    assert calls == [[0, 1, 2], [0, 1, 2], [1, 2]]


async def test_a_snooze_that_pauses_the_queue_postpones_the_chunks_that_wait():
    h, work = serving((service := Quota(1, window=3_600)).ask, size=4, slots=20)
    async with h:
        await add(h, work, range(14))
        await h.advance(10)
        assert (len(service.calls), h.jobs(state="Leased")) == (2, [])
        service.rate = math.inf
        await h.resume_queue("default")
        late = await h.enqueue(work.job(14))
        await h.advance(1)
        assert h.job(late).state == "Succeeded"


async def test_a_snooze_in_a_first_call_holds_up_no_other_chunk():
    async def poll(contexts: list[JobContext], numbers: list[int]) -> list[int]:
        if contexts[0].attempt == 1:
            raise Snooze(delay=60)
        return numbers

    h, work = serving(poll, size=2)
    async with h:
        await add(h, work, range(12))
        await h.advance(61)
        assert len(h.jobs(state="Succeeded")) == 12


@pytest.mark.parametrize(
    ("refusal", "each"),
    [(ConnectionError, 6), (lambda: Snooze(delay=30), 1), (lambda: TryAgain(delay=30), 1)],
)
async def test_an_outage_neither_multiplies_the_calls_nor_shrinks_the_chunks(refusal, each):
    service = Service(outage=(0, 100), refusal=refusal)
    jobs = await run(service, [0] * 96, size=32)
    assert list(map(len, service.served)) == [32] * 3
    assert len(service.calls) == 3 + each * sum(job.attempt - 1 for job in jobs) / 32


@pytest.mark.parametrize("bad", range(8))
async def test_a_bad_item_costs_its_neighbours_at_most_two_retry_delays(bad):
    healthy = await run(Service(bad=(bad,), seconds=0), [0] * 8)
    assert max(job.attempt for job in healthy) <= 2
    assert max(map(seconds_of, healthy)) <= 2 + 4


async def test_a_bad_item_is_found_although_the_handler_snoozes_at_a_tight_limit():
    await run(Service(rate=1, bad=(1,), refusal=lambda: Snooze(delay=1)), [0] * 8, retry=Retry(3, delays=[0]))


async def test_last_attempts_take_turns_and_survive_the_limit():
    await run(service := Service(rate=2, outage=(0, 7)), [0] * 8, retry=Retry(2))
    assert (service.served, service.most_at_once) == ([[n] for n in range(8)], 1)


async def test_waiting_does_not_count_towards_the_timeout():
    healthy = await run(Service(seconds=4, bad=(3,)), [0] * 23, slots=30, wait=4, timeout=5)
    assert {job.attempt for job in healthy} == {1}


async def test_middleware_may_call_the_handler_twice_at_once():
    await run(service := Service(), [0] * 3, app=App(middleware=[call_twice]), timeout=5)
    assert (sum(map(len, service.served)), service.most_at_once) == (6, 1)


@pytest.mark.parametrize(("before", "after"), [(60, 0), (0, 60)])
async def test_middleware_still_times_out(before, after, caplog):
    async def slow(_, call_next):
        await asyncio.sleep(before)
        await call_next()
        await asyncio.sleep(after)

    h, work = serving(Service().ask, App(middleware=[slow]), timeout=5)
    async with h:
        await add(h, work, [0])
        await h.advance(6)
    assert "Error: TimedOut" in caplog.text


@pytest.mark.parametrize(
    ("cancelled", "served"), [([2], [[0, 1], [3], [4]]), ([2, 3, 4], [[0, 1]]), ([0, 1], [[2, 3], [4]])]
)
async def test_jobs_that_are_cancelled_before_a_turn_or_in_a_pause_block_nothing(cancelled, served):
    h, work = serving((service := Service(outage=(0, 1))).ask, size=2, slots=10)
    async with h:
        ids = await add(h, work, range(5))
        await h.advance(0.5)
        for number in cancelled:
            await h.cancel(ids[number])
        await h.run_until_idle()
        assert (service.served, len(h.jobs(state="Cancelled"))) == (served, len(cancelled))


async def test_no_chunk_gets_a_turn_while_another_one_pauses():
    await run(service := Service(outage=(0, 0.05)), [0, 0, 0.5, 0.5], size=2, calls=2)
    # The first call fails after 0.1 s. The second chunk is full in the pause, and a turn is free.
    assert service.calls == [(0, [0, 1]), (pytest.approx(1.1), [0, 1]), (pytest.approx(1.1), [2, 3])]


async def test_a_further_call_sees_nothing_of_the_failed_one(caplog):
    sizes = []

    def handler(contexts: list[JobContext], rows: list[list[int]]) -> list[int]:
        sizes.append(len(rows))
        for ctx in contexts:
            ctx.follow_up("next", queue="later")
        if 1 in (numbers := [row.pop() for row in rows]):
            raise GiveUp("bad")
        return numbers

    h, work = serving(handler)
    async with h:
        await add(h, work, [[0], [1], [2]])
        await h.advance(3)
        assert ends(h)[:3] == [("Succeeded", 1, 0), ("DeadLettered", 1, None), ("Succeeded", 1, 2)]
        assert (len(h.jobs(queue="later")), sizes) == (2, [3, 3, 1, 2, 1, 1])
    assert caplog.text.count("has failed, and is repeated") == 1


async def test_an_item_that_times_out_gets_ever_fewer_neighbours():
    sizes = []

    async def handler(numbers: list[int]) -> None:
        if 0 in numbers:
            sizes.append(len(numbers))
            await asyncio.sleep(60)

    h, work = serving(handler, timeout=5)
    async with h:
        await add(h, work, range(8))
        await h.run_until_idle()
        assert (sizes[:4], len(h.jobs(state="Succeeded"))) == ([8, 4, 2, 1], 7)


async def test_a_thread_that_hangs_loses_its_turn_after_twice_the_timeout():
    may_end, has_turn = threading.Event(), threading.Event()

    def handler(numbers: list[int]) -> None:
        has_turn.set() if numbers[0] else may_end.wait(60)

    h, work = serving(handler, size=1, timeout=10, retry=Retry(2, delays=[100]), patience=0.05)
    async with h:
        await add(h, work, range(2))
        await h.advance(19)
        assert ends(h) == [("Scheduled", 1, None), ("Leased", 1, None)]
        await h.advance(1)
        assert await asyncio.to_thread(has_turn.wait, 30)
        may_end.set()


async def test_two_handlers_have_their_own_turns_and_keep_full_chunks():
    app, first, second = App(), Service(seconds=1), Service(seconds=1)
    other = app.chunk("other", size=8, wait=0.1, calls=1)(second.ask)
    h, work = serving(first.ask, app, slots=32)
    async with h:
        await h.enqueue_many(each.job(n) for n in range(80) for each in (work, other))
        await h.advance(10)
    assert list(map(len, first.served + second.served)) == [8] * 20


@pytest.mark.parametrize(
    ("calls", "gap", "warnings"), [(None, 0.2, 1), (None, 0, 0), (None, 1, 0), (1, 0.2, 0)]
)
async def test_a_worker_whose_slots_are_full_of_small_chunks_warns_once(calls, gap, warnings, caplog):
    await run(Service(seconds=10), [gap * n for n in range(40)], calls=calls)
    assert caplog.text.count("Set `calls`") == warnings


async def test_earlier_outages_do_not_multiply_the_calls_for_a_bad_item():
    service = Service(bad=(10,))

    async def ask(numbers: list[int]) -> list[int]:
        if numbers[0] < 3 and refusals[numbers[0]]:
            refusals[numbers[0]] -= 1
            raise ConnectionError
        return await Service.ask(service, numbers)

    refusals, service.ask = [1, 3, 9], ask
    await run(service, [0, 100, 200] + [3_600] * 8)
    assert len(service.calls) < 60
