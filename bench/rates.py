"""What a rate allows, and what its keys cost: `python -m bench.rates`. Only the rules, on virtual time."""

import tracemalloc
from bisect import bisect_left
from collections.abc import Iterable

import typer

from tidelog.core.changelog import take_changes
from tidelog.core.decide import decide
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog_events.identity import Partition, QueueName
from tidelog_events.instants import SECOND, Instant, from_seconds
from tidelog_events.jsontext import Json
from tidelog_events.parsing import parse_command
from tidelog_events.spellings import rate_fields
from tidelog_events.transitions import Leased

_QUEUE = QueueName("q")
_BACKLOGS = {"2/s": 100, "10/min": 100, "100/min": 20, "500/d": 10, "2000/s": 20}
"""The rates, and for how many windows each is measured."""
_WORKERS = 4
_BUSY_STARTS = 50
"""More starts in a window take no more memory."""


def _state(command: str, rate: str) -> PartitionState:
    state = PartitionState(Partition(0), 1, Retention())
    _do(state, 0, {"type": command, "queue": _QUEUE, **rate_fields(rate)})
    return state


def _do(state: PartitionState, now: int, command: dict[str, Json]) -> list[Leased]:
    outputs = decide(state, parse_command(command), Instant(now), ()).outputs
    return [each for each in outputs if isinstance(each, Leased)]


def _claim_and_finish(state: PartitionState, now: int) -> int:
    leases = _do(state, now, {"type": "claim", "queue": _QUEUE, "worker_id": "w", "max_jobs": 100})
    if leases:
        outcomes: list[Json] = [
            {"job_id": each.job_id, "attempt": 1, "outcome": "Success"} for each in leases
        ]
        _do(state, now, {"type": "report", "worker_id": "w", "outcomes": outcomes})
    return len(leases)


def backlog(rate: str, windows: int, round_trip: float) -> str:
    """The starts of four workers with 100 slots each, which claim again after `round_trip` seconds."""
    state = _state("set_rate_limit", rate)
    queue = state.queue(_QUEUE)
    bucket = queue.settings.rate
    assert bucket is not None  # noqa: S101
    for number in range(bucket.limit * (windows + 2)):
        _do(state, 0, {"type": "enqueue", "wire_name": "noop", "job_id": f"q/{number}"})
    times: list[int] = []
    claims_at, now = [0] * _WORKERS, 0
    while (grant := queue.next_grant(Instant(max(now, claims_at[0])))) is not None:
        if (now := grant) >= windows * bucket.window:
            break
        times += [now] * _claim_and_finish(state, now)
        claims_at = [*claims_at[1:], now + from_seconds(round_trip)]
    most = max(bisect_left(times, first + bucket.window) - index for index, first in enumerate(times))
    return f"{len(times) / (bucket.limit * windows):.1%} of the rate, at most {most} starts in a window"


def memory(keys: int, times: Iterable[int]) -> str:
    """The buckets of keys with the rate `100/min`, which have each started a job at these times."""
    state = _state("set_key_rate_limit", "100/min")
    queue_keys = state.queue(_QUEUE).keys
    tracemalloc.start()
    for now in times:
        for number in range(keys):
            queue_keys.take_token(f"tenant-{number}", Instant(now))
    stored = sum(len(change.value or b"") for change in take_changes(state))
    used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return f"{used / 1e6:.0f} MB of memory, {stored / 1e6:.0f} MB of entries"


def main(keys: int = 100_000, busy_keys: int = 20_000, round_trip: float = 0.1) -> None:
    """Measure the throughput of backlogs, and the memory of keys."""
    for rate, windows in _BACKLOGS.items():
        typer.echo(f"{rate:8} {backlog(rate, windows, round_trip)}")
    typer.echo(f"{keys:,} keys with one start: {memory(keys, [0])}")
    times = (number * 60 * SECOND // _BUSY_STARTS for number in range(_BUSY_STARTS))
    typer.echo(f"{busy_keys:,} keys with {_BUSY_STARTS} starts in a minute: {memory(busy_keys, times)}")


if __name__ == "__main__":
    typer.run(main)
