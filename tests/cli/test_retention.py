"""The retention of the log: its command, its setting, and what `doctor` says about it."""

import asyncio
import random
import re

import psycopg

from tidelog.log.address import open_log
from tidelog.log.port import NewRecord, TopicPartition

DAY = 86_400
HISTORY = ("tidelog.transitions", "tidelog.observer-dead-letters")


def retention(installation, *arguments):
    [seconds] = {installation.json("retention", *arguments)["retention_seconds"][name] for name in HISTORY}
    return seconds


def test_only_the_command_and_the_setting_change_it(installation):
    assert retention(installation) is None
    assert retention(installation, "90d") == 90 * DAY
    assert installation.run("init").exit_code == 0
    assert re.search(r"tidelog\.transitions +90 d", installation.run("retention").stdout)
    for wrong, message in (("3650", "needs a unit"), ("5m", "at least 1h"), ("1y", "years in days")):
        result = installation.run("retention", wrong)
        assert (result.exit_code, message in result.stderr) == (2, True)
    assert "TIDELOG_LOG_RETENTION" in installation.having(log_retention="90").run("init").stderr
    assert retention(installation) == 90 * DAY

    configured = installation.having(log_retention="30d")
    assert configured.run("init").exit_code == 0
    assert retention(installation) == 30 * DAY
    assert "will apply it again" in configured.run("retention", "60d").stderr
    assert installation.having(log_retention="forever").run("init").exit_code == 0
    assert retention(installation) is None


def test_old_events_are_deleted_once_engines_and_projectors_have_passed_them(installation, postgres_dsn):
    async def write():
        async with await open_log(postgres_dsn) as log:
            producer, rng = await log.producer(), random.Random(1)  # noqa: S311
            for age in (3, 0):
                records = [NewRecord(HISTORY[0], 0, b"k", rng.randbytes(1_000)) for _ in range(100)]
                await producer.append(records, timeout=30)
                await log.session.fetch(
                    "UPDATE tidelog_log.blocks SET appended_at = appended_at - $1", age * DAY * 1_000
                )

    async def first_offset():
        async with await open_log(postgres_dsn) as log:
            await log.clean()
            return await log.start_offset(TopicPartition(HISTORY[0], 0))

    def growth():
        [finding] = installation.json("doctor", "--only", "growth")["findings"]
        return finding["message"]

    asyncio.run(write())
    assert re.search(
        r"about 20\d.\d kB, 10\d.\d kB of them from the last 24 h.* 3.0 MB more each month", growth()
    )
    assert retention(installation, "4d") == 4 * DAY
    assert re.search(r"keeps events for 4 d: at this rate 40\d.\d kB in all", growth())
    assert retention(installation, "2d") == 2 * DAY
    assert asyncio.run(first_offset()) == 0
    with psycopg.connect(postgres_dsn) as connection:
        connection.execute(
            "INSERT INTO tidelog_log.reported_offsets SELECT id, reader, 200"
            " FROM tidelog_log.partitions, unnest(ARRAY['tidelog-engine', 'tidelog-projector']) reader"
        )
    assert asyncio.run(first_offset()) == 100
