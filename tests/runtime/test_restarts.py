"""`--reload`, `--max-jobs` and `--max-memory`."""

import json

import pytest
import typer
from tests.providers.waiting import wait_until

from tidelog.cli.options import parse_size

APP = """\
import asyncio
import os
from pathlib import Path

from tidelog import App

app = App()
leaked = []


@app.job("work")
async def work(megabytes: int = 0, waits: bool = False):
    leaked.append(b"x" * megabytes * 1_000_000)
    if waits:
        Path("began").touch()
        await asyncio.sleep(3600)
    return ["first", os.getpid()]
"""


def test_reload_returns_running_jobs_and_survives_an_error_in_the_code(installation):
    code = installation.folder / "shop.py"
    code.write_text(APP)
    with installation.start("up", "shop:app", "--reload", "--no-monitor", "--log-format", "json") as up:
        up.expect("Tidelog is up")
        installation.enqueue("work", "default/slow", {"waits": True}, "--max-attempts", "1")
        wait_until((installation.folder / "began").exists)
        for ignored in (".#shop.py", "notes.txt"):
            (installation.folder / ignored).touch()
        code.write_text("def broken(")
        assert json.loads(up.expect("Restarting."))["message"] == "shop.py changed. Restarting."
        up.expect("SyntaxError")
        up.expect("It starts again when a file changes.")
        code.write_text(APP.replace("first", "second").replace("3600", "0"))
        job = installation.ended("default/slow")
        assert (job["output"][0], job["returned"]) == ("second", 1)
        up.stop()
    assert [json.loads(line)["message"][:16] for line in up.said].count("Received SIGTERM") == 1


@pytest.mark.long
def test_workers_retire_at_their_limits_and_are_replaced(running):
    (running.folder / "leaky.py").write_text(APP)
    for key in "abc":
        running.enqueue("work", f"leaky/{key}", {})
    options = ("--processes", "1", "--max-jobs", "2", "--max-memory", "400MB")
    with running.start("worker", "leaky:app", "--queues", "leaky", *options) as worker:
        a, b, c = (running.ended(f"leaky/{key}") for key in "abc")
        assert a["output"] == b["output"] != c["output"]
        assert [job["attempt"] for job in (a, b, c)] == [1, 1, 1]
        worker.stop()
    assert "ERROR" not in "".join(worker.said)

    with running.start("worker", "leaky:app", "--queues", "leaky", "--max-memory", "250MB") as worker:
        running.enqueue("work", "leaky/small", {})
        small = running.ended("leaky/small")
        running.enqueue("work", "leaky/leaks", {"megabytes": 250})
        worker.expect("which is over its limit of 250.0 MB")
        assert worker.end() == 5
    assert running.ended("leaky/leaks")["output"] == small["output"]


def test_sizes_need_a_unit():
    sizes = {"512MB": 512_000_000, "512m": 512_000_000, "1.5 GiB": 3 * 2**29, "512Mi": 2**29}
    assert {text: parse_size(text) for text in sizes} == sizes
    for text in ("512", "0MB", "-1G", "lots", "1e3MB"):
        with pytest.raises(typer.BadParameter, match="such as 512MB"):
            parse_size(text)
