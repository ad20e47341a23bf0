"""The driver's claims: each free slot is claimed once."""

import itertools
import logging
from collections import Counter, deque
from collections.abc import Iterator
from random import Random

import pytest
from tests.roles.worker.simulation import Simulation, granting, id_of

from tidelog.roles.worker.dispatch import Strict, Weighted
from tidelog.roles.worker.driver_port import SendFailed, Unconfirmed
from tidelog_events.commands import Claim, Report
from tidelog_events.instants import SECOND
from tidelog_events.replies import Grant


def slots(sim: Simulation) -> list[tuple[str, int, float]]:
    """Queue, number of jobs and seconds to wait of each claim that was sent."""
    return [(claim.queue, claim.max_jobs, claim.wait_seconds / SECOND) for claim in sim.claims]


def watched(sim: Simulation) -> list[tuple[str, float]]:
    """Queue and seconds to wait of each watch that was sent."""
    return [(watch.queue, watch.wait_seconds / SECOND) for watch in sim.watches]


def test_a_queue_is_long_polled_for_all_slots_until_it_has_been_quiet_for_two_seconds() -> None:
    sim = Simulation()
    first = sim.claim()
    assert slots(sim) == [("q", 4, 2.0)]
    sim.advance(2)
    assert not sim.sent
    sim.grant(first)
    assert (slots(sim), watched(sim)) == ([], [("q", 15.0)])
    sim.announce()
    assert slots(sim) == [("q", 1, 0.0)]
    sim.run("a")
    assert (slots(sim), watched(sim)) == ([("q", 3, 2.0)], [])
    assert slots(Simulation(lease_seconds=4.0)) == [("q", 4, 1.0)], (
        "waiting takes a quarter of a lease at most"
    )


def test_without_wait_seconds_a_worker_only_watches() -> None:
    sim = Simulation(wait_seconds=0)
    assert (slots(sim), watched(sim)) == ([], [("q", 15.0)])
    sim.offer(sim.job("a"))
    assert (slots(sim), watched(sim)) == ([], [("q", 15.0)])


@pytest.mark.parametrize(("loss", "seconds"), [(None, 45), (Unconfirmed, 2), (SendFailed, 0.5)])
def test_a_watch_that_may_be_lost_is_repeated(loss, seconds) -> None:
    sim = Simulation(wait_seconds=0)
    if loss is not None:
        sim.step(loss((id_of(sim.watches[0]),)))
    sim.advance(seconds - 0.1)
    assert not sim.sent
    sim.advance(0.11)
    assert watched(sim) == [("q", 15.0)]


def test_a_rejected_watch_is_logged_and_repeated_after_a_delay(caplog) -> None:
    sim = Simulation(wait_seconds=0)
    sim.reject(sim.watches[0])
    assert not sim.sent
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    sim.advance(1)
    assert (slots(sim), watched(sim)) == ([], [("q", 15.0)])


def test_slots_are_claimed_together_with_the_reports_that_freed_them() -> None:
    sim = Simulation(concurrency=3)
    a, b = sim.job("a"), sim.job("b")
    sim.grant(sim.claim(), a, b)
    assert slots(sim) == [("q", 1, 2.0)]
    sim.grant(sim.claim(), sim.job("c"), more_due=True)
    assert not sim.claims
    sim.end(a)
    assert [outgoing.command.TYPE for outgoing in sim.sent] == ["report", "claim"]
    assert slots(sim) == [("q", 1, 0.0)], "more jobs are due"
    sim.end(b)
    assert slots(sim) == [("q", 1, 0.0)], "a queue with a backlog may have several claims"


def test_a_grant_in_several_replies_reserves_its_slots_until_the_last() -> None:
    sim = Simulation(concurrency=3)
    claim, job = sim.claim(), sim.job("a")
    sim.grant(claim, job, more=True)
    assert sim.started == [job]
    assert not sim.claims
    sim.grant(claim, job, sim.job("b"))
    assert [job.job_id for job in sim.started] == ["q/b"], "the repeated job is not started twice"
    assert slots(sim) == [("q", 1, 2.0)]


