"""A rate keeps its number in every window, and still serves a backlog (docs/how-to/queues.md#rates)."""

from bisect import bisect_left
from itertools import combinations
from random import Random

import pytest
from tests.core.rated_queue import RatedQueue
from tests.torture.rates import Windows

from tidelog.core.changelog import take_changes
from tidelog.core.state.keys import QueueKeys
from tidelog.core.state.starts import RecentStarts
from tidelog_events.fields import read_fields
from tidelog_events.instants import SECOND, Instant
from tidelog_events.limits import Limits, Rate, strictest
from tidelog_events.spellings import rate_fields, spell_rate
from tidelog_events.transitions import Leased

STRICT = ["1/s", "2/s", "3/2s", "0.5/s", "10/s", "10/min", "12/5s", "30/10s"]
WITH_BURST = ["5/s burst 5", "1/s burst 20", "20/5s burst 2"]
KEYS = [None, "a", "b"]


def read(text):
    return read_fields(Rate, rate_fields(text))


def change_something(queue, chance):
    text = chance.choice([*STRICT, *STRICT, *WITH_BURST, None, None, None])
    name = chance.choice(["rate", "key_rate"])
    match chance.choice(["override", "override", "own", "declare", "reset", "restart"]):
        case "override":
            queue.set_rate(text, name)
        case "own":
            queue.do(
                {"type": "set_key", "queue": "q", "concurrency_key": "a", "rate": text and rate_fields(text)}
            )
        case "declare":
            queue.do({"type": "declare_limits", "queues": {"q": {name: text and rate_fields(text)}}})
        case "reset":
            queue.do({"type": "reset_limits", "queue": "q"})
        case "restart":
            queue.commit()
            queue.restart()


@pytest.mark.parametrize("seed", range(20))
def test_no_window_holds_more_than_the_number_through_changes_and_takeovers(seed):
    chance, queue = Random(seed), RatedQueue()  # noqa: S311
    queue.set_rate(chance.choice(STRICT), chance.choice(["rate", "key_rate"]))
    started = 0
    for _ in range(150):
        queue.enqueue(chance.choice([1, 4]), chance.choice(KEYS))
        for _ in range(chance.choice([0, 0, 0, 1, 2])):
            change_something(queue, chance)
        started += len(queue.run(chance.choice([1, 5, 50])))
        queue.wait(chance.choice([0, 0.01, 0.1, 0.3, 1, chance.random()]))
    windows = Windows()
    for event in queue.events:
        windows.see_setting(event)
        if isinstance(event, Leased):
            assert list(windows.check(event, queue.keys[event.job_id])) == []
    assert started > 20


def most_in_a_window(times, window):
    return max(bisect_left(times, first + window) - index for index, first in enumerate(times))


def starts_of_a_backlog(text, name, claim_seconds, windows):
    """When jobs start if a worker claims again `claim_seconds` after a grant, and otherwise waits for one."""
    rate, queue, times = read(text), RatedQueue(), []
    queue.set_rate(text, name)
    queue.enqueue(rate.limit * windows + 1, "a")
    while queue.now < windows * rate.window_seconds:
        times += [queue.now] * len(queue.run())
        queue.wait(claim_seconds)
        queue.wait((queue.state.queue("q").next_grant(Instant(queue.now)) - queue.now) / SECOND)
    return times


@pytest.mark.parametrize("name", ["rate", "key_rate"])
@pytest.mark.parametrize(
    ("text", "windows"),
    [("1/s", 30), ("2/s", 30), ("10/min", 20), ("100/min", 5), ("100/s", 5), ("500/d", 2)],
)
def test_a_backlog_gets_its_rate_and_no_more(text, windows, name):
    rate, times = read(text), starts_of_a_backlog(text, name, 0.037, windows)
    assert most_in_a_window(times, rate.window_seconds) == rate.limit
    assert len(times) >= 0.95 * rate.limit * windows


@pytest.mark.parametrize(("text", "delay"), [("20/s", 0.02), ("10/min", 1), ("100/min", 1)])
def test_no_window_holds_more_if_some_handlers_begin_a_little_late(text, delay):
    rate = read(text)
    times = starts_of_a_backlog(text, "rate", 0, 3)
    begins = sorted(at + round(delay * SECOND) if at < rate.window_seconds else at for at in times)
    assert most_in_a_window(begins, rate.window_seconds) == rate.limit


def test_a_backlog_gets_2000_starts_a_second():
    times = starts_of_a_backlog("2000/s", "rate", 0.037, 3)
    assert most_in_a_window(times, SECOND) == 2_000
    assert len([at for at in times if at >= SECOND]) >= 0.95 * 4_000


@pytest.mark.parametrize(
    ("text", "at_once"),
    [("1/min", 1), ("2/s", 1), ("5/min", 4), ("10/min", 7), ("100/min", 7), ("500/d", 31), ("100/s", 31)],
)
def test_a_few_jobs_start_at_once_after_a_quiet_time(text, at_once):
    queue = RatedQueue()
    queue.set_rate(text)
    for _ in range(2):
        queue.enqueue(40)
        assert len(queue.run()) == at_once
        queue.wait(86_400)


