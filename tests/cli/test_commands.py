"""What holds for every command: help, usage errors, missing services, and no password in any message."""

import os
import re
import signal
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from tests.cli.running import Installation
from typer.testing import CliRunner

from tidelog.cli.commands import app
from tidelog.demo import hashing
from tidelog.log.postgres.log import PostgresLog

READING = [
    ["retention"],
    ["jobs"],
    ["jobs", "--archived"],
    ["job", "q/k"],
    ["history", "q/k"],
    ["history", "q/k", "--from-log"],
    ["why", "q/k"],
    ["workflow", "import:1"],
    ["batch", "q/k"],
    ["queues"],
    ["keys", "q"],
    ["workers"],
    ["sql", "SELECT 1 FROM tidelog.jobs"],
    ["schedules"],
    ["schedule", "q/s"],
    ["observers"],
    ["steps", "q/k"],
    ["what-if", "--queue", "q"],
    ["check", "tidelog.demo.hashing:app"],
]
CHANGING = [
    ["enqueue", "w"],
    ["cancel", "q/k"],
    ["requeue", "q/k"],
    ["revive", "q/k"],
    ["reschedule", "q/k"],
    ["purge", "q/k"],
    ["erase", "user-1"],
    ["remove-tenant", "acme", "--yes"],
    ["rerun", "q/k"],
    ["signal", "key"],
    ["pause", "q"],
    ["resume", "q"],
    ["limit", "q", "3"],
    ["rate", "q", "3/min"],
    ["trigger", "q/s"],
    ["unschedule", "q/s"],
    ["pause-schedule", "q/s"],
    ["resume-schedule", "q/s"],
    ["signal-job", "q/k", "approval"],
    ["skip", "q/k"],
    ["fair", "q", "on"],
    ["retire", "shop"],
    ["keys", "--all-queues", "--key", "k", "--pause"],
]
ROLES = {"up", "engine", "worker", "projector", "observe", "monitor", "mcp"}
"""They wait for missing services, except `up`, which creates them."""
OTHERS = {"init", "doctor", "rebuild", "move-log", "restore", "replay", "demo", "outbox", "rewrap"}
OTHERS |= {"asyncapi", "enqueue-lost", "repeat-lost", "end-transactions"}


@pytest.fixture(autouse=True)
def new_application(monkeypatch: pytest.MonkeyPatch) -> None:
    """An application reads its settings once in a process, and these commands all run in this one."""
    monkeypatch.setattr(hashing.app, "_settings", None)


def test_the_lists_above_are_complete() -> None:
    listed = {arguments[0] for arguments in READING + CHANGING} | ROLES | OTHERS
    groups = {group.name for group in app.registered_groups}
    assert {command.name for command in app.registered_commands} | groups == listed


def test_the_version(tmp_path: Path) -> None:
    assert Installation(tmp_path).run("--version").stdout == f"tidelog {version('tidelog')}\n"


