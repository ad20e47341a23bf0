"""What the controls of single keys cost a claim: `python -m bench.keys`. No log, no processes.

Each queue has the same due jobs. Its twin also has controls for each key, and jobs behind paused keys. The
two take turns, so a busy machine slows down both.
"""

import time
from collections.abc import Callable
from random import Random
from statistics import median
from typing import Any, NamedTuple

import typer

from bench.jobs import QUEUE
from bench.rules import Rules, claim_seconds
from tidelog.runtime.engine_role import tune_collector
from tidelog_events.bounds import MAX_RATE
from tidelog_events.commands import (
    Claim,
    Command,
    Enqueue,
    PauseKey,
    ResumeKey,
    SetFairness,
    SetKey,
    SetKeyLimit,
    SetKeyRateLimit,
)
from tidelog_events.identity import WorkerId
from tidelog_events.instants import SECOND, Micros
from tidelog_events.limits import Rate

_TURNS, _CLAIMS = 15, 2_000
_PAUSED_KEYS = 1_000


class Case(NamedTuple):
    """The settings of both queues, and the controls that each key of the twin has."""

    settings: list[Command]
    own: Callable[[Random], dict[str, Any]]


def _rate(chance: Random) -> Rate:
    return Rate(chance.randint(1_000, MAX_RATE), Micros(SECOND), 1_000)


_CASES = {
    "limits, no queue settings": Case([], lambda chance: {"limit": chance.randint(1, 20)}),
    "limits, with key_limit": Case(
        [SetKeyLimit(queue=QUEUE, limit=5)], lambda chance: {"limit": chance.randint(1, 20)}
    ),
    "limits and weights, fair": Case(
        [SetFairness(queue=QUEUE, fair=True)],
        lambda chance: {"limit": chance.randint(1, 20), "weight": chance.randint(1, 10)},
    ),
    "all three, fair with key_rate": Case(
        [SetFairness(queue=QUEUE, fair=True), SetKeyRateLimit(queue=QUEUE, limit=1_000)],
        lambda chance: {
            "limit": chance.randint(1, 20),
            "weight": chance.randint(1, 10),
            "rate": _rate(chance),
        },
    ),
    "rates, no queue settings": Case([], lambda chance: {"rate": _rate(chance)}),
}


def _timed(rules: Rules, commands: list[Command]) -> tuple[float, bool]:
    """How long some commands take, and whether they have granted a job."""
    began = time.perf_counter()
    grants = rules.decide(commands)
    return time.perf_counter() - began, bool(grants)


def measure(case: Case, keys: int, paused_jobs: int, seed: int) -> str:
    """One line of the result."""
    chance, usual, twin = Random(seed), Rules(), Rules()  # noqa: S311
    due = [
        Enqueue(wire_name="noop", queue=QUEUE, concurrency_key=f"tenant-{chance.randrange(keys)}")
        for _ in range(2 * _TURNS * _CLAIMS)
    ]
    usual.decide([*case.settings, *due])
    twin.decide(case.settings)
    twin.decide([SetKey(queue=QUEUE, concurrency_key=f"tenant-{n}", **case.own(chance)) for n in range(keys)])
    paused = [f"paused-{number}" for number in range(_PAUSED_KEYS)]
    for key in paused:
        twin.decide(
            [Enqueue(wire_name="noop", queue=QUEUE, concurrency_key=key)] * (paused_jobs // len(paused))
        )
    twin.decide([*(PauseKey(queue=QUEUE, concurrency_key=key) for key in paused), *due])
    passes, is_granted = [], False
    while not is_granted:  # the first claims set the paused jobs aside
        seconds, is_granted = _timed(twin, [Claim(worker_id=WorkerId("first"), queue=QUEUE)])
        passes.append(seconds)
    pairs = [(claim_seconds(usual, _CLAIMS), claim_seconds(twin, _CLAIMS)) for _ in range(_TURNS)]
    resume, _ = _timed(twin, [ResumeKey(queue=QUEUE, concurrency_key=paused[0])])
    return (
        f"{median(first for first, _ in pairs) / _CLAIMS * 1e6:5.1f} µs without, "
        f"{median(second / first for first, second in pairs):.2f} times that with controls. "
        f"Passing the paused jobs once: {sum(passes):.2f} s, at most {max(passes) * 1e3:.0f} ms at a time. "
        f"A resume: {resume * 1e6:.0f} µs"
    )


def main(keys: int = 100_000, paused_jobs: int = 1_000_000, seed: int = 1) -> None:
    """Compare claims in queues with and without controls for single keys."""
    tune_collector()  # as engines do
    for name, case in _CASES.items():
        typer.echo(f"{name:30} {measure(case, keys, paused_jobs, seed)}")


if __name__ == "__main__":
    typer.run(main)
