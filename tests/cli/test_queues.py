"""`queues`, `pause`, `resume` and `limit`."""

from typing import Any

from tests.cli.running import Installation


def queue(running: Installation, name: str) -> dict[str, Any]:
    """One queue in the document of `tidelog queues`."""
    [named] = [entry for entry in running.json("queues")["queues"] if entry["queue"] == name]
    assert isinstance(named, dict)
    return named


def test_a_queue_is_paused_and_resumed(running: Installation) -> None:
    running.enqueue("greet", "stopped/1")  # a queue without jobs and settings is not listed
    done = running.run("pause", "stopped", "--actor", "\x1b[2Jann")
    assert (done.exit_code, done.stdout) == (0, "Ok\n")
    paused = queue(running, "stopped")
    assert (paused["paused"], paused["paused_by"]) == (True, "\x1b[2Jann")
    assert r"by \x1b[2Jann" in running.run("queues").stdout
    assert running.json("resume", "stopped") == {"result": "Ok", "queue": "stopped"}
    assert queue(running, "stopped")["paused"] is False


def test_the_limit_of_a_queue(running: Installation) -> None:
    running.enqueue("greet", "narrow/1")
    for text, limit in (("3", 3), ("none", None)):
        assert running.json("limit", "narrow", text) == {"result": "Ok", "queue": "narrow", "limit": limit}
        assert queue(running, "narrow")["concurrency_limit"] == limit


def test_jobs_are_counted_by_state(running: Installation) -> None:
    for key in ("a", "b"):
        running.enqueue("w", f"deep/{key}", None, "--delay", "3600")
    running.run("cancel", "deep/a")
    depths = queue(running, "deep")["depths"]
    assert len(depths) == 7
    assert {state: count for state, count in depths.items() if count} == {"Scheduled": 1, "Cancelled": 1}


def test_fair_turns_a_rate_for_each_key_and_a_timed_pause(running: Installation) -> None:
    assert running.json("fair", "tenants", "on") == {"result": "Ok", "queue": "tenants", "fair": True}
    running.run("rate", "tenants", "10/min", "--per-key")
    running.run("pause", "tenants", "--for", "1h")
    found = queue(running, "tenants")
    assert (found["fair"], found["key_rate_limit"], found["rate_limit"]) == (True, 10, None)
    assert f"until {found['paused_until']}" in running.run("queues").stdout
    assert running.run("fair", "tenants", "maybe").exit_code == 2
    assert running.run("pause", "tenants/1", "--for", "1h").exit_code == 2
    options = ("--order-key", "a", "--concurrency-key", "b", "--expires-in", "5m")
    running.enqueue("greet", "tenants/1", None, *options, "--due", "2999-01-01T00:00:00Z")
    job = running.job("tenants/1")
    assert (job["order_key"], job["concurrency_key"], job["deadline"]) == ("a", "b", "2999-01-01T00:05:00Z")
    refused = running.run("skip", "tenants/1")
    assert (refused.exit_code, "cannot be skipped" in refused.stderr) == (1, True)
