"""What a client counts in an application that serves metrics."""

import pytest
from prometheus_client import REGISTRY, Counter

from tidelog import App, NewJob
from tidelog.client.errors import UnknownParent
from tidelog.metrics.definitions import Definition
from tidelog.metrics.serving import counter
from tidelog.testing import Harness

app = App()


@app.job("greet", queue="counted")
async def greet() -> None: ...


def value(name: str, *, queue: str = "counted", error_type: str = "") -> float | None:
    return REGISTRY.get_sample_value(
        f"messaging_client_{name}",
        {
            "messaging_system": "tidelog",
            "messaging_operation_name": "send",
            "messaging_destination_name": queue,
            "error_type": error_type,
        },
    )


async def test_enqueues_are_counted_by_queue_and_error() -> None:
    others = value("operation_duration_seconds_count", queue="") or 0
    async with Harness(app) as h:
        await h.client.enqueue(greet.job(), key="a")
        await h.client.enqueue(greet.job(), key="a")  # a repeat is no error
        await h.client.send(greet.job())
        await h.client.enqueue_many([greet.job(), NewJob(greet.job(), queue="counted-too")])
        with pytest.raises(UnknownParent):
            await h.client.enqueue(greet.job(), parents=["counted/none"])
    assert value("sent_messages_total") == 4
    assert value("sent_messages_total", queue="counted-too") == 1
    assert value("sent_messages_total", error_type="UnknownParent") == 1
    assert value("operation_duration_seconds_count") == 3
    assert value("operation_duration_seconds_count", queue="") == others + 1


def test_the_application_keeps_a_name_that_it_uses_itself() -> None:
    theirs = Counter("shop_mails", "Mails that the shop has sent.")
    ours = counter(Definition("shop_mails_total", "counter", (), "Another meaning."))
    theirs.inc(2)
    ours.inc()
    assert REGISTRY.get_sample_value("shop_mails_total") == 2
