"""Other Kafka consumers can read the transitions: each event once, in order, without a gap."""

from collections import defaultdict
from uuid import uuid4

from tests.integration.foreign import CommandSender, Json, TopicReader


def key_of(event: Json) -> str:
    """The key of the event's record: its job, schedule or queue, or the roster (docs/protocol/log.md)."""
    if event["type"].startswith(("worker_", "job_type_", "roster_")):
        return "@roster"
    if event["type"].startswith("schedule_"):
        return str(event["schedule_id"])
    return str(event.get("job_id", event["queue"]))


def test_each_event_is_read_once_and_in_order(sender: CommandSender, events: TopicReader) -> None:
    succeeds, is_retried, is_cancelled = (
        f"{queue}/{uuid4().hex}" for queue in ("audio", "billing", "images")
    )
    greet = {"type": "enqueue", "wire_name": "greet", "payload": {"name": "ann"}}
    reply = sender.request("audio", job_id=succeeds, **greet)
    retry = {"max_attempts": 3, "delays": [0]}
    sender.request("billing", type="enqueue", job_id=is_retried, wire_name="flaky", retry=retry)
    sender.request("images", job_id=is_cancelled, due_time="2100-01-01T00:00:00Z", **greet)
    sender.request("images", type="cancel", job_id=is_cancelled, actor="ann")

    for job_id, last in ((succeeds, "succeeded"), (is_retried, "succeeded"), (is_cancelled, "cancelled")):
        events.first(job_id=job_id, type=last)
    events.read_to_end()
    for job_id, types in {
        succeeds: ["enqueued", "leased", "succeeded"],
        is_retried: ["enqueued", "leased", "retry_scheduled", "leased", "succeeded"],
        is_cancelled: ["enqueued", "cancelled"],
    }.items():
        assert [event["type"] for event in events.all(job_id=job_id)] == types
    sequences: defaultdict[int, list[int]] = defaultdict(list)
    for record, event in zip(events.records, events.values, strict=True):
        assert event["partition"] == record.partition()
        assert record.key() == key_of(event).encode()
        sequences[event["partition"]].append(event["sequence"])
    assert sequences == {partition: list(range(len(found))) for partition, found in sequences.items()}
    # The reply names the event, so a client can wait until Postgres has it.
    created = events.first(job_id=succeeds)
    assert (reply["partition"], reply["sequence"]) == (created["partition"], created["sequence"])
