"""What programs of earlier releases did, and a list of names cannot show."""

from __future__ import annotations

import copy
import dataclasses
import json
import pickle
import pprint

import orjson
import pytest
from tests.cli.running import Installation

from tidelog import App, JobContext, JobRecord, ObserverContext, ReplyTimeout, Retry, Settings, SettingsError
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


def test_they_are_still_written_as_on_the_log(handed_out):
    for each in handed_out:
        document = to_wire(each)
        assert (document["payload"], document["tags"]) == ({"name": "Zoë"}, ["vip", {"customer": "42"}])
        assert "job_tags" not in document
        assert pickle.loads(pickle.dumps(each)) == copy.deepcopy(each) == each  # noqa: S301
        if hasattr(each, "TYPE"):
            assert decode_transition(encode_transition(each)) == each


def test_records_schedules_and_events_work_as_dataclasses(handed_out):
    for each in handed_out:
        values = dataclasses.asdict(each)
        assert (values["wire_name"], values["tags"]) == ("greet", TAGS)
        assert values["retry"] == {"max_attempts": 3, "delays": None}
        assert dataclasses.replace(each, wire_name="other").wire_name == "other"
        assert "greet" in pprint.pformat(each)
    assert "payload" in [field.name for field in dataclasses.fields(JobRecord)]


async def test_stand_in_overrides_the_client_and_names_its_successor(app):
    client = Harness(app).client
    with pytest.warns(DeprecationWarning, match="App.override_client") as warnings:
        assert app.stand_in(client) is None
    assert warnings[0].filename == __file__
    async with app.client() as opened:
        assert opened is client


async def test_no_output_is_raised_if_an_output_does_not_come(app):
    with pytest.warns(DeprecationWarning, match="WaitTimeout") as warnings:
        from tidelog.handler.context import NoOutput
    assert warnings[0].filename == __file__

    @app.job("read")
    def read(ctx: JobContext) -> str:
        try:
            return ctx.dependency_output_blocking("default/unknown", timeout=1)
        except NoOutput:
            return "none"

    async with Harness(app) as h:
        job_id = await h.enqueue("read", {})
        await h.advance(2)
        h.assert_output(job_id, "none")


def test_a_test_may_raise_a_reply_timeout():
    error = ReplyTimeout("x", job_id=None, command_id="c", partition=0, timeout=1)
    assert str(error).endswith("partition 0.")


async def runs_with_one_key_every_other_day(app):
    async with Harness(app, schedules=False) as h:
        for _ in range(3):
            await h.enqueue("greet", {"name": "Ada"}, key="today")
            await h.advance(2 * 86_400)
        return sum(event.TYPE == "succeeded" for event in h.transitions())


async def test_the_harness_follows_the_setting_remember_and_no_other(app, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TIDELOG_KAFKA_CA_FILE", "missing.pem")
    assert await runs_with_one_key_every_other_day(app) == 1
    (tmp_path / "tidelog.toml").write_text('remember = "2d"')
    assert await runs_with_one_key_every_other_day(app) == 2
    monkeypatch.setenv("TIDELOG_REMEMBER", "1s")
    assert await runs_with_one_key_every_other_day(app) == 3
    monkeypatch.setenv("TIDELOG_REMEMBER", "soon")
    with pytest.raises(SettingsError, match="TIDELOG_REMEMBER"):
        Harness(app)


async def test_the_harness_follows_settings_that_the_application_was_given():
    app = App(Settings(remember=1))
    app.job("greet")(greet)
    assert await runs_with_one_key_every_other_day(app) == 3


def test_stats_says_that_it_is_not_needed_and_runs_until_it_is_stopped(tmp_path):
    installation = Installation(tmp_path)
    with installation.start("stats", "--log-level", "info") as process:
        process.expect("no longer needed")
        assert process.popen.poll() is None
        process.stop()
    assert "stats" not in installation.run("--help").stdout


def test_the_payload_of_a_request_is_plain_bytes():
    assert orjson.loads(App().job("greet")(greet).job(name="Ada").payload) == {"name": "Ada"}
