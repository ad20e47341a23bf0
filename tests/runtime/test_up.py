"""When `tidelog up` says that it is up."""

import pytest
from tests.cli.running import SHOP, Installation

TAKEOVERS = """
import asyncio
import os
import sys

from tidelog.cli import roles
from tidelog.roles.engine import processor

roles._READY_SECONDS = {patience}
take_over = processor.take_over


async def reported_take_over(*arguments):
    os.write(2, b"The takeover begins.\\n")
    while os.path.exists("stuck"):
        await asyncio.sleep(0.05)
    term = await take_over(*arguments)
    os.write(2, b"Taken over. Monitor imported: %r\\n" % ("tidelog.monitor.serving" in sys.modules))
    return term


processor.take_over = reported_take_over
"""


def report_takeovers(installation: Installation, patience: float = 3_600) -> None:
    (installation.folder / "shop.py").write_text(SHOP + TAKEOVERS.format(patience=patience), encoding="utf-8")


@pytest.mark.new_interpreters
def test_up_is_up_when_its_engine_serves_or_stands_by(embedded: Installation) -> None:
    installation = embedded.having(partitions="1")
    report_takeovers(installation)
    with installation.start("up", "shop:app", "--port", "0") as first:
        line = first.expect("Tidelog is up")
        assert "Taken over. Monitor imported: False\n" in first.said[: first.said.index(line)]
        server_log = (installation.folder / "postgres/data/log").read_text(encoding="utf-8")
        assert server_log.count("ready to accept connections") == 1
        with installation.start("up", "shop:app", "--no-monitor") as second:
            second.expect("Tidelog is up")
            second.stop()
        first.stop()


def test_a_slow_takeover_does_not_keep_up_from_starting(installation: Installation) -> None:
    report_takeovers(installation, patience=0)
    (installation.folder / "stuck").touch()
    with installation.start("up", "shop:app", "--no-monitor") as up:
        up.expect("still taking over")
        up.expect("Tidelog is up")
        (installation.folder / "stuck").unlink()
        up.stop()


def test_up_can_be_stopped_before_it_is_up(installation: Installation) -> None:
    report_takeovers(installation)
    (installation.folder / "stuck").touch()
    with installation.start("up", "shop:app", "--port", "0") as up:
        up.expect("The takeover begins.")
        up.popen.terminate()
        up.expect("Received SIGTERM")
        (installation.folder / "stuck").unlink()
        assert up.end() == 0
