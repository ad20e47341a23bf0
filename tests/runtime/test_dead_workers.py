"""A dead worker gets no job, on both logs."""

from __future__ import annotations

import asyncio
import signal
from uuid import uuid4

import pytest
from tests.cli.running import SECONDS, Installation, wait_until

from tidelog.log.address import open_log
from tidelog.log.port import TopicPartition
from tidelog.log.topics import Topics
from tidelog_events.identity import partition_of

APP = """\
import os

from tidelog import App, Retry

app = App()


@app.job("once", queue="mail", retry=Retry(max_attempts=1))
def once() -> int:
    return os.getpid()
"""


@pytest.fixture(params=["postgres", "kafka"])
def site(request, installation: Installation) -> Installation:
    (installation.folder / "mailing.py").write_text(APP, encoding="utf-8")
    if request.param == "kafka":
        address = request.getfixturevalue("kafka").address
        installation = installation.having(log=f"kafka://{address}", prefix=f"test-{uuid4().hex}")
        assert installation.run("init").exit_code == 0
    return installation


async def until_watched(site: Installation) -> None:
    """Wait until a worker's long poll has ended, and it watches the queue."""
    commands = Topics(site.variables.get("TIDELOG_PREFIX", "tidelog")).commands
    async with asyncio.timeout(SECONDS), await open_log(site.variables["TIDELOG_LOG"]) as log:
        reader = await log.reader(
            {TopicPartition(commands, partition_of("mail", await log.partitions(commands))): 0}
        )
        while not any(b'"watch":true' in each.value for each in await reader.read(max_records=99, timeout=1)):
            pass
        await reader.close()


@pytest.mark.parametrize("blow", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_a_worker_that_was_idle_when_it_died_gets_no_job(site: Installation, blow) -> None:
    with site.start("engine"):
        site.enqueue("nothing", "other/first", None, "--timeout", str(SECONDS))
        with site.start("worker", "mailing:app") as victim:
            asyncio.run(until_watched(site))
            victim.signal(blow)
            site.enqueue("once", "mail/k", None, "--timeout", str(SECONDS))
            with site.start("worker", "mailing:app"):
                wait_until(lambda: "succeeded" in site.events("mail/k", "--from-log"))
            victim.signal(signal.SIGKILL)
    assert site.events("mail/k", "--from-log") == ["enqueued", "leased", "succeeded"]
