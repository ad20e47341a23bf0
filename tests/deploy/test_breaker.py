"""The Faust application of `deploy/example`, with events that the test writes and a real engine."""

import asyncio
import json
import time
from collections import Counter
from dataclasses import replace
from itertools import count

import msgspec.structs
import pytest
from tests.deploy.containers import KAFKA, SECONDS, Host, from_compose
from tests.events.samples import LIFE
from tests.providers.waiting import wait_until

from tidelog.log.address import open_log
from tidelog.log.port import NewRecord, TopicPartition
from tidelog.log.scan import scan
from tidelog_events.codec import encode_transition
from tidelog_events.instants import Instant
from tidelog_events.transitions import QueuePaused, QueueResumed, RetryScheduled, Succeeded

SEQUENCES = count(1_000)


def stamp(seconds_ago: float = 0):
    at = Instant(int((time.time() - seconds_ago) * 1_000_000))
    return {"at": at, "partition": 0, "sequence": next(SEQUENCES)}


def attempts(queue: str, failed: int, succeeded: int = 0, wire_name: str = "work", seconds_ago: float = 0):
    samples = {type(event): event for event in LIFE}
    return [
        msgspec.structs.replace(
            samples[kind], queue=queue, wire_name=wire_name, worker_id="worker", **stamp(seconds_ago)
        )
        for kind in [Succeeded] * succeeded + [RetryScheduled] * failed
    ]


async def exchange(host: Host, events) -> list[tuple[str, str]]:
    """Append events. Returns the queues and actors of the breaker's pauses so far."""
    tp = TopicPartition(f"{host.settings['TIDELOG_PREFIX']}.transitions", 0)
    async with await open_log(host.kafka) as log:
        producer = await log.producer()
        await producer.append(
            [NewRecord(*tp, b"key", encode_transition(each)) for each in events], timeout=30
        )
        await producer.close()
        batches = scan(log, tp, await log.end_offset(tp))
        found = [json.loads(record.value) async for records, _ in batches for record in records]
    return [(each["queue"], each["actor"]) for each in found if "breaker" in (each.get("actor") or "")]


def rates(host: Host) -> Counter[tuple[str, str, str]]:
    found = Counter()
    for row in host.get("breaker", 6066, "/rates/"):
        found.update({(row["queue"], row["type"], name): row[name] for name in ("failed", "of")})
    return found


@pytest.mark.long
def test_only_new_failures_of_most_attempts_pause_a_running_queue(host: Host) -> None:
    host.settings["TIDELOG_PARTITIONS"] = "1"
    services = from_compose(*KAFKA)
    breaker = {"breaker": services["breaker"]}
    host.run(services["init"])
    host.start(replace(services["engine"], replicas=1))
    host.start_roles(breaker)
    wait_until(
        lambda: host.installation.run("resume", "any").exit_code == 0, SECONDS
    )  # the engine has read the topic

    def feed(*events) -> list[tuple[str, str]]:
        """Returns the pauses, once the breaker has handled these events."""
        marker = f"marker-{next(SEQUENCES)}"
        host.wait_until_healthy()
        asyncio.run(exchange(host, [*events, *attempts(marker, 0, 1)]))
        wait_until(lambda: rates(host)[marker, "work", "of"], SECONDS)
        return asyncio.run(exchange(host, []))

    assert feed() == []
    pauses = feed(
        *attempts("old", 20, seconds_ago=3_600),
        *attempts("few", 9),
        *attempts("half", 10, 10),
        *attempts("repeated", 9) * 2,
        QueuePaused(**stamp(3_600), queue="operator", actor="ann"),
        *attempts("operator", 20),
        *attempts("resumed", 9),
        QueueResumed(**stamp(), queue="resumed", actor="ann"),
        *attempts("resumed", 9),
        *attempts("types", 5, wire_name="one type"),
        *attempts("types", 5, wire_name="another type"),
        *attempts("failing", 20, 4),
    )
    assert pauses == [("failing", "breaker: 6 of 10 attempts failed")]
    before = rates(host)
    assert [before["half", "work", "failed"], before["half", "work", "of"]] == [10, 20]
    assert before["types", "one type", "failed"] == 5

    host.down()
    host.start_roles(breaker)
    assert feed() == pauses
    assert rates(host) >= before
    again = feed(
        *attempts("operator", 20),
        QueueResumed(**stamp(), queue="failing", automatic=True),
        *attempts("failing", 10),
    )
    assert again == [*pauses, ("failing", "breaker: 10 of 10 attempts failed")]
    host.down()