def test_a_takeover_repeats_the_claims_that_waited_at_the_old_engine() -> None:
    sim = Simulation(Strict(["q", "r"]))
    sim.take_over("q")
    assert (slots(sim), watched(sim)) == ([], [("q", 15.0)]), "the claim in the other partition still waits"
    sim.take_over("q")
    assert watched(sim) == [("q", 15.0)]
    sim.offer(sim.job("a"), more_due=True)
    assert slots(sim) == [("q", 2, 0.0)]
    sim.take_over("q")
    sim.advance(1.9)
    assert not sim.claims, "the new engine replies to a claim that does not wait"
    sim.advance(0.1)
    assert slots(sim) == [("q", 2, 0.0)], "unless a crash of the log has lost it"


@pytest.mark.parametrize("wait_seconds", [0, 1])
def test_a_claim_that_the_log_has_not_confirmed_is_repeated_2_s_after_its_wait(wait_seconds) -> None:
    sim = Simulation(wait_seconds=wait_seconds)
    if not wait_seconds:
        sim.announce()
    sim.step(Unconfirmed((id_of(sim.claim()),)))
    sim.advance(wait_seconds + 1.9)
    assert not sim.sent
    sim.advance(0.1)
    assert (slots(sim), watched(sim)) == (([], [("q", 15.0)]) if wait_seconds else ([("q", 1, 0)], []))


def test_with_a_high_concurrency_a_backlog_is_claimed_and_reported_in_two_halves() -> None:
    sim = Simulation(concurrency=300)
    jobs = [sim.job(str(number)) for number in range(300)]
    sim.grant(sim.claim(), *jobs, more_due=True)
    sim.end(*jobs)
    reported = sim.reported
    assert (len(reported), slots(sim)) == (150, [("q", 150, 0.0)])
    sim.step()
    assert (len(sim.reported), slots(sim)) == (150, [("q", 150, 0.0)])
    assert {*reported, *sim.reported} == {(job.job_id, "Success") for job in jobs}
    sim.step()
    assert not sim.sent


def test_a_claim_without_a_reply_is_repeated_30_s_after_its_wait() -> None:
    sim = Simulation(concurrency=1)
    lost = sim.claim()
    sim.advance(31.9)
    assert not sim.sent
    sim.advance(0.1)
    sim.offer(sim.job("a"))
    sim.grant(lost, sim.job("b"))  # after all
    assert not sim.started
    assert sim.reported == [("q/b", "Returned")]


def test_a_claim_that_was_given_up_is_remembered_between_the_parts_of_its_reply() -> None:
    sim = Simulation(concurrency=2, lease_seconds=600)
    late = sim.claim()
    sim.advance(35)
    sim.grant(late, sim.job("a"), more=True)
    sim.advance(60)
    sim.grant(late, sim.job("b"))
    assert [job.job_id for job in sim.started] == ["q/b"]


@pytest.mark.parametrize("is_in_doubt", [False, True])
def test_a_grant_renews_the_wait_of_later_claims_unless_they_are_in_doubt(is_in_doubt) -> None:
    sim = Simulation(concurrency=3, lease_seconds=600)
    jobs, claims = [sim.job(key) for key in "abc"], []
    sim.grant(sim.claim(), *jobs, more_due=True)
    for job in jobs:
        sim.end(job)
        claims.append(sim.claim())
        sim.advance(1)
    sim.advance(20)
    if is_in_doubt:
        sim.step(Unconfirmed((id_of(claims[2]),)))
    sim.grant(claims[1], sim.job("d"), more_due=True)
    sim.advance(29.9)
    assert len(sim.claims) == 1 + is_in_doubt, "the first claim was not behind the grant"


def test_after_an_outage_has_delayed_a_large_grant_a_lost_claim_is_repeated_at_the_takeover() -> None:
    sim = Simulation(concurrency=1, wait_seconds=0, lease_seconds=600)
    sim.announce()
    delayed = sim.claim()
    sim.advance(35)
    sim.grant(delayed, sim.job("a", payload=b"1" * 200_000), more_due=True)
    sim.end(*sim.started)
    assert not sim.claims, "a lost claim has the slot"
    sim.take_over()
    sim.advance(2)
    assert sim.claims


@pytest.mark.parametrize("seconds", [6, 9, 14, 20])
def test_claims_do_not_pile_up_before_an_engine_that_is_slow_with_large_jobs(seconds, monkeypatch) -> None:
    """Reports and heartbeats would wait behind them until the leases have expired."""
    sim, payload, numbers = Simulation(concurrency=200), b"1" * 50_000, itertools.count()
    line, take = deque((sim.now, each.command) for each in sim.sent), sim.driver.take_commands

    def send():
        sent = take()
        line.extend((sim.now, each.command) for each in sent)
        return sent

    monkeypatch.setattr(sim.driver, "take_commands", send)
    while sim.now < 1_400:
        sent_at, command = line.popleft()
        assert sim.now - sent_at < 60
        if isinstance(command, Report):
            sim.confirm(command)
        elif isinstance(command, Claim):
            sim.advance(seconds * command.max_jobs / 100)
            jobs = [sim.job(str(next(numbers)), payload=payload) for _ in range(command.max_jobs)]
            sim.grant(command, *jobs, more_due=True)
            sim.end(*sim.started)
            sim.advance(0)


