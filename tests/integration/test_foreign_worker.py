"""A worker that is not Tidelog's own can run jobs, and its leases are fenced in the same way."""

from uuid import uuid4

import pytest
from tests.integration.foreign import CommandSender, ForeignWorker, TopicReader


@pytest.fixture
def queue() -> str:
    """A queue that the installation's own worker does not serve."""
    return f"foreign-{uuid4().hex}"


def test_a_job_runs(sender: CommandSender, events: TopicReader, queue: str) -> None:
    worker = ForeignWorker(sender)
    job_id = sender.request(queue, type="enqueue", queue=queue, wire_name="press", payload={"pages": 2})[
        "job_id"
    ]
    job = worker.claim(queue)
    assert (job["job_id"], job["payload"], job["attempt"]) == (job_id, {"pages": 2}, 1)
    assert worker.heartbeat(job) == {"job_id": job_id, "renewed": True, "cancel_requested": False}
    assert worker.report(job, "Success", output={"printed": 2}) == "Applied"
    assert events.first(job_id=job_id, type="succeeded")["output"] == {"printed": 2}
    history = events.all(job_id=job_id)
    assert [event["type"] for event in history] == ["enqueued", "leased", "lease_renewed", "succeeded"]
    assert history[1]["sequence"] == job["lease"]


def test_a_stale_report_changes_nothing(sender: CommandSender, events: TopicReader, queue: str) -> None:
    late, other = ForeignWorker(sender), ForeignWorker(sender)
    retry = {"max_attempts": 3, "delays": [0]}
    job_id = sender.request(queue, type="enqueue", queue=queue, wire_name="press", retry=retry)["job_id"]
    expired = late.claim(queue, lease_seconds=0.2)
    job = other.claim(queue)  # granted when the first lease expires
    assert (job["job_id"], job["attempt"]) == (job_id, 2)
    assert late.report(expired, "Success", output="late") == "StaleLease"
    assert late.heartbeat(expired)["renewed"] is False
    assert late.report(job, "Failure", error="of another worker's lease") == "StaleLease"
    assert other.report(job, "Success", output="in time") == "Applied"
    assert other.report(job, "Success", output="twice") == "StaleLease"
    assert events.first(job_id=job_id, type="succeeded")["output"] == "in time"
    events.read_to_end()
    assert [(event["type"], event.get("worker_id")) for event in events.all(job_id=job_id)] == [
        ("enqueued", None),
        ("leased", late.worker_id),
        ("lease_expired", late.worker_id),
        ("leased", other.worker_id),
        ("succeeded", other.worker_id),
    ]


def test_a_worker_is_notified_of_a_cancellation(sender: CommandSender, queue: str) -> None:
    worker = ForeignWorker(sender)
    job_id = sender.request(queue, type="enqueue", queue=queue, wire_name="press")["job_id"]
    job = worker.claim(queue)
    sender.request(queue, type="cancel", job_id=job_id, actor="ann")
    notice = sender.replies.first(type="cancel_requested", job_id=job_id)
    assert (notice["command_id"], notice["lease"]) == (None, job["lease"])
    assert worker.heartbeat(job)["cancel_requested"] is True
    assert worker.report(job, "Cancelled", cause="ann") == "Applied"
