"""`tidelog keys`."""

import pytest
from tests.cli.running import Installation


def listed(running: Installation, *arguments: str) -> dict[str, dict]:
    return {each["key"]: each for each in running.json("keys", *arguments)["keys"]}


def test_keys_are_listed_with_their_jobs_and_controls(running: Installation) -> None:
    running.run("fair", "plans", "on")
    for number, key in enumerate(["acme", "acme", "\u202eglobex"]):
        running.enqueue("w", f"plans/{number}", None, "--concurrency-key", key)
    running.enqueue("w", "plans/later", None, "--concurrency-key", "acme", "--delay", "3600")
    values = "--limit", "20", "--rate", "100/min", "--burst", "10", "--weight", "5"
    done = running.json("keys", "plans", "--key", "acme", *values, "--actor", "ann")
    assert done == {"result": "Ok", "queue": "plans", "key": "acme"}
    running.run("keys", "plans", "--key", "idle", "--pause", "--for", "1h", "--actor", "bob")
    keys = listed(running, "plans")
    assert [(key, each["waiting"], each["due"]) for key, each in keys.items()] == [
        ("acme", 3, 2),
        ("\u202eglobex", 1, 1),
        ("idle", 0, 0),
    ]
    assert keys["acme"]["rate"] == {"limit": 100, "window_seconds": 60, "burst": 10}
    assert (keys["acme"]["set_by"], keys["idle"]["pauses"][0]["paused_by"]) == ("ann", "bob")
    table = running.run("keys", "plans").stdout
    assert "limit 20, rate 100/min burst 10, weight 5" in table
    assert f"paused by bob until {keys['idle']['pauses'][0]['paused_until']}" in table
    assert "\u202e" not in table
    assert "these are 1 of 3 keys" in running.run("keys", "plans", "--top", "1").stderr

    running.run("keys", "plans", "--key", "acme", "--rate", "none")
    running.run("keys", "plans", "--key", "idle", "--resume")
    keys = listed(running, "plans")
    assert [keys["acme"][name] for name in ("limit", "rate", "weight")] == [20, None, 5]
    assert "idle" not in keys


def test_a_key_is_paused_in_all_queues(running: Installation) -> None:
    running.enqueue("w", "suspended/1", None, "--concurrency-key", "initech")
    running.run("keys", "--all-queues", "--key", "initech", "--pause", "--actor", "ann")
    running.enqueue("w", "suspended-too/1", None, "--concurrency-key", "initech", "--delay", "3600")
    running.enqueue("w", "suspended/2", None, "--concurrency-key", "paying")
    counts = {key: (each["waiting"], each["due"]) for key, each in listed(running, "--all-queues").items()}
    assert counts == {"initech": (2, 1)}
    assert "paused in all queues by ann" in running.run("keys", "suspended").stdout
    here = running.run("keys", "suspended", "--key", "initech", "--resume")
    assert "still holds its jobs in all queues" in here.stderr
    assert running.json("keys", "--all-queues", "--key", "initech", "--resume")["still_paused"] == []
    assert listed(running, "suspended")["initech"]["pauses"] == []


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("--key a --pause", "Name either a queue or --all-queues"),
        ("wrong --pause", "Name the key with --key"),
        ("wrong --key a --for 1h", "--for needs --pause"),
        ("wrong --key a --pause --resume", "either --pause or --resume"),
        ("--all-queues --key a --limit 1", "applies to one queue"),
        ("wrong --key a --limit 1O", "The limit is '1O'"),
        ("wrong --key a --rate 100 --pause", "rate is '100'"),
        ("wrong --key a --burst 3", "--burst needs a --rate"),
        ("wrong --key a --weight 0 --pause", "weight must be at least 1"),
    ],
)
def test_a_mistake_changes_nothing(running: Installation, arguments: str, cause: str) -> None:
    refused = running.run("keys", *arguments.split())
    assert refused.exit_code != 0
    assert cause in refused.stderr
    assert "There is no queue wrong" in running.run("keys", "wrong").stderr