@pytest.mark.parametrize("problem", ["not sent", "invalid"])
def test_a_failed_claim_is_repeated_after_half_a_second(problem: str) -> None:
    sim = Simulation()
    if problem == "invalid":
        sim.reject(sim.claim())
    else:
        sim.step(SendFailed((id_of(sim.claim()),)))
    sim.advance(0.4)
    assert not sim.sent
    sim.advance(0.1 if problem == "not sent" else 0.6)
    assert [claim.queue for claim in sim.commands(Claim)] == ["q"]


def test_each_idle_queue_reserves_one_slot_and_a_busy_one_gets_the_others() -> None:
    sim = Simulation(Strict(["a", "b"]), concurrency=10)
    assert slots(sim) == [("a", 1, 2.0), ("b", 1, 2.0)]
    sim.grant(sim.claim("b"), sim.job("1", "b"), more_due=True)
    assert slots(sim) == [("b", 8, 0.0)]


def test_a_backlog_gets_the_slots_that_idle_queues_reserve() -> None:
    sim = Simulation(Strict(["a", "b", "c"]), concurrency=3)
    a, b, c = sim.claims
    sim.grant(b, sim.job("1", "b"), more_due=True)
    assert (slots(sim), watched(sim)) == ([], [("a", 15.0)]), "the watch replaces the long poll"
    sim.grant(a)
    assert slots(sim) == [("b", 1, 0.0)]
    sim.grant(sim.claim("b"), sim.job("2", "b"), more_due=True)
    assert watched(sim) == [("c", 15.0)]
    sim.grant(c)
    assert slots(sim) == [("b", 1, 0.0)]


def test_strict_order_gives_a_free_slot_to_the_first_queue_with_a_backlog() -> None:
    sim = Simulation(Strict(["a", "b"]))
    a, b, job = sim.claim("a"), sim.claim("b"), sim.job("1", "b")
    sim.grant(b, job, more_due=True)
    sim.grant(a, sim.job("1", "a"), more_due=True)
    sim.end(job)
    assert slots(sim) == [("a", 1, 0.0)]


def drain(sim: Simulation, due: dict[str, int], *, run=0.0, trip=0.005) -> Iterator[Counter[str]]:
    """Grant claims from the `due` jobs of each queue, and end the jobs. Yields the grants of each round."""
    claims, watches = sim.claims, sim.last_watches
    for turn in itertools.count():
        sim.now += trip
        replies = [granting(watches.pop(queue), more_due=True) for queue in list(watches) if due[queue]]
        jobs = []
        for claim in claims:
            count = min(claim.max_jobs, due[claim.queue])
            due[claim.queue] -= count
            new = [sim.job(f"{turn}-{len(jobs) + number}", claim.queue) for number in range(count)]
            replies.append(granting(claim, *new, more_due=due[claim.queue] > 0))
            jobs += new
        sim.step(*replies)
        claims = sim.claims
        sim.now += run
        sim.end(*jobs)
        claims += sim.claims
        for report in sim.reports:
            sim.confirm(report)
            claims += sim.claims
        yield Counter(job.queue for job in jobs)


@pytest.mark.parametrize(
    "weights", [{"a": 2, "b": 1}, {"a": 6, "b": 3, "c": 1}, dict.fromkeys("abcdefgh", 1)]
)
def test_queues_with_a_backlog_rotate_by_whole_claims_in_proportion(weights: dict[str, int]) -> None:
    sim = Simulation(Weighted(weights), concurrency=10)
    rounds = itertools.islice(drain(sim, dict.fromkeys(weights, 10_000), run=0.1), 1, 100)
    jobs = Counter()
    for number, granted in enumerate(rounds, 1):
        assert len(granted) <= 2, "the first polls split the slots once"
        jobs.update(granted)
        for queue, weight in weights.items():
            assert abs(jobs[queue] - 10 * number * weight / sum(weights.values())) <= 10


