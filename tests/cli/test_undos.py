"""Undos with real processes: `tidelog check`, the audit, and a release that has lost the handler."""

import sys

import orjson
from tests.cli.running import Installation
from tests.providers.waiting import wait_until

SOURCE = """\
import os

from tidelog import App, StrictContext
from tidelog.encryption import Encryption, Keys

RELEASE = os.environ["RELEASE"]
app = App(encryption=Encryption(Keys({"k": bytes(32)}, current="k")))


@app.job("free" if RELEASE == "renamed" else "unbook", queue="sagas")
def unbook(room: int if RELEASE == "retyped" else str) -> None: ...


@app.job("other" if RELEASE == "removed" else "reserve", queue="sagas")
async def reserve(ctx: StrictContext) -> None:
    await ctx.on_cancel("room", unbook.job("attic"))
    await ctx.wait_for("paid", timeout=3600)
"""


def test_undos_are_checked_audited_and_run_without_their_handler(running, tmp_path, monkeypatch):
    (tmp_path / "sagas.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)

    def release(name):
        return Installation(tmp_path, {**running.variables, "RELEASE": name})

    def findings(name, *options):
        monkeypatch.setenv("RELEASE", name)
        done = release(name).run("check", "sagas:app", "--days", "0", "--json", *options)
        sys.modules.pop("sagas", None)
        return [(each["wire_name"], each["waiting"]) for each in orjson.loads(done.stdout)["findings"]]

    with release("first").start("worker", "sagas:app") as worker:
        running.enqueue("reserve", "sagas/a", {}, "--expires-in", "1h")
        wait_until(lambda: running.job("sagas/a")["wait"])
        worker.stop()
    assert findings("first") == findings("first", "--replay") == []
    assert findings("renamed") == findings("retyped") == [("unbook", 1)]
    assert findings("removed") == [("reserve", 1)]
    running.json("pause", "sagas/a")
    running.json("cancel", "sagas/a")
    wait_until(lambda: not running.job("sagas/a")["paused"] and running.job("sagas/a")["cancel_requested"])
    assert running.job("sagas/a")["deadline"] is None
    assert (findings("removed"), findings("renamed")) == ([], [("unbook", 1)])
    with release("removed").start("worker", "sagas:app"):
        assert running.ended("sagas/a")["state"] == "Cancelled"
    query = "SELECT string_agg(action || ' ' || result, ', ' ORDER BY at) FROM tidelog.audit"
    audit = running.run("sql", f"{query} WHERE target = 'sagas/a'").stdout
    assert "pause_job Paused, cancel CancellationRequested" in map(str.strip, audit.splitlines())