@pytest.mark.parametrize("name", ["rate", "key_rate"])
@pytest.mark.parametrize("between", [None, "1/s", "1000/s burst 1000"])
def test_an_override_forgets_no_start_of_the_rate_that_follows_it(between, name):
    queue = RatedQueue()
    queue.set_rate("8/h", name)
    queue.enqueue(7, "a")
    assert len(queue.run()) == 7
    queue.set_rate(between, name)
    queue.wait(3_000)
    queue.commit()
    queue.restart()
    queue.set_rate("8/h", name)
    queue.enqueue(9, "a")
    queue.wait(599)
    assert len(queue.run()) == 1
    assert queue.state.queue("q").next_grant(Instant(queue.now)) == 3_601 * SECOND


@pytest.mark.parametrize("name", ["rate", "key_rate"])
def test_a_removed_rate_holds_no_job_back_and_leaves_nothing_behind(name):
    queue = RatedQueue()
    queue.do({"type": "set_key", "queue": "q", "concurrency_key": "b", "rate": rate_fields("1/s")})
    queue.set_rate("1/min", name)
    queue.enqueue(9, "a")
    assert len(queue.run()) == 1
    queue.set_rate(None, name)
    queue.wait(30)
    assert len(queue.run()) == 8
    queue.wait(30)
    assert not queue.state.key_buckets


def test_a_repeated_rate_for_each_key_writes_the_entry_of_no_key():
    queue = RatedQueue()
    queue.set_rate("10/min", "key_rate")
    queue.enqueue(1, "a")
    queue.run()
    queue.commit()
    queue.set_rate("10/min", "key_rate")
    assert [change.key for change in take_changes(queue.state)] == ["q"]


@pytest.mark.parametrize(
    "command", [{"type": "set_fairness", "fair": True}, {"type": "set_key_limit", "limit": 2}]
)
def test_a_repeated_setting_for_all_keys_visits_no_key(command, monkeypatch):
    queue, visited = RatedQueue(), []
    queue.set_rate("1/h", "key_rate")
    queue.do({**command, "queue": "q"})
    queue.enqueue(2, "a")
    queue.run()
    queue.run()
    monkeypatch.setattr(QueueKeys, "next_token", lambda _, key, now: visited.append(key) or now + 1)
    queue.do({**command, "queue": "q"})
    queue.run()
    assert visited == []


def test_the_starts_of_a_busy_rate_take_little_memory_even_under_a_shorter_window():
    starts = RecentStarts.first(Instant(0), 600 * SECOND)
    for now in range(0, 1_200 * SECOND, SECOND // 5):
        starts = starts.with_start(Instant(now), SECOND)
    assert len(starts.groups) < 1_000
    assert 3_000 <= starts.count(Instant(1_200 * SECOND), 600 * SECOND) <= 3_060


@pytest.mark.parametrize(
    ("declared", "in_effect"),
    [
        (["100/min", "50/min"], "50/min"),
        (["100/min", "100/min burst 100"], "100/min"),
        (["100/min", "10/s"], "100/min"),
        (["6000/min", "100/s"], "100/s"),
        (["100/min", "100/min burst 3"], "98/min burst 3"),
        (["3000/min", "100/s"], "2970/min burst 31"),
        (["10/s", "500/min"], "8/s burst 3"),
        (["500/d", "10/min"], "494/d burst 7"),
        (["100/min burst 20", "10/s burst 10"], "100/min burst 10"),
    ],
)
def test_the_rate_of_several_declarations(declared, in_effect):
    assert spell_rate(strictest([Limits(rate=read(each)) for each in declared]).rate) == in_effect


def test_two_declarations_keep_the_number_of_each_strict_one():
    for texts in combinations([*STRICT, *WITH_BURST], 2):
        in_effect = strictest([Limits(rate=read(each)) for each in texts]).rate
        queue, times = RatedQueue(), []
        queue.set_rate(spell_rate(in_effect))
        queue.enqueue(40)
        while len(times) < 35:
            times += [queue.now] * len(queue.run())
            queue.now = queue.state.queue("q").next_grant(Instant(queue.now)) or queue.now
        for rate in (read(each) for each in texts if each in STRICT):
            assert most_in_a_window(times, rate.window_seconds) <= rate.limit, texts


@pytest.mark.parametrize(
    ("text", "spelling"),
    [
        ("100/m", "100/min"),
        ("0.5/s", "1/2s"),
        (".3/s", "1/3.333334s"),
        ("2.5/s", "2/0.8s"),
        ("2.0/s", "2/s"),
        ("10/s burst 10", "10/s burst 10"),
        ("100/min burst 7", "100/min"),
    ],
)
def test_a_rate_is_printed_so_that_it_reads_back(text, spelling):
    assert spell_rate(read(text)) == spelling
    assert read(spelling) == read(text)


@pytest.mark.parametrize(
    ("text", "burst"),
    [("3/s", 2), ("8/s", 7), ("39/s", 7), ("40/s", 15), ("159/min", 7), ("160/min", 15), ("2000/s", 511)],
)
def test_the_burst_of_a_strict_rate_is_that_of_the_protocol(text, burst):
    assert read(text).burst == burst
