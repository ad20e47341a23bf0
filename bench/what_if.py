"""Measures `tidelog what-if` on 100,000 jobs in an embedded log: `python -m bench.what_if`."""

import asyncio
import resource
import sys
import time
from collections.abc import Iterator
from typing import Final

import typer
from tests.providers.postgres import server_folder

from tidelog.core.installation import Installation
from tidelog.core.state.retention import Retention
from tidelog.explain.whatif.answer import MAX_ATTEMPTS, compare
from tidelog.explain.whatif.question import Question, parse_changes
from tidelog.explain.whatif.recording import record
from tidelog.log.address import open_log
from tidelog.log.port import NewRecord, TopicSpec
from tidelog.log.topics import Topics
from tidelog.util.clock import wall_clock
from tidelog_events.codec import encode_transition
from tidelog_events.commands import Claim, Enqueue, Outcome, Report, Success
from tidelog_events.identity import JobId, QueueName, WorkerId
from tidelog_events.instants import SECOND, Instant, Micros
from tidelog_events.transitions import Leased, Transition

_QUEUE: Final = QueueName("mail")
_WORKER: Final = WorkerId("bench")
_BURSTS: Final = 100
_BURST: Final = 1_000


def _burst(core: Installation, number: int) -> Iterator[object]:
    """Jobs of 50 keys arrive at once, and run one after another. So each needs a claim of its own."""
    for job in range(_BURST):
        job_id = JobId(f"{_QUEUE}/{number}-{job}")
        yield from core.command(Enqueue(job_id=job_id, wire_name="send", concurrency_key=str(job // 20)), ())
    for job in range(_BURST):
        outputs = list(core.command(Claim(worker_id=_WORKER, queue=_QUEUE), ()))
        yield from outputs
        yield from core.pass_time(Instant(core.now + 50_000 + 97 * job))
        done: list[Outcome] = [
            Success(job_id=each.job_id, attempt=1) for each in outputs if type(each) is Leased
        ]
        yield from core.command(Report(worker_id=_WORKER, outcomes=done), ())


async def _measure(address: str) -> str:
    topics, since = Topics("bench"), wall_clock()
    core = Installation(now=since, retention=Retention(succeeded=Micros(SECOND)))
    async with await open_log(address, create=True) as log:
        await log.create_topics([TopicSpec(name, 1) for name in (topics.commands, topics.transitions)])
        producer = await log.producer()
        for number in range(_BURSTS):
            records = [
                NewRecord(topics.transitions, 0, each.record_key.encode(), encode_transition(each))
                for each in _burst(core, number)
                if isinstance(each, Transition)
            ]
            await producer.append(records, timeout=60)
        await producer.close()
        question = Question(_QUEUE, since, core.now, 20, parse_changes(_QUEUE, limit="8", fair=True))
        began = time.process_time()
        recording = await record(log, topics, question, MAX_ATTEMPTS, lambda *_: None)
        read = time.process_time() - began
        found = compare(recording, question, lambda *_: None)
        total = time.process_time() - began
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1e6 if sys.platform == "darwin" else 1e3)
    return (
        f"{found.jobs:,} jobs: {total:.1f} s of CPU time, {read:.1f} s of it to read the log; {peak:.0f} MB. "
        f"p95: {found.recorded.waits.p95} s recorded, {found.unchanged.waits.p95} s simulated.\n"
    )


def main() -> None:
    """Measure `tidelog what-if` on 100,000 jobs in an embedded log."""
    with server_folder() as folder:
        sys.stdout.write(asyncio.run(_measure(f"embedded:{folder}/postgres")))


if __name__ == "__main__":
    typer.run(main)
