"""A job that replaces another one, with a real worker and a real engine."""

from uuid import uuid4

from tests.integration.foreign import CommandSender, TopicReader


def test_a_replacing_job_waits_for_the_retry_of_a_half_done_one(
    sender: CommandSender, events: TopicReader
) -> None:
    older, newer, bystander = (f"orders/{uuid4().hex}" for _ in range(3))
    publish = {"type": "enqueue", "wire_name": "publish", "unique_key": "tea", "on_conflict": "Replace"}
    greet = {"type": "enqueue", "wire_name": "greet", "payload": {"name": "ann"}}
    sender.send({**publish, "job_id": older, "payload": {"cents": 100}}, key="orders")
    events.first(job_id=older, type="retry_scheduled")

    sender.send({**publish, "job_id": newer, "payload": {"cents": 200}}, key="orders")
    sender.send({**greet, "job_id": bystander}, key="orders")
    events.first(job_id=bystander, type="succeeded")  # so the worker has passed the newer job
    assert [event["type"] for event in events.all(job_id=newer)] == ["enqueued"]

    sender.send({"type": "reschedule", "job_id": older}, key="orders")
    newer_lease = events.first(job_id=newer, type="leased")
    assert events.first(job_id=older, type="succeeded")["sequence"] < newer_lease["sequence"]
    assert events.first(job_id=newer, type="succeeded")["output"] == 200
