"""What running callers with a concurrency key cost a claim: `python -m bench.callers`. No log, no processes.

Each caller holds its lease while its children run in another queue. The claims are for other jobs of the
callers' queue. They take turns with claims in a queue whose running jobs call nothing.
"""

from statistics import median

import typer

from bench.figures import MeasureFailed
from bench.jobs import QUEUE
from bench.rules import Rules, claim_seconds
from tidelog_events.commands import Claim, Command, Enqueue, RecordStep, SetKeyLimit
from tidelog_events.identity import ClientId, QueueName, WorkerId
from tidelog_events.jsontext import Json, dumps
from tidelog_events.replies import Grant
from tidelog_events.steps import StepKind

_TURNS, _CLAIMS = 9, 200
_WORKER = WorkerId("callers")
_PARTS = QueueName("parts")


def _call(grant: Grant, number: int) -> RecordStep:
    child: Json = {"wire_name": "part", "job_id": f"{_PARTS}/{grant.lease}-{number}"}
    return RecordStep(
        worker_id=_WORKER,
        job_id=grant.job_id,
        attempt=grant.attempt,
        kind=StepKind.CALL,
        name=f"call#1:part-{number}",
        value=dumps(child),
    )


def _queue(settings: list[Command], running: int, calls: int) -> Rules:
    """A queue with running jobs that each have this many open calls, and with due jobs behind them."""
    rules = Rules()
    jobs = [
        Enqueue(wire_name="noop", queue=QUEUE, concurrency_key=f"tenant-{number}")
        for number in range(running + _TURNS * _CLAIMS)
    ]
    rules.decide([*settings, *jobs])
    grants = rules.decide([Claim(worker_id=_WORKER, queue=QUEUE, reply_to=ClientId(_WORKER))] * running)
    rules.decide([_call(grant, number) for grant in grants for number in range(calls)])
    if calls and not rules.decide([Claim(worker_id=_WORKER, queue=_PARTS, reply_to=ClientId(_WORKER))]):
        raise MeasureFailed("no call has begun")
    return rules


def main(callers: int = 500, calls: int = 5) -> None:
    """Compare claims in queues with and without running callers."""
    cases: dict[str, list[Command]] = {"no limit": [], "key_limit=1": [SetKeyLimit(queue=QUEUE, limit=1)]}
    for name, settings in cases.items():
        usual, twin = _queue(settings, callers, 0), _queue(settings, callers, calls)
        pairs = [(claim_seconds(usual, _CLAIMS), claim_seconds(twin, _CLAIMS)) for _ in range(_TURNS)]
        typer.echo(
            f"{name:12} {median(first for first, _ in pairs) / _CLAIMS * 1e6:5.1f} µs without callers, "
            f"{median(second / first for first, second in pairs):.2f} times that with them"
        )


if __name__ == "__main__":
    typer.run(main)
