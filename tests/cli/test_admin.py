"""`init`, `doctor`, `rebuild` and `replay`."""

import os
import re
import signal
import tempfile
import time
from pathlib import Path

import orjson
import pytest
from tests.cli.running import Installation
from tests.providers.waiting import wait_until
from typer.testing import CliRunner

from tidelog.admin.doctor.examine import NAMES
from tidelog.admin.doctor.findings import Finding, Health
from tidelog.cli.commands import app


def test_init_creates_topics_and_schema_once(embedded: Installation) -> None:
    """Relative paths start at the working directory."""
    with embedded.having(log="embedded:postgres", postgres="embedded:postgres").start(
        "init", "--reply-partitions", "40"
    ) as process:
        assert process.end() == 0
        assert re.search("created tidelog.commands.*created the schema", process.output(), re.DOTALL)
    assert "schema is up to date" in embedded.run("init").stdout
    again = embedded.json("init")
    assert again["topics_created"] == []
    assert "tidelog.commands" in again["topics_found"]
    assert again["log"] == f"embedded:{embedded.folder}/postgres"
    assert embedded.json("queues") == {"queues": []}
    other = embedded.having(partitions="5").run("init")
    assert other.exit_code == 1
    assert "partitions" in other.stderr
    assert "Traceback" not in other.stderr
    assert embedded.run("doctor", "--only", "topics").exit_code == 0
    resized = embedded.run("init", "--reply-partitions", "12")
    assert resized.exit_code == 1
    assert "tidelog.replies: partitions is 40, not 12. To resize" in resized.stderr


def test_a_running_installation(running: Installation) -> None:
    result = running.run("doctor")
    assert result.exit_code == 0, result.output
    lines = [line.split(maxsplit=2) for line in result.stdout.splitlines()]
    assert tuple(dict.fromkeys(check for _, check, _ in lines)) == NAMES
    assert {health for health, _, _ in lines} <= {"ok", "warning"}
    found = running.json("doctor", "--only", "topics, owners")
    assert found["health"] == "ok"
    assert [finding["check"] for finding in found["findings"]] == ["topics", "owners", "owners"]


def test_errors_have_an_exit_code_and_advice(installation: Installation) -> None:
    result = installation.run("doctor", "--only", "owners")
    assert result.exit_code == 1
    assert "no engine runs, so jobs cannot start or end -> Start one: `tidelog engine`." in result.stdout
    assert result.stdout.splitlines()[0].endswith(" (docs/runbooks/engine-is-down.md)")


def test_the_name_of_a_finding_precedes_its_message(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def examine(*_: object) -> list[Finding]:
        return [
            Finding("owners", Health.OK, "an engine runs"),
            Finding("owners", Health.WARNING, "little is left", "Add some.", name="memory"),
        ]

    monkeypatch.setattr("tidelog.admin.doctor.examine.examine", examine)
    site = Installation.at(tmp_path)
    assert site.run("doctor").stdout.splitlines() == [
        "ok       owners      an engine runs",
        "warning  owners      memory: little is left -> Add some. (docs/runbooks/engine-is-down.md)",
    ]
    found = [(each["name"], each["message"]) for each in site.json("doctor")["findings"]]
    assert found == [(None, "an engine runs"), ("memory", "little is left")]


@pytest.mark.long
def test_the_health_check_fails_for_a_frozen_worker(
    installation: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(installation.folder))  # where only the workers of this test report
    monkeypatch.setattr(tempfile, "tempdir", None)

    def check() -> tuple[int, str]:
        result = installation.run("doctor", "--only", "log,worker")
        return result.exit_code, result.stdout

    assert "no worker runs on this host" in check()[1]
    with installation.start("worker", "shop:app") as worker:
        worker.expect("serves")
        wait_until(lambda: check()[0] == 0)
        worker.signal(signal.SIGSTOP)
        try:
            [file] = installation.folder.glob("tidelog-worker-*")
            os.utime(file, (0, time.time() - 90))  # a minute and a half later
            code, text = check()
        finally:
            worker.signal(signal.SIGCONT)
        assert (code, "has not responded for 9" in text) == (1, True)
        wait_until(lambda: check()[0] == 0)
        worker.signal(signal.SIGKILL)
        worker.end()
        assert check()[0] == 1


def test_a_missing_installation_is_unreachable_and_not_created(embedded: Installation) -> None:
    result = embedded.run("doctor", "--json")
    assert result.exit_code == 3
    findings = orjson.loads(result.stdout)["findings"]
    assert [(finding["check"], finding["unreachable"]) for finding in findings] == [
        ("log", True),
        ("postgres", True),
    ]
    assert all("tidelog init" in finding["message"] for finding in findings)
    assert [path.name for path in embedded.folder.iterdir()] == ["shop.py"]


def test_a_rebuilt_job_is_the_same(running: Installation) -> None:
    running.enqueue("w", "rebuilt/a", None, "--delay", "3600", "--tag", "kept")
    before = running.run("job", "rebuilt/a", "--json").stdout
    result = running.run("rebuild")
    assert result.exit_code == 0, result.stderr
    assert result.stdout.endswith(" events in 3 partitions\n")
    assert running.run("job", "rebuilt/a", "--json").stdout == before
    rebuilt = running.json("rebuild")
    assert (rebuilt["partitions"], rebuilt["jobs"] >= 1) == (3, True)


SCRIPT = b"""\
{"at": 0, "command": {"type": "enqueue", "job_id": "q/a", "wire_name": "w"}}
{"at": 1, "command": {"type": "nonsense"}}
"""


def test_replay_reads_a_file_or_standard_input(tmp_path: Path) -> None:
    script = tmp_path / "script.jsonl"
    script.write_bytes(SCRIPT)
    from_file = CliRunner().invoke(app, ["replay", str(script), "--state"])
    from_stdin = CliRunner().invoke(app, ["replay", "-", "--state"], input=SCRIPT)
    assert from_file.exit_code == from_stdin.exit_code == 0
    assert from_file.stdout == from_stdin.stdout
    lines = [orjson.loads(line) for line in from_file.stdout.splitlines()]
    assert [next(iter(line)) for line in lines] == ["transition", "reply", "reply", "job"]
    assert lines[-1]["job"]["job_id"] == "q/a"


def test_replay_names_the_line_of_bad_input() -> None:
    result = CliRunner().invoke(app, ["replay", "-"], input=SCRIPT + b"no json\n")
    assert result.exit_code == 2
    assert "line 3" in result.stderr
    assert len(result.stdout.splitlines()) == 3
