"""What operators see of an installation on Kafka."""

from uuid import uuid4

import pytest
from tests.integration.foreign import CommandSender, TopicReader
from tests.integration.site import Site

pytestmark = pytest.mark.main_path


def test_a_batch_grows_by_follow_ups(sender: CommandSender, events: TopicReader) -> None:
    """One of them is in another partition, and outside of the batch."""
    key = uuid4().hex
    batch_id, first_id = f"orders/{key}", f"orders/{key}-1"
    first = {
        "wire_name": "spread",
        "payload": {"names": ["ann", "bo"]},
        "job_id": first_id,
        "member_of": batch_id,
    }
    sender.send({"type": "enqueue", "wire_name": "collect", "job_id": batch_id, "batch": True}, key="orders")
    sender.send({"type": "enqueue", **first}, key="orders")
    sender.send({"type": "close_batch", "job_id": batch_id}, key="orders")
    assert events.first(job_id=batch_id, type="succeeded")["output"] == [None, "hello ann", "hello bo"]
    assert events.first(job_id=f"billing/orders-{key}-1", type="succeeded")["output"] == "hello all"


def test_a_declared_schedule_exists_and_can_be_triggered(
    site: Site, sender: CommandSender, events: TopicReader
) -> None:
    put = events.first(type="schedule_put")
    assert (put["schedule_id"], put["actor"], put["cron"]) == ("reports/new-year", "app", "0 0 1 1 *")
    trigger, command_id = {"type": "trigger_schedule", "schedule_id": "reports/new-year"}, uuid4().hex
    sender.send({**trigger, "command_id": command_id}, key="reports")
    job_id = f"reports/new-year@trigger-{command_id}"
    assert sender.replies.first(command_id=command_id)["job_id"] == job_id
    assert events.first(job_id=job_id, type="succeeded")["output"] == "hello 2027"
    found = site.installation.json("schedules", "--queue", "reports")
    assert isinstance(found, dict)
    [schedule] = found["schedules"]
    assert (schedule["last_job_id"], schedule["last_job_state"]) == (job_id, "Succeeded")

    health = site.installation.run("doctor")
    assert health.exit_code == 0, health.output
