"""`schedules`, `schedule`, `trigger`, `unschedule`, and the schedules that applications declare."""

import asyncio
import re
import signal
from pathlib import Path
from typing import Any

import pytest
from tests.cli.running import Installation
from tests.projections.story import Story, batch_of
from tests.projections.tables import Rows, Tables
from tests.providers.waiting import wait_until

from tidelog.client.building.schedule import Schedule
from tidelog.client.client import Client
from tidelog.log.address import open_log
from tidelog.log.topics import Topics
from tidelog_events.limits import Limits
from tidelog_events.roster_commands import DeclareLimits
from tidelog_events.zones import ZoneDatabase
from tidelog_projections.projection import Projection

NEW_YEAR = "0 0 1 1 *"


def put(installation: Installation, schedule: Schedule) -> None:
    """Create a schedule with the client."""

    async def call() -> None:
        async with (
            await open_log(installation.variables["TIDELOG_LOG"]) as log,
            Client.open(log, Topics()) as client,
        ):
            await client.put_schedule(schedule, actor="ann")

    asyncio.run(call())


def listed(installation: Installation, queue: str) -> list[dict[str, Any]]:
    """The schedules of a queue in the document of `tidelog schedules`."""
    schedules: list[dict[str, Any]] = installation.json("schedules", "--queue", queue)["schedules"]
    return schedules


def test_schedules_are_listed_with_their_next_due_time(running: Installation) -> None:
    put(running, Schedule("listed/new-year", NEW_YEAR, "greet", {"name": "Ann"}, time_zone="Asia/Kathmandu"))
    put(running, Schedule("elsewhere/other", "0 12 1 7 *", "greet"))
    [new_year] = listed(running, "listed")
    assert new_year["next_due"].endswith("-12-31T18:15:00Z")
    assert (new_year["payload"], new_year["put_by"]) == ({"name": "Ann"}, "ann")
    shown = running.run("schedules", "--queue", "listed").stdout
    assert re.search(r"listed/new-year .*-01-01T00:00:00\+05:45 .*-12-31T18:15:00Z", shown)
    assert "overdue" not in shown


def test_a_schedule_is_triggered(running: Installation) -> None:
    put(running, Schedule("triggered/by-hand", NEW_YEAR, "greet", {"name": "Ann"}))
    done = running.run("trigger", "triggered/by-hand", "--actor", "bob")
    job_id = done.stdout.strip()
    assert job_id.startswith("triggered/by-hand@trigger-")
    assert running.json("history", job_id)["transitions"][0]["actor"] == "bob"
    assert [schedule["last_job_id"] for schedule in listed(running, "triggered")] == [job_id]
    again = running.json("trigger", "triggered/by-hand")
    assert (again["result"], again["schedule_id"]) == ("Triggered", "triggered/by-hand")
    assert again["job_id"] != job_id


def test_a_schedule_is_shown_and_removed(running: Installation) -> None:
    put(running, Schedule("shown/new-year", NEW_YEAR, "\x1b[31mred", tags=["a", {"b": "c"}]))
    shown = running.run("schedule", "shown/new-year").stdout
    assert "\x1b" not in shown
    assert re.search(r"^wire_name +\\x1b\[31mred *$", shown, re.MULTILINE)
    assert re.search(r"^tags +a b=c *$", shown, re.MULTILINE)
    found = running.json("schedule", "shown/new-year")
    assert (found["cron"], found["skips"]) == (NEW_YEAR, [])
    done = running.run("unschedule", "shown/new-year", "--actor", "ann")
    assert (done.exit_code, done.stdout) == (0, "Ok\n")
    assert listed(running, "shown") == []
    for command in ("schedule", "unschedule", "trigger"):
        missing = running.run(command, "shown/new-year")
        assert (missing.exit_code, missing.stdout) == (1, "ScheduleNotFound\n")


def test_retire_refuses_an_unknown_name_and_an_application_that_has_just_declared(
    running: Installation,
) -> None:
    async def declare() -> None:
        async with (
            await open_log(running.variables["TIDELOG_LOG"]) as log,
            Client.open(log, Topics()) as client,
        ):
            await client.execute(DeclareLimits(actor="app news", queues={"letters": Limits(limit=1)}))

    asyncio.run(declare())
    for name, result in (("nesw", "NotFound"), ("news", "MayRun")):
        done = running.run("retire", name)
        assert (done.exit_code, done.stdout) == (1, f"{result}\n")


def test_the_errors_of_schedules_are_shown(installation: Installation) -> None:
    story = Story()
    story.do("put_schedule", schedule_id="q/late", cron="0 * * * *", wire_name="w")
    story.do("put_schedule", schedule_id="q/lost", cron="0 * * * *", time_zone="Europe/Oslo", wire_name="w")
    story.state.schedule_index.zones = ZoneDatabase("a release without Oslo", {"UTC": "UTC"})
    story.pass_time(2 * 3_600)

    async def project() -> None:
        async with await Projection.connect(installation.variables["TIDELOG_POSTGRES"]) as projection:
            await projection.apply(batch_of(story.events))

    asyncio.run(project())
    shown = installation.having(log="embedded:missing").run("schedules")
    assert re.search(r"^q/late .*q/late@20260101T020000Z +Scheduled +0 +overdue", shown.stdout, re.MULTILINE)
    assert re.search(r"^q/lost .* 0 +.*Europe/Oslo", shown.stdout, re.MULTILINE)
    assert "the result may be outdated" in shown.stderr


CLOCKS = """\
from tidelog import App, every

app = App(name="clocks")


@app.job("tick", queue="clocks")
async def tick() -> None:
    pass


app.schedule("clocks/second", every(seconds=1), tick.job())
"""
"""An application with a schedule that ticks every second."""


def declare(folder: Path, more: str = "") -> None:
    """Write the application `clocks`."""
    (folder / "clocks.py").write_text(CLOCKS + more, encoding="utf-8")


TICKS = """
SELECT extract(epoch FROM due_time)::bigint AS tick FROM jobs
UNION ALL SELECT extract(epoch FROM tick)::bigint FROM schedule_skips ORDER BY tick
"""


@pytest.mark.long
def test_a_restart_after_sigkill_loses_and_repeats_no_tick(installation: Installation) -> None:
    def rows(query: str) -> Rows:
        async def read() -> Rows:
            async with Tables.of(installation.variables["TIDELOG_POSTGRES"]) as tables:
                return await tables.rows(query)

        return asyncio.run(read())

    declare(installation.folder, 'app.schedule("clocks/yearly", "0 0 1 1 *", tick.job())\n')
    with installation.start("up", "clocks:app") as process:
        process.expect("Declared schedules in place: 2")
        wait_until(lambda: len(rows(TICKS)) >= 2)
        process.signal(signal.SIGKILL)
        process.end()
    before = len(rows(TICKS))
    declare(installation.folder)
    with installation.start("up", "clocks:app") as process:
        process.expect("Removed the schedule clocks/yearly")
        wait_until(lambda: len(rows(TICKS)) >= before + 3)
        process.stop()
    ticks = [row["tick"] for row in rows(TICKS)]
    assert ticks == list(range(ticks[0], ticks[0] + len(ticks)))
    # The second start did not change the schedule.
    puts = rows("SELECT actor, target FROM audit WHERE action = 'put_schedule' ORDER BY target")
    assert [tuple(row.values()) for row in puts] == [
        ("app clocks", "clocks/second"),
        ("app clocks", "clocks/yearly"),
    ]
