"""Declared limits through deploys, restarts and takeovers. The conformance cases have the single rules."""

import json
import random

import pytest
from tests.core.stored import StoredPartition

from tidelog.core.decide import decide
from tidelog_events.instants import SECOND, Instant
from tidelog_events.parsing import parse_command
from tidelog_events.transitions import ConcurrencyLimitSet, Leased, Transition


class Site:
    def __init__(self):
        self.partition = StoredPartition()
        self.events = []

    @property
    def changes(self):
        """The second and the value of each change of the limit."""
        return [(each.at // SECOND, each.limit) for each in self.events if type(each) is ConcurrencyLimitSet]

    def do(self, second, kind, **fields):
        command = parse_command({"type": kind, **fields})
        decision = decide(self.partition.state, command, Instant(second * SECOND), (0,))
        self.events += [each for each in decision.outputs if isinstance(each, Transition)]
        self.partition.commit()

    def declare(self, second, **limits):
        self.do(second, "declare_limits", queues={"q": limits})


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
            site.partition.restart()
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
    site.do(0, "claim", queue="q", worker_id="w", max_jobs=2)
    assert type(site.events[-1]) is Leased
    site.partition.restart()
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
    assert len(json.loads(site.partition.changelog["q"])["declarations"]) == 6  # a minute of rounds
    for second in range(3_000 * 900, 3_000 * 900 + 60, 10):
        site.declare(second)
    assert "q" not in site.partition.changelog
    assert not site.partition.state.silences


def test_an_override_without_a_limit_outlasts_a_rollback_to_code_without_declarations():
    site = Site()
    site.declare(0, limit=5)
    site.do(1, "set_concurrency_limit", queue="q", limit=None)
    for second in range(10, 100, 10):
        site.declare(second)
    site.partition.restart()
    site.declare(100, limit=5)
    assert site.changes == [(0, 5), (1, None)]
