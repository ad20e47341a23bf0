"""The records, schedules and events that tests and observers get have plain types."""

import copy
import json
import pickle

import orjson
import pytest

from tidelog import App, ObserverContext, ReplyTimeout, Retry
from tidelog.testing import Harness
from tidelog_events.codec import decode_transition, encode_transition
from tidelog_events.wire import to_wire

TAGS = ("vip", ("customer", "42"))


async def greet(name: str) -> str:
    return f"hello {name}"


@pytest.fixture
def app():
    app = App()
    declared = app.job("greet", retry=Retry(max_attempts=3))(greet)
    app.schedule("default/nightly", "0 3 * * *", declared.job(name="Zoë"), tags=TAGS)
    return app


@pytest.fixture
async def handed_out(app):
    """Each record, schedule and event with a payload that a test or an observer gets."""
    observed = []

    @app.observer("watch", types=["enqueued"], start="beginning")
    async def watch(ctx: ObserverContext) -> None:
        observed.extend([ctx.transition, await ctx.job()])

    async with Harness(app) as h:
        job_id = await h.enqueue("greet", {"name": "Zoë"}, tags=TAGS, retry=Retry(max_attempts=3))
        await h.run_due()
        assert len(observed) == 2
        records = [h.job(job_id), *h.jobs(), h.assert_state(job_id, "Succeeded"), await h.client.get(job_id)]
        events = [event for event in (*h.history(job_id), *h.transitions()) if hasattr(event, "payload")]
        return [*records, *h.schedules(), *events, *observed]


def test_payloads_are_plain_bytes_and_tags_are_tuples(handed_out):
    for each in handed_out:
        assert orjson.loads(each.payload) == {"name": "Zoë"}
        assert each.tags + ("more",) == (*TAGS, "more")  # noqa: RUF005
        assert json.dumps(each.tags) == '["vip", ["customer", "42"]]'
    assert orjson.loads(handed_out[0].output) == "hello Zoë"


def test_they_are_written_as_on_the_log(handed_out):
    for each in handed_out:
        document = to_wire(each)
        assert (document["payload"], document["tags"]) == ({"name": "Zoë"}, ["vip", {"customer": "42"}])
        assert "job_tags" not in document
        assert pickle.loads(pickle.dumps(each)) == copy.deepcopy(each) == each  # noqa: S301
        if hasattr(each, "TYPE"):
            assert decode_transition(encode_transition(each)) == each


def test_the_payload_of_a_request_is_plain_bytes():
    assert orjson.loads(App().job("greet")(greet).job(name="Ada").payload) == {"name": "Ada"}


def test_a_test_may_raise_a_reply_timeout():
    error = ReplyTimeout("x", job_id=None, command_id="c", partition=0, timeout=1)
    assert str(error).endswith("partition 0.")
