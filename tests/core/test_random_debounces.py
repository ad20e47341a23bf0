"""Debounces under random changes, failures, crashes and takeovers, compared with a model of the contract."""

import random
from collections import defaultdict
from dataclasses import dataclass

import orjson
import pytest
from tests.core import playing
from tests.core.stored import events_of
from tests.core.test_random_commands import TwinMachine

from tidelog_events.instants import SECOND, format_instant, later
from tidelog_events.transitions import Enqueued, JobTransition, Leased

QUIET, AT_MOST = 3, 10
TENANTS = {"ann": "acme", "bob": "acme", "cy": "zeta"}


@dataclass
class Changes:
    """What has happened to one key. `first` is the time of the oldest change that no run has begun with."""

    first: int | None = None
    last: int = 0
    newest: int = 0
    run: str | None = None

    @property
    def due(self):
        return min(self.last + QUIET * SECOND, self.first + AT_MOST * SECOND)


class Day(TwinMachine):
    """Three engines decide each command: one that runs on, and two that have taken over."""

    def start(self, seed):
        self.begin()
        self.rng = random.Random(seed)  # noqa: S311
        self.keys = defaultdict(Changes)
        self.key_of = {}
        self.leases = {}
        self.command({"type": "set_key_limit", "queue": "q", "limit": 1})

    def both(self, step):
        decision = super().both(step)
        for event in events_of(decision):
            if isinstance(event, JobTransition) and not isinstance(event, Enqueued):
                self.see(event, self.keys[self.key_of[event.job_id]])
        return decision

    def see(self, event, key):
        self.leases.pop(event.job_id, None)
        if isinstance(event, Leased):
            self.leases[event.job_id] = event.attempt
            if event.attempt == 1:
                assert key.run is None, "two runs never overlap"
                assert key.first is not None, "each run has a change of its own"
                assert event.at >= key.due
                assert orjson.loads(bytes(self.log.jobs[event.job_id].record.payload)) == key.newest
                key.first, key.run = None, event.job_id
        elif event.state.is_terminal and key.run == event.job_id:
            key.run = None

    def change(self, name):
        job_id, key = f"q/{self.position}", self.keys[name]
        self.key_of[job_id] = name
        key.first = self.now if key.first is None else key.first
        key.last, key.newest = self.now, self.position
        debounce = {"key": name, "quiet_seconds": QUIET, "at_most_seconds": AT_MOST}
        retry = {"max_attempts": 2, "delays": [2]}
        fields = {"payload": key.newest, "concurrency_key": TENANTS[name], "retry": retry}
        self.command(playing.enqueue(job_id, debounce=debounce, **fields))

    def claim(self):
        self.command(playing.claim("q", "w", max_jobs=9, lease_seconds=6))
        busy = {TENANTS[self.key_of[job_id]] for job_id in self.leases}
        for name, key in self.keys.items():
            is_free = key.run is None and TENANTS[name] not in busy
            assert not (is_free and key.first is not None and key.due <= self.now), f"{name} is overdue"

    def work(self, job_id, actions):
        """Without an action the worker is slow, or has crashed, and its lease may expire."""
        row = playing.lease(job_id, self.leases[job_id])
        match self.rng.choice(actions):
            case "step":
                self.command({"type": "record_step", "worker_id": "w", "name": "step", **row})
            case "Returned":
                snooze = {"outcome": "Returned", "next_due": format_instant(later(self.now, 4 * SECOND))}
                self.command(playing.report("w", row | snooze))
            case "Failure":
                self.command(playing.report("w", row | {"outcome": "Failure", "error": "e"}))
            case "Success":
                self.command(playing.report("w", row | {"outcome": "Success"}))

    def second(self, rates, actions):
        for name, rate in rates.items():
            if self.rng.random() < rate:
                self.change(name)
        self.claim()
        for job_id in list(self.leases):
            self.work(job_id, actions)
        if self.rng.random() < 0.1:
            self.restart()
        self.skip_time(SECOND)


@pytest.mark.parametrize("seed", range(15))
def test_each_change_gets_a_run_in_time_and_alone(seed):
    day = Day()
    day.start(seed)
    try:
        for _ in range(4):
            rates = {name: day.rng.choice([0, 0.2, 0.9]) for name in TENANTS}
            for _ in range(25):
                day.second(rates, [None] * 12 + ["step", "step", "Returned", "Failure", "Success"])
        for _ in range(3 * AT_MOST):
            day.second({}, ["Success"])
    finally:
        day.teardown()
    assert day.keys
    assert all((key.first, key.run) == (None, None) for key in day.keys.values())