@pytest.mark.parametrize(("weight", "longest_slice"), [(1, 11), (1_000, 1)])
def test_with_short_jobs_a_time_slice_has_several_claims_unless_the_queue_is_light(
    weight, longest_slice
) -> None:
    sim = Simulation(Weighted({"a": weight, "b": 1}), concurrency=10)
    rounds = itertools.islice(drain(sim, {"a": 10_000, "b": 10_000}, trip=0.0099), 1, 600)
    slices = [(queue, len(list(same))) for queue, same in itertools.groupby(map("".join, rounds))]
    assert max(length for queue, length in slices if queue == "b") == longest_slice
    assert min(length for queue, length in slices[:-1] if queue == "a") >= 11


def test_the_first_job_of_an_idle_queue_does_not_wait_for_the_turns_of_the_others() -> None:
    due = {**dict.fromkeys("abcdefg", 10_000), "idle": 0}
    sim = Simulation(Weighted(dict.fromkeys(due, 1)), concurrency=10)
    rounds = drain(sim, due, run=1.0)
    assert next(rounds) == Counter("abcdefg")
    due["idle"] = 1
    assert next(rounds)["idle"] + next(rounds)["idle"] == 1, "it is announced, and then claimed"
    assert all(sum(next(rounds).values()) >= 9 for _ in range(20)), "it reserves no more than a slot"
    due["idle"] = 1
    assert next(rounds)["idle"] + next(rounds)["idle"] == 1


@pytest.mark.parametrize(
    ("concurrency", "run", "trip", "due", "is_advised"),
    [
        (10, 0.005, 0.095, 10_000, True),
        (10, 0.105, 0.095, 10_000, False),
        (100, 0.005, 0.095, 100_000, False),
        (10, 0.005, 0.095, 400, False),
        (10, 0.3, 5.0, 10_000, False),
    ],
    ids=["short handlers", "longer handlers", "many slots", "a short burst", "outages"],
)
def test_a_worker_whose_slots_mostly_wait_says_so_once(
    concurrency, run, trip, due, is_advised, caplog
) -> None:
    caplog.set_level(logging.INFO)
    list(itertools.islice(drain(Simulation(concurrency=concurrency), {"q": due}, run=run, trip=trip), 130))
    advice = [message for message in caplog.messages if "--concurrency above" in message]
    assert len(advice) == is_advised
    assert all("95 % of the time. A --concurrency above 10 would" in message for message in advice)


def test_with_one_slot_the_more_urgent_queue_is_asked_first() -> None:
    sim = Simulation(Strict(["a", "b"]), concurrency=1)
    assert (slots(sim), watched(sim)) == ([("a", 1, 0.0)], [("b", 15.0)])
    sim.grant(sim.claim("a"))
    assert (slots(sim), watched(sim)) == ([], [("a", 15.0)])
    sim.offer(job := sim.job("1", "b"), more_due=True)
    sim.announce("a")
    sim.end(job)
    assert slots(sim) == [("a", 1, 0.0)]
    sim.grant(sim.claim("a"))
    assert slots(sim) == [("b", 1, 0.0)]


def test_no_more_jobs_are_claimed_than_can_run() -> None:
    random = Random(7)  # noqa: S311
    sim = Simulation(Weighted({"a": 3, "b": 2, "c": 1}), concurrency=7)
    claims: list[Claim] = sim.commands(Claim)
    running: list[Grant] = []

    def send() -> None:
        """A new claim replaces the one that waits. The engine replies to that."""
        for claim in sim.commands(Claim):
            replaced = [old for old in claims if old.queue == claim.queue and old.wait_seconds]
            claims.append(claim)
            for old in replaced:
                claims.remove(old)
                sim.grant(old)
                send()

    granted = 0
    for turn in range(300):
        if claims:
            claim = claims.pop(random.randrange(len(claims)))
            count = 0 if claim.watch else random.randint(0, claim.max_jobs)
            jobs = [sim.job(f"{turn}-{number}", claim.queue) for number in range(count)]
            sim.grant(claim, *jobs, more_due=claim.watch or (bool(jobs) and random.random() < 0.3))
            assert sim.started == jobs
            running += jobs
            granted += count
            send()
        if running and turn % 2:
            sim.end(running.pop(0))
            reports = sim.reports
            send()
            sim.confirm(reports[0])
            send()
        assert len(running) + sum(claim.max_jobs for claim in claims if not claim.watch) <= 7
        sim.advance(0.11)
        send()
    assert granted > 50
