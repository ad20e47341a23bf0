"""Release 0.11.0 has left jobs half done whose steps used a `JobContext`. Ported handlers continue them."""

import asyncio
import json
import shutil
from collections import Counter

import pytest
from tests.cli.running import Installation
from tests.releases import ported
from tests.releases.stored import FOLDER, KEEP_EVERYTHING, Release

from tidelog import App, Settings

DECLINED = ["Declined", "no funds at https://ann:***@bank.example", "old", "last"]
OUTPUTS = {
    "steps": [0, "old", "old", "old", "last"],
    "guarded": "last",
    "only_a_wait": "last",
    "plain": ["last", 7],
    "passed_race": ["soon", "last"],
    "fallback": DECLINED,
    "loop_exhausted": DECLINED,
    "timed_out": ["TimeoutError", "", "old", "last"],
    "fallback_waits": "last",
    "call_fallback": ["DeadLettered", "old", "last"],
    "side_by_side": [None, "old", "last"],
    "loop_succeeded": ["old", "last"],
    "repaired_call": ["old", "last"],
    "withdrawn": ["card", "last"],
    "withdrawn_dead": ["card", "last"],
    "failed_call": "flight",
    "newsletter": ["old", "mail-1", "old", "old"],
}
"""A step that 0.11.0 has run has the value `old`, and one that runs now has its name."""
OTHER_EFFECTS = [
    "children/voucher:last",
    "old/withdrawn:card",
    "old/withdrawn_dead:card",
    "old/failed_call:flight",
    "old/newsletter:mail-1",
]
WITHOUT_LAST_STEP = {"plain", "failed_call", "newsletter"}
STOPPED = {
    "unported": ("Quarantined", "takes no StrictContext"),
    "unported_wait": ("Quarantined", "takes no StrictContext"),
    "in_a_pause": ("Quarantined", "skips the wait"),
    "pause_removed": ("Quarantined", "skips the wait"),
    "pause_then_cancel": ("Quarantined", "skips the wait"),
    "cancelled_wait": ("Quarantined", "asyncio has cancelled the wait"),
    "cancelled_call": ("Quarantined", "asyncio has cancelled"),
    "lost_race": ("Quarantined", "asyncio has cancelled the step"),
    "withdrawn_call": ("Quarantined", "was to be tried again"),
    "inserted": ("DeadLettered", "ctx.first_version"),
    "uncaught_now": ("DeadLettered", "StepFailed"),
}
DEAD_LETTERS = {"withdrawn_dead", "failed_call", "withdrawn_call", "newsletter"}


@pytest.fixture
async def installation(postgres_dsn, tmp_path, monkeypatch):
    await Release("0.11.0/old_jobs").restore(postgres_dsn, tmp_path)
    shutil.copy(FOLDER / "ported.py", tmp_path)
    monkeypatch.chdir(tmp_path)
    return Installation(tmp_path, KEEP_EVERYTHING).having(postgres=postgres_dsn, partitions="1")


def findings(installation, *options):
    with installation.start("check", "ported:app", "--days", "0", "--json", *options) as process:
        report = json.loads(process.output())
    assert not report["is_safe"]
    return {finding["wire_name"]: finding for finding in report["findings"]}


def test_the_check_names_the_waiting_jobs_that_cannot_continue(installation):
    assert installation.run("init").exit_code == 0

    found = findings(installation, "--replay")
    assert found.keys() == STOPPED.keys() - DEAD_LETTERS
    for name, finding in found.items():
        state, cause = STOPPED[name]
        assert finding["waiting"] == 1
        assert cause in finding["cause"]
        assert (finding["outcome"] == "quarantined") == (state == "Quarantined")
        assert "retry-failed" not in finding["message"]
    assert not (installation.folder / "steps.txt").exists()

    from_records = {"unported", "unported_wait", "cancelled_wait", "cancelled_call", "lost_race"}
    assert findings(installation).keys() == from_records


def test_each_job_keeps_its_branch_or_stops_with_its_records(installation, postgres_dsn):
    async def records(client):
        return {name: await client.steps(f"old/{name}") for name in STOPPED}

    async def continue_all():
        async with App(Settings(postgres=postgres_dsn), encryption=ported.app.encryption).client() as client:
            before = await records(client)
            for name in OUTPUTS | STOPPED:
                if name in DEAD_LETTERS:
                    await client.requeue(f"old/{name}", retry_failed=name == "newsletter", timeout=60)
                elif name == "plain":
                    await client.signal_job("children/voucher", "go", timeout=60)
                elif name in STOPPED or name == "withdrawn":
                    await client.reschedule(f"old/{name}", timeout=60)
                else:
                    await client.signal_job(f"old/{name}", "go", timeout=60)
            jobs = {name: await client.wait(f"old/{name}", 60) for name in OUTPUTS | STOPPED}
            assert await records(client) == before
            return jobs

    assert installation.run("init").exit_code == 0
    with installation.start("up", "ported:app", "--no-monitor", "--quarantine-after", "0") as process:
        process.expect("Tidelog is up")
        jobs = asyncio.run(continue_all())

    assert {name: jobs[name].terminal_cause or jobs[name].output_value for name in OUTPUTS} == OUTPUTS
    for name, (state, cause) in STOPPED.items():
        assert jobs[name].state == state, name
        if state == "Quarantined":  # encryption leaves only the class of an error in the cause
            assert cause in jobs[name].terminal_cause
            advice = installation.run("why", f"old/{name}").stdout
            assert "requeue" in advice
            assert not any(option in advice for option in ("--retry-failed", "--from-step", "--fresh"))
    effects = Counter((installation.folder / "steps.txt").read_text(encoding="utf-8").split())
    last_steps = [f"old/{name}:last" for name in OUTPUTS.keys() - WITHOUT_LAST_STEP]
    assert effects == Counter([*last_steps, *OTHER_EFFECTS])
