"""Declared limits through deploys, restarts and takeovers. The conformance cases have the single rules."""

import json
import random

import pytest
from tests.core.stored import StoredPartition, events_without_roster

from tidelog.core.decide import decide, fire_timers
from tidelog.core.decision import OutgoingReply
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command
from tidelog_events.transitions import ConcurrencyLimitSet, Leased


class Site:
    def __init__(self):
        self.partition = StoredPartition()
        self.events = []

    @property
    def changes(self):
        """The second and the value of each change of the limit."""
        return [(each.at // SECOND, each.limit) for each in self.events if type(each) is ConcurrencyLimitSet]

    def do(self, second, kind, **fields):
        state = self.partition.state
        while (due := state.next_timer()) is not None and due <= second * SECOND:
            self.events += events_without_roster(fire_timers(state, due))
        command = parse_command({"type": kind, **fields})
        decision = decide(state, command, Instant(second * SECOND), (0,))
        self.events += events_without_roster(decision)
        self.partition.commit()
        return next(each.answer for each in decision.outputs if isinstance(each, OutgoingReply))

    def restart(self, second):
        self.partition.restart()
        self.events += events_without_roster(fire_timers(self.partition.state, Instant(second * SECOND)))

    def declare(self, second, application=None, **limits):
        return self.do(second, "declare_limits", actor=application, queues={"q": limits})

    def retire(self, second, application):
        return self.do(second, "retire_application", queue="q", application=application)


def rounds_of_host(rng, limits, start, end):
    """The declarations of a host whose workers restart often, and are away for up to 20 s each time."""
    second = start
    while second < end:
        yield second, limits
        second += rng.randint(1, 30) if rng.random() < 0.3 else 10


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("new", [2, 9, None])
def test_a_rolling_deploy_changes_the_limit_once(seed, new):
    rng = random.Random(seed)  # noqa: S311
    site = Site()
    replaced_at = [rng.randint(100, 600) for _ in range(4)]
    old_rounds = [each for end in replaced_at for each in rounds_of_host(rng, 5, 0, end)]
    new_rounds = [each for start in replaced_at for each in rounds_of_host(rng, new, start, 900)]
    takeover = rng.randint(0, 900)
    for second, limit in sorted(old_rounds + new_rounds, key=lambda each: each[0]):
        if takeover is not None and second >= takeover:
            site.restart(second)
            takeover = None
        site.declare(second, limit=limit)
    first, (second, limit) = site.changes
    assert (first, limit) == ((0, 5), new)
    if new == 2:
        assert second == min(replaced_at)
    else:
        assert 60 <= second - max(old_rounds)[0] <= 180


def test_a_takeover_keeps_declarations_overrides_and_tokens():
    site, rate = Site(), {"limit": 1, "window_seconds": 3600, "burst": 1}
    site.declare(0, limit=5, key_limit=2, rate=rate)
    site.do(0, "set_key_limit", queue="q", limit=1)
    site.declare(0, limit=9, key_limit=1, rate=rate)
    for _ in range(2):
        site.do(0, "enqueue", queue="q", wire_name="work")
    site.do(0, "claim", queue="q", worker_id="w", max_jobs=2, lease_seconds=600)
    assert type(site.events[-1]) is Leased
    site.restart(5)
    site.events.clear()
    for second in range(10, 70, 10):
        site.declare(second, limit=9, key_limit=3, rate=rate)
        site.do(second, "claim", queue="q", worker_id="w", max_jobs=2)
    assert site.events == []
    site.declare(70, limit=9, key_limit=3, rate=rate)
    raised, declared = site.events
    assert (raised.limit, declared.declared.key_limit, declared.overrides) == (9, 3, ("key_limit",))


def test_the_state_stays_small_if_each_of_many_short_workers_declares_another_limit():
    site = Site()
    for number in range(1, 3_000):
        site.declare(number * 900, limit=number)
    assert len(json.loads(site.partition.changelog["q"])["declarations"]) == 2
    for second in range(3_000 * 900, 3_000 * 900 + 30, 10):
        site.declare(second)
    assert "q" not in site.partition.changelog
    assert len(site.partition.state.roster.members) == 1


def test_an_override_without_a_limit_outlasts_a_rollback_to_code_without_declarations():
    site = Site()
    site.declare(0, limit=5)
    site.do(1, "set_concurrency_limit", queue="q", limit=None)
    for second in range(10, 100, 10):
        site.declare(second)
    site.restart(100)
    site.declare(100, limit=5)
    assert site.changes == [(0, 5), (1, None)]


def test_another_application_ends_no_declaration_even_after_a_takeover():
    site = Site()
    site.declare(0, "app shop", limit=1)
    for second in range(0, 600, 10):
        if second == 300:
            site.restart(second)
        assert site.declare(second, "app news", limit=7).stricter == ("app shop",)
    for second in range(600, 670, 10):
        assert site.declare(second, "app shop", limit=3).stricter == ()
    assert site.changes == [(0, 1), (600, 3)]


def test_an_application_does_not_take_along_the_equal_declaration_of_another():
    site = Site()
    site.declare(0, "app shop", limit=1)
    site.declare(0, "app news", limit=1)
    for second in range(10, 200, 10):
        site.declare(second, "app news")
    assert site.changes == [(0, 1)]


@pytest.mark.parametrize(("claimed", "changes"), [(True, [(0, 1)]), (False, [(0, 1), (65, None)])])
def test_a_declaration_that_the_last_release_has_stored_belongs_to_whoever_repeats_it(claimed, changes):
    site = Site()
    site.declare(0, "app shop", limit=1)
    entry = json.loads(site.partition.changelog["q"])
    del entry["_applications"]
    site.partition.changelog["q"] = json.dumps(entry).encode()
    site.restart(5)
    if claimed:
        site.declare(5, "app shop", limit=1)
    for second in range(10, 200, 10):
        site.declare(second, "app news")
    assert site.changes == changes


def test_retiring_an_application_ends_only_its_own_limits_and_keeps_overrides():
    site = Site()
    site.declare(0, "app shop", limit=1, key_limit=1)
    site.declare(0, "app news", limit=7)
    site.do(0, "set_key_limit", queue="q", limit=2)
    assert site.retire(75, "app shop").queues == ("q",)
    for second in range(80, 200, 10):
        site.declare(second, "app news", limit=7)
    assert site.changes == [(0, 1), (75, 7)]
    assert site.partition.state.settings["q"].key_limit == 2
    assert site.retire(200, "app shop").queues == ()


def test_an_application_is_not_retired_while_its_worker_may_be_alive():
    site = Site()
    site.declare(0, "app shop", limit=1)
    assert site.retire(59, "app shop").may_run
    site.restart(1_000)
    assert site.retire(1_000, "app shop").may_run
    assert site.changes == [(0, 1)]
    assert site.retire(1_060, "app shop").queues == ("q",)


def test_a_running_application_can_be_retired_from_a_queue_that_it_no_longer_serves():
    site = Site()
    site.do(0, "declare_limits", actor="app shop", queues={"q": {"limit": 1}, "orders": {"limit": 2}})
    for second in range(10, 100, 10):
        site.do(second, "declare_limits", actor="app shop", queues={"orders": {"limit": 2}})
        site.declare(second, "app mailer", limit=7)
    reply = site.retire(100, "app shop")
    assert (reply.queues, reply.may_run) == (("q",), True)
    assert site.changes == [(0, 2), (0, 1), (100, 7)]


def test_workers_whose_actors_name_no_application_count_as_one():
    """A worker in another language may send its host as the actor, or nothing."""
    site = Site()
    site.declare(0, "pod-1", limit=1)
    for second in range(10, 100, 10):
        site.declare(second, None, limit=3)
    assert site.retire(200, "app").queues == ("q",)
    assert site.changes == [(0, 1), (75, 3), (200, None)]