def test_a_process_can_run_one_command_after_another() -> None:
    script = (
        "import sys, tidelog.cli\n"
        "for name in 'jobs', 'queues', 'outbox':\n"
        "    sys.argv = ['tidelog', name, '--help']\n"
        "    try: tidelog.cli.main()\n"
        "    except SystemExit as ended: print(ended.code, file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stderr.split() == ["0", "0", "0"]


def test_help_does_not_load_slow_modules() -> None:
    script = (
        "import sys, tidelog.cli.commands as c\n"
        "try: c.app(['--help'])\n"
        "except SystemExit: pass\n"
        "print(sorted({'asyncpg', 'pydantic'} & sys.modules.keys()), file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stderr == "[]\n"


def test_ctrl_c_during_imports_prints_no_traceback(tmp_path: Path) -> None:
    interrupts = "import os, signal\nos.kill(os.getpid(), signal.SIGINT)\nraise SystemExit('went on')\n"
    (tmp_path / "typer.py").write_text(interrupts, encoding="utf-8")
    path = os.pathsep.join([str(tmp_path), *sys.path])
    # A child inherits an ignored SIGINT, as in background jobs of a shell, but no handler.
    inherited = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        done = subprocess.run(
            [sys.executable, "-m", "tidelog", "jobs"],
            env={**os.environ, "PYTHONPATH": path},
            capture_output=True,
            text=True,
            check=False,
        )
    finally:
        signal.signal(signal.SIGINT, inherited)
    assert (done.returncode, done.stderr) == (-signal.SIGINT, "")


def test_a_missing_installation_is_reported_and_not_created(embedded: Installation) -> None:
    for arguments in [*READING, *CHANGING, ["rebuild"]]:
        result = embedded.run(*arguments)
        assert (result.exit_code, result.stdout) == (3, ""), arguments
        assert str(embedded.folder) in result.stderr
        assert "tidelog init" in result.stderr
    assert [path.name for path in embedded.folder.iterdir()] == ["shop.py"]


def test_no_command_opens_the_log_twice_at_once(
    running: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A role may have a low limit of connections."""
    cancelled = running.run("enqueue", "w", "--queue", "q").stdout.strip()
    assert running.run("cancel", cancelled).exit_code == 0
    open_log, close = PostgresLog.open, PostgresLog.close
    opened, counts = set(), []

    async def counted_open(*args, **options):
        opened.add(log := await open_log(*args, **options))
        counts.append(len(opened))
        return log

    async def counted_close(log):
        opened.discard(log)
        await close(log)

    monkeypatch.setattr(PostgresLog, "open", counted_open)
    monkeypatch.setattr(PostgresLog, "close", counted_close)
    explained = [["cancel", cancelled], ["resume", cancelled], ["requeue", cancelled, "--from-step", "a"]]
    removal = ["remove-tenant", "nobody"]
    most = {}
    for arguments in [*READING, ["repeat-lost"], ["pause", "q"], ["resume", "q"], *explained, removal]:
        counts.clear()
        running.run(*arguments)
        most[" ".join(arguments)] = max(counts, default=0)
    assert most == dict.fromkeys(most, 1)


@pytest.mark.parametrize(
    "arguments",
    [
        ["nonsense"],
        ["jobs", "--state", "Nonsense"],
        ["enqueue", "w", "--payload", "{'single': 'quotes'}"],
        ["enqueue", "w", "--payload", "NaN"],
        ["enqueue", "w", "--due", "tomorrow"],
        ["enqueue", "w", "--due", "2026-01-01T00:00:00Z", "--delay", "1"],
        ["enqueue", "w", "--delay", "-1"],
        ["enqueue", "w", "--max-attempts", "1001"],
        ["enqueue", "w", "--delays", "1,,2"],
        ["enqueue", "w", "--delays", "-1"],
        ["observers", "--json", "redrive", "watch"],
        ["limit", "q", "many"],
        ["doctor", "--only", "log,,topics"],
        ["worker", "shop:app", "--queues", "a", "--weights", "a=1"],
        ["worker", "shop:app", "--weights", "a"],
        ["worker", "shop:app", "--weights", "a=1,a=2"],
        ["worker", "shop:app", "--concurrency", "0"],
        ["worker", "shop:app", "--processes", "0"],
        ["observe", "tidelog.demo.hashing:app"],
        ["observe", "tidelog.demo.hashing:app", "--observer", "missing"],
        ["replay", "none.jsonl"],
    ],
    ids=" ".join,
)
def test_usage_errors(tmp_path: Path, arguments: list[str]) -> None:
    result = Installation.at(tmp_path).run(*arguments)
    assert (result.exit_code, result.stdout) == (2, "")
    assert "Traceback" not in result.stderr
    assert result.stderr.strip()


def test_every_command_reports_a_wrong_setting(tmp_path: Path) -> None:
    installation = Installation.at(tmp_path).having(partitions="several")
    for arguments in [*READING, *CHANGING, ["init"], ["doctor"], ["rebuild"]]:
        result = installation.run(*arguments)
        assert (result.exit_code, result.stdout) == (2, ""), arguments
        assert "TIDELOG_PARTITIONS" in result.stderr
        assert "Traceback" not in result.stderr


def test_an_unreachable_postgres_is_reported_without_its_password(installation: Installation) -> None:
    result = installation.having(postgres="postgresql://ann:s3cret@127.0.0.1:1/jobs").run("jobs")
    assert (result.exit_code, result.stdout) == (3, "")
    assert "ann@127.0.0.1:1/jobs" in result.stderr
    assert "s3cret" not in result.stderr
    assert "Traceback" not in result.stderr


def test_commands_without_an_engine_or_topics_end(installation: Installation) -> None:
    result = installation.run("pause", "greetings", "--timeout", "0.2")
    assert (result.exit_code, result.stdout) == (3, "")
    assert "tidelog engine" in result.stderr
    assert "The log is postgresql://" in result.stderr
    without_topics = installation.having(prefix="elsewhere").run("enqueue", "w")
    assert without_topics.exit_code == 3
    assert "tidelog init" in without_topics.stderr


def test_help_is_wrapped_where_the_terminal_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    shown = CliRunner().invoke(app, ["up", "--help"]).output
    assert " Both are created if they are missing." in shown


@pytest.mark.parametrize("command", ["up", "worker"])
def test_the_help_says_which_queues_are_served_by_default(tmp_path: Path, command: str) -> None:
    words = re.findall(r"\w+", Installation.at(tmp_path).run(command, "--help").stdout)
    assert "leaves out a queue that is only chosen at the enqueue" in " ".join(words)
