"""`App.queue`: its mistakes, and its limits in the harness."""

import asyncio

import pytest

from tidelog import App, DefinitionError, InvalidCommand
from tidelog.testing import SyncHarness, WorkerSettings


@pytest.fixture
def app():
    app = App()

    @app.job("send", queue="mail")
    async def send() -> None:
        await asyncio.sleep(10)

    return app


def started(h, keys):
    """Run one job for each key. Returns the second at which each started."""
    job_ids = [h.enqueue("send", queue="mail", concurrency_key=key) for key in keys]
    began = h.now
    h.run_until_idle()
    leases = {each.job_id: each.at for each in h.transitions() if each.TYPE == "leased"}
    return [round(leases[job_id] / 1e6 - began.timestamp()) for job_id in job_ids]


@pytest.mark.parametrize(
    ("limits", "seconds"),
    [
        ({}, [0, 0, 0]),
        ({"limit": 2}, [0, 0, 10]),
        ({"key_limit": 1}, [0, 10, 0]),
        ({"rate": "2/min"}, [0, 30, 60]),
        ({"rate": "3/min"}, [0, 0, 20]),
        ({"rate": "0.05/s"}, [0, 20, 40]),
        ({"rate": "2/min burst 2"}, [0, 0, 30]),
        ({"key_rate": "1/20s"}, [0, 20, 0]),
        ({"limit": 1, "fair": True}, [0, 20, 10]),
    ],
)
def test_the_harness_has_the_limits_from_its_start(app, limits, seconds):
    app.queue("mail", **limits)
    with SyncHarness(app) as h:
        assert started(h, "aab") == seconds


@pytest.mark.parametrize("rate", [{"limit": "10/min"}, {"limit": 10, "per": 60}], ids=str)
def test_an_override_without_a_burst_keeps_its_number_in_every_window(app, rate):
    with SyncHarness(app) as h:
        h.set_rate_limit("mail", **rate)
        seconds = started(h, "a" * 12)
    assert (seconds[9] < 60, seconds[10]) == (True, 61)


def test_a_whole_rate_takes_no_window_beside_it(app):
    with SyncHarness(app) as h, pytest.raises(InvalidCommand, match="leave out per and burst"):
        h.set_rate_limit("mail", "10/min", per=60)


def test_an_override_is_given_up(app):
    app.queue("mail", limit=2)
    with SyncHarness(app) as h:
        h.set_concurrency_limit("mail", 1)
        assert started(h, "abc") == [0, 10, 20]
        h.reset_limits("mail")
        assert started(h, "abc") == [0, 0, 10]


@pytest.mark.parametrize(
    ("name", "limits", "words"),
    [
        ("a/b", {}, "queue name 'a/b' must be"),
        ("mail", {"limit": 0}, "limit must be at least 1"),
        ("mail", {"limit": True}, "limit must be an integer"),
        ("mail", {"key_limit": "3"}, "key_limit must be an integer"),
        ("mail", {"rate": 100}, 'rate is 100; write for example "100/min"'),
        ("mail", {"rate": "0/s"}, "must be at least 1"),
        ("mail", {"rate": "0.0/s"}, "must be at least 1"),
        ("mail", {"rate": "0.5/0s"}, "must be"),
        ("mail", {"rate": "1.2.3/s"}, "rate is '1.2.3/s'"),
        ("mail", {"rate": "1/90d"}, "must be at most"),
        ("mail", {"key_rate": "1/s burst"}, "key_rate is '1/s burst'"),
        ("mail", {"key_rate": "1/s burst 0"}, "burst must be at least 1"),
        ("mail", {"fair": "yes"}, "fair must be true or false"),
    ],
)
def test_a_mistake_is_refused_at_once(app, name, limits, words):
    with pytest.raises(DefinitionError, match=words):
        app.queue(name, **limits)


def test_only_an_equal_declaration_may_be_repeated(app):
    app.queue("mail", limit=3, rate="60/min")
    app.queue("mail", limit=3, rate="60/60s")
    with pytest.raises(DefinitionError, match="differ in rate, fair"):
        app.queue("mail", limit=3, fair=True)


def test_a_misspelt_queue_is_refused_unless_both_names_are_meant(app):
    app.queue("mial", limit=3)
    with pytest.raises(DefinitionError, match="'mail' would run without limits"):
        SyncHarness(app)
    SyncHarness(app, worker=WorkerSettings(queues=("mail", "mial"))).close()
    app.queue("mail")
    SyncHarness(app).close()


def test_another_queue_without_a_job_type_gets_a_warning(app, caplog):
    app.queue("mail-bulk", limit=3)
    SyncHarness(app).close()
    assert "The queue mail-bulk has limits, but no job type uses it" in caplog.text
