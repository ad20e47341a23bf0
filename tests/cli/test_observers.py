"""`tidelog observe`, `tidelog observers`, and observers in `tidelog up`."""

import asyncio
from typing import Any

from tests.cli.running import SECONDS, Installation
from tests.providers.waiting import wait_until
from tests.roles.observer.stage import START

from tidelog.log.address import open_log
from tidelog.log.port import NewRecord, TopicPartition
from tidelog.log.topics import Topics
from tidelog.observer.dead_letters import DeadLetter


def status(installation: Installation, observer_id: str = "watch") -> dict[str, Any]:
    """One observer in the document of `tidelog observers`."""
    observers = installation.json("observers")["observers"]
    [observer] = [one for one in observers if one["observer"] == observer_id]
    assert isinstance(observer, dict)
    return observer


async def put_dead_letter(installation: Installation, event: bytes) -> None:
    """Write a dead letter, as the observer does."""
    letter = DeadLetter("watch", event, 0, 0, 0, "ValueError: no", "ValueError: no", 10, START)
    async with await open_log(installation.variables["TIDELOG_LOG"]) as log:
        record: NewRecord = letter.record(TopicPartition(Topics().observer_dead_letters, 0))
        await (await log.producer()).append([record], timeout=SECONDS)


def test_an_observer_that_blocks_does_not_affect_others(running: Installation) -> None:
    """Engine, worker and the other observer continue, although all of them are in one process."""
    running.enqueue("greet", "sticky/blocks")
    wait_until((running.folder / "stuck").exists)
    running.enqueue("greet", "greetings/continues", {"name": "ann"})
    assert running.ended("greetings/continues")["state"] == "Succeeded"
    wait_until(lambda: status(running)["lag_events"] == 0)
    watch, blocked = status(running), status(running, "stuck")
    assert (watch["processes"], watch["dead_letters"], watch["lag_seconds"]) == (1, 0, 0)
    assert (blocked["processes"], blocked["dead_letters"]) == (1, 0)
    assert blocked["lag_events"] != 0


def test_observe_delivers_events_and_dead_letters(installation: Installation) -> None:
    watched = installation.folder / "watched.txt"
    with (
        installation.start("observe", "shop:app", "--observer", "watch") as observe,
        installation.start("engine"),
        installation.start("worker", "shop:app", "--queues", "watched"),
    ):
        observe.expect("starts partitions 0-2 at offset 0")
        installation.enqueue("greet", "watched/a", {"name": "ann"})
        wait_until(lambda: watched.exists() and watched.read_text())
        assert watched.read_text() == "watched/a {'name': 'ann'}\n"

        asyncio.run(put_dead_letter(installation, b"{"))
        assert "ValueError: no" in installation.run("observers").stdout
        assert "watch has 1 dead letter" in installation.run("doctor", "--only", "observers").stdout
        answer = {"result": "Ok", "observer": "watch", "dead_letters": 1}
        assert installation.json("observers", "redrive", "watch", "--actor", "ann") == answer
        assert "Requested by ann" in observe.expect("redrives its dead letters up to offset")
        observe.expect("writes it to the dead letters")  # it still cannot be read
        refused = installation.run("observers", "forget", "watch")
        assert (refused.exit_code, refused.stdout) == (1, "Running\n")
        observe.stop()

    assert status(installation)["processes"] == 0
    assert installation.run("doctor", "--only", "observers").exit_code == 0
    answer = {"result": "Ok", "observer": "watch", "next_offsets": [0, 0, 0]}
    assert installation.json("observers", "seek", "watch", "beginning") == answer
    assert installation.run("observers", "seek", "watch", "tomorrow").exit_code == 2
    forgotten = installation.run("observers", "forget", "watch")
    assert (forgotten.exit_code, forgotten.stdout) == (0, "Ok\n")
    assert "begins at its declared start" in forgotten.stderr
    assert [each["observer"] for each in installation.json("observers")["observers"]] == ["stuck"]
    for command in ("forget", "redrive"):
        missing = installation.run("observers", command, "watch")
        assert (missing.exit_code, missing.stdout) == (1, "NotFound\n")
