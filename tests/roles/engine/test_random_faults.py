"""Random commands while appends of the engine fail: nothing is lost or repeated.

`TIDELOG_RANDOM=slow` tries much more.
"""

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from tests.core.log_checker import LogChecker, fields_of
from tests.core.playing import cancel, claim, enqueue
from tests.log.conformance.cluster import read_to_end
from tests.roles.engine.faults import Fault, FaultyLog
from tests.roles.engine.house import FAST_PROCESSOR, House

from tidelog.core.changelog import restore
from tidelog.log.port import NewRecord, join_commands
from tidelog_events.codec import decode_transition
from tidelog_events.identity import Partition
from tidelog_events.wire import WireObject

QUEUES = "abcdefgh"
RUNS = 300 if os.environ.get("TIDELOG_RANDOM") == "slow" else 5


def random_command(random: Random, number: int) -> WireObject:
    queue = random.choice(QUEUES)
    level = random.randrange(1, 20)
    job_id, parent = f"{queue}/{level}", f"{random.choice(QUEUES)}/{random.randrange(level)}"
    others: list[WireObject] = [
        {"type": "enqueue", "queue": queue, "wire_name": "work", "payload": "x" * 500},  # without an id
        enqueue(job_id, parents=random.choice([[], [parent]])),
        claim(queue, "w", max_jobs=random.choice([1, 9]), lease_seconds=1_000),
        cancel(job_id),
    ]
    return {**random.choice(others), "command_id": str(number)}


@pytest.mark.parametrize("seed", range(RUNS))
async def test_nothing_is_lost_or_repeated(wide_house: House, tmp_path: Path, seed: int) -> None:
    house, random = wide_house, Random(seed)  # noqa: S311  not for cryptography
    house.store = tmp_path
    settings = replace(FAST_PROCESSOR, max_bytes=random.choice([2_000, 10_000, FAST_PROCESSOR.max_bytes]))

    def on_append(records: Sequence[NewRecord]) -> Fault | None:
        is_hit = random.random() < 0.15 and any(each.topic == house.topics.transitions for each in records)
        return random.choice([Fault.LOST, Fault.UNACKNOWLEDGED, Fault.REFUSED]) if is_hit else None

    log = FaultyLog(await house.cluster.connect(), on_append)
    commands = [random_command(random, number) for number in range(300)]
    rest = list(map(house.record_of, commands))
    while rest:
        async with house.running(log, processor_settings=settings):
            for _ in range(5):
                count = random.choice([1, 2, 50])
                await house.append(*join_commands(rest[:count]))
                del rest[:count]
    async with house.running(processor_settings=settings):
        replies = [await house.reply(command["command_id"]) for command in commands]

    counts = await house.reply_counts()
    assert {counts[command["command_id"]] for command in commands} == {1}
    created = [step for number in range(4) for step in await house.steps(number) if "enqueued" in step]
    accepted = [reply for reply in replies if (reply["type"], reply["result"]) == ("enqueue", "Ok")]
    assert sorted(created) == sorted(f"enqueued {reply['job_id']}" for reply in accepted)
    for partition in map(Partition, range(4)):
        checker = LogChecker(house.retention, partition, 4, schedules=None)
        for record in await read_to_end(house.log, house.topics.transitions, partition):
            event = decode_transition(record.value)
            assert event is not None
            checker.see(event)
        state = restore((await house.state(partition)).items(), partition, 4, house.retention).state
        jobs = {job_id: fields_of(job) for job_id, job in state.jobs.items()}
        assert jobs == {job_id: fields_of(job.record) for job_id, job in checker.jobs.items()}
