"""One line for each transition, whatever its texts contain."""

import logging

import pytest
from msgspec.structs import replace
from tests.events.samples import LIFE

from tidelog.observer.context import ObserverContext
from tidelog.observer.log_line import log_line
from tidelog_events.transitions import QueueResumed


def test_a_line_and_its_fields(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "tidelog.events")
    write = log_line()
    first = {event.TYPE: event for event in reversed(LIFE)}
    dead = replace(first["dead_lettered"], error="no\n" + "x" * 1_000)
    resumed_queue = QueueResumed(
        at=dead.at, partition=dead.partition, sequence=dead.sequence, queue=dead.queue
    )
    for event in (first["leased"], dead, resumed_queue):
        write(ObserverContext(event, observer_id="log"))
    leased, failed, resumed = caplog.records
    leased_id = ObserverContext(first["leased"], observer_id="another").event_id
    assert leased.getMessage() == (
        "leased billing/invoice-2026-17 Leased at=2026-01-31T12:00:10Z "
        f"key={leased_id} attempt=1 worker_id='worker-a.1'"
    )
    assert (leased.levelno, failed.levelno) == (logging.INFO, logging.WARNING)
    assert r"error='no\nxxx" in failed.getMessage()
    assert resumed.getMessage().startswith("queue_resumed billing - at=")
    fields = vars(failed)["tidelog"]
    assert (fields["type"], fields["idempotency_key"]) == ("dead_lettered", fields["event_id"])
    assert fields["event_id"] == ObserverContext(dead, observer_id="another").event_id
    assert "failure_detail" not in fields
    assert len(fields["error"]) == 501
