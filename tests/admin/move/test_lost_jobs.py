"""`tidelog restore` saves the jobs that its source lacks, and `tidelog enqueue-lost` enqueues them again."""

import asyncio
import os
import subprocess
import sys
from uuid import uuid4

import pytest
from tests.cli.running import Installation
from tests.projections.tables import Tables
from tests.providers.waiting import wait_until

from tidelog.log.address import open_log
from tidelog.log.topics import Topics

APP = """\
from pathlib import Path

from tidelog import App
from tidelog.encryption import Encryption, Keys

app = App(encryption=Encryption(Keys({"one": bytes(32)}, current="one")))


@app.job("note", queue="work")
def note(text: str = "") -> None:
    with Path("notes").open("a") as file:
        print(text, file=file)


if __name__ == "__main__":
    client = app.sync_client()
    ended = client.enqueue(note.job("secret-ended"), key="ended")
    client.wait(ended, timeout=30)
    client.pause_queue("work")
    parent = client.enqueue(note.job("secret-parent"), key="parent", data_key="ann", tags=["kept"])
    client.enqueue(note.job("secret-child"), key="child", parents=[ended, parent], priority=4)
    client.enqueue(note.job("secret-paused"), key="paused")
    client.enqueue(note.job("secret-taken"), queue="idle", key="taken")
    client.pause_job("work/paused")
    assert client.get("work/paused").paused
"""


@pytest.mark.long
def test_lost_jobs_run_again_with_their_encrypted_payloads(tmp_path, postgres_dsn, kafka) -> None:
    def query(statement: str) -> list[tuple]:
        async def run():
            async with Tables.of(postgres_dsn) as tables:
                return await tables.tuples(statement)

        return asyncio.run(run())

    async def create_empty_topics() -> None:
        async with await open_log(address) as log:
            await log.create_topics(Topics(empty).specs(1, 1))

    (tmp_path / "shop.py").write_text(APP, encoding="utf-8")
    address, (prefix, mirror, empty) = f"kafka://{kafka.address}", (uuid4().hex for _ in range(3))
    old = Installation(tmp_path).having(log=address, postgres=postgres_dsn, prefix=prefix, partitions="1")
    new = old.having(prefix=uuid4().hex)
    up = ("up", "shop:app", "--no-monitor")
    with old.start(*up) as running:
        running.expect("Tidelog is up")
        old.enqueue("note", "idle/mirrored")
        running.stop()
    assert ": 0" in old.having(prefix=mirror).run("restore", prefix).stdout.split("lost_jobs")[1]
    assert old.run("rebuild").exit_code == 0
    with old.start(*up) as running:
        running.expect("Tidelog is up")
        subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, env=os.environ | old.variables, check=True)
        running.stop()

    asyncio.run(create_empty_topics())
    refused = new.run("restore", empty)
    assert (refused.exit_code, "nothing to restore" in refused.output) == (1, True)
    assert query("SELECT count(*) FROM tidelog.jobs") == [(6,)]

    for target in (old.having(prefix=uuid4().hex), new):  # the second finds the tables rebuilt
        restored = target.run("restore", mirror)
        assert "saved in tidelog.lost_jobs: 5\n4 of them had not ended" in restored.stdout, restored.output
    assert "secret" not in str(query("TABLE tidelog.lost_jobs"))
    with new.start(*up) as running:
        running.expect("Tidelog is up")
        new.enqueue("note", "idle/taken")
        for count in ("2 jobs", "0 jobs"):
            again = new.run("enqueue-lost")
            assert (again.exit_code, again.stdout) == (1, f"Enqueued {count} again.\n"), again.output
            assert "work/paused stays" in again.output
            assert (
                "idle/taken stays in tidelog.lost_jobs, because its enqueue got the result Duplicate"
                in again.output
            )
        wait_until(
            lambda: query("SELECT FROM tidelog.jobs WHERE state = 'Succeeded' AND job_id = 'work/child'")
        )
        assert new.job("work/parent")["tags"] == ["kept"]
        running.stop()
    assert (tmp_path / "notes").read_text().split() == ["secret-ended", "secret-parent", "secret-child"]
    assert query("SELECT job_id FROM tidelog.lost_jobs ORDER BY 1") == [
        ("idle/taken",),
        ("work/ended",),
        ("work/paused",),
    ]


SIGNALS = """\
import sys

from tidelog import App, JobContext, Signal, StrictContext
from tidelog.encryption import Encryption, Keys

app = App(encryption=Encryption(Keys({"one": bytes(32)}, current="one")))


@app.job("wait", queue="work")
async def wait(ctx: StrictContext) -> None:
    assert await ctx.wait_for("approval", str, timeout=86_400) == "secret"


@app.job("gated", queue="work")
async def gated(ctx: JobContext) -> None:
    assert ctx.signal == "secret"


if __name__ == "__main__":
    client = app.sync_client()
    if sys.argv[1] == "enqueue":
        client.pause_queue("work")
        client.enqueue(gated.job(), key="gated", signal=Signal())
        for key in ("ann", "bob"):
            client.enqueue(wait.job(), key=key)
    else:
        client.signal("work/gated", "secret", queue="work")
        for key in ("ann", "bob"):
            client.signal_job(f"work/{key}", "approval", "secret", data_key=key)
    client.get("work/bob")
"""


@pytest.mark.long
def test_lost_signals_stay_encrypted_and_erasable(tmp_path, postgres_dsn, kafka) -> None:
    def work(part: str) -> None:
        with old.start(*up) as running:
            running.expect("Tidelog is up")
            command = [sys.executable, "shop.py", part]
            subprocess.run(command, cwd=tmp_path, env=os.environ | old.variables, check=True)
            running.stop()

    (tmp_path / "shop.py").write_text(SIGNALS, encoding="utf-8")
    up, prefix, mirror = ("up", "shop:app", "--no-monitor"), uuid4().hex, uuid4().hex
    site = Installation(tmp_path).having(
        log=f"kafka://{kafka.address}", postgres=postgres_dsn, partitions="1"
    )
    old, new = site.having(prefix=prefix), site.having(prefix=uuid4().hex)
    work("enqueue")
    assert "lost_changes" not in site.having(prefix=mirror).run("restore", prefix).output
    assert old.run("rebuild").exit_code == 0
    work("signal")

    for target in (site.having(prefix=uuid4().hex), new):
        assert "lost_changes: signal 1, signal_job 2." in target.run("restore", mirror).output
    saved = new.run("sql", "TABLE tidelog.lost_changes").stdout
    assert ("approval" in saved, "secret" in saved) == (True, False)
    assert new.run("erase", "bob").exit_code == 0
    with new.start(*up) as running:
        running.expect("Tidelog is up")
        assert new.run("repeat-lost").output == "Repeated 3 commands.\n"
        new.run("resume", "work")
        states = [new.ended(f"work/{key}")["state"] for key in ("gated", "ann", "bob")]
        running.stop()
    assert states == ["Succeeded", "Succeeded", "Quarantined"]
