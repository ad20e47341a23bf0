"""The demonstration: as a whole, interrupted, killed, and with wrong results."""

import hashlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient
from tests.cli.running import Process
from tests.providers.waiting import wait_until
from typer.testing import CliRunner

from tidelog.cli.commands import app
from tidelog.cli.demo import run
from tidelog.cli.demo.run import DemoResult, Plan, check, find_files, make_plan
from tidelog.cli.demo.subscribers import Subscribers
from tidelog.cli.exits import ExitCode
from tidelog_events.bounds import MAX_PARENTS


@pytest.fixture
def odd_files(tmp_path: Path) -> Path:
    """A folder with unusual files, 42 of which can be hashed."""
    root = tmp_path / "odd [bold]files[/bold]"
    (root / "many").mkdir(parents=True)
    for number in range(39):
        (root / "many" / f"{number:02}.txt").write_text(f"file {number}\n", encoding="utf-8")
    (root / "empty").touch()
    (root / "line\nbreak \x1b[31m").write_text("x", encoding="utf-8")
    (root / "unïcödé 😀 100%.md").write_text("# hello", encoding="utf-8")
    (root / os.fsdecode(b"no \xff text")).write_bytes(b"\x00\x01")
    (root / "link").symlink_to("empty")
    (root / "circle").symlink_to(root)
    os.mkfifo(root / "pipe")
    for name in (".git/HEAD", "node_modules/x.js", "many/__pycache__/x.pyc"):
        (root / name).parent.mkdir()
        (root / name).touch()
    return root


@pytest.fixture
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where the demonstration creates its folder."""
    folder = tmp_path / "tmp"
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    return folder


def processes_in(folder: Path) -> list[int]:
    """Every process that works in a folder: the roles and Postgres."""
    found: list[int] = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if (process / "cwd").readlink().is_relative_to(folder):
                found.append(int(process.name))
        except OSError:
            continue
    return found


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
@pytest.mark.long
@pytest.mark.usefixtures("own_postgres")
def test_no_process_survives_a_signal(odd_files: Path, temporary: Path, number: signal.Signals) -> None:
    with Process.start(["demo"], odd_files, {"PYTHONUNBUFFERED": "1"}) as process:
        assert process.popen.stdout is not None
        assert any("Enqueued" in line for line in process.popen.stdout)
        [log] = temporary.glob("tidelog-demo-*/projector.log")
        wait_until(lambda: "Projector started" in log.read_text(encoding="utf-8"))
        assert len(processes_in(temporary)) >= 4
        process.signal(number)
        assert process.end() != 0
        assert "Traceback" not in process.output() + "".join(process.said)
    wait_until(lambda: not processes_in(temporary))
    assert number == signal.SIGKILL or list(temporary.glob("tidelog-demo-*")) == []


def assert_shows_the_design(printed: str) -> None:
    assert '{"type":"enqueue","job_id":"mail/welcome"' in printed
    events = re.findall(r"^ +\d+  ([a-z_]+) ", printed, re.MULTILINE)
    assert (events[:4], events[-1]) == (["enqueued", "leased", "lease_expired", "leased"], "succeeded")
    assert "The engine replies: StaleLease" in printed
    assert "The observer was killed" in printed
    assert "✓ A killed observer missed 0 of 50 successes" in printed


def test_a_subscriber_that_missed_an_event_or_was_not_killed_fails(tmp_path: Path) -> None:
    receipts = tmp_path / "receipts.txt"
    receipts.write_text("q/a\nq/b\nq/a\n")
    subscribers = Subscribers(receipts, plain=["q/a", "q/b"], was_killed=True)
    assert list(subscribers.check({"q/a", "q/b", "q/c"})) == [
        ("A killed observer missed 1 of 3 successes, and got 1 again", False),
        ("A plain Kafka consumer group read 2 of 3 successes", False),
    ]
    assert [is_true for _, is_true in Subscribers(receipts).check({"q/a", "q/b"})] == [False]


@pytest.mark.usefixtures("own_postgres")
def test_all_checks_pass_and_the_jobs_can_be_explored(odd_files: Path, temporary: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tidelog", "demo", odd_files, "--keep"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "one for each of 42 files" in done.stdout
    assert done.stdout.count("✓") == 11
    assert "\x1b" not in done.stdout
    assert_shows_the_design(done.stdout)
    assert processes_in(temporary) == []
    variables = dict(re.findall(r"export (TIDELOG_\w+)=(\S+)", done.stdout))
    commands = re.findall(r"^  (tidelog .*)$", done.stdout, re.MULTILINE)
    assert len(commands) == 5
    for command in commands:
        explored = CliRunner().invoke(app, command.split()[1:], env=variables)
        assert (explored.exit_code, explored.stderr) == (0, ""), command
    assert str(temporary) in variables["TIDELOG_LOG"]


@pytest.mark.long
def test_all_checks_pass_on_kafka(odd_files: Path, temporary: Path, kafka) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tidelog", "demo", odd_files, "--log", f"kafka://{kafka.address}"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("✓") == 12
    assert_shows_the_design(done.stdout)
    assert "from a plain Kafka producer" in done.stdout
    assert "✓ A plain Kafka consumer group read 50 of 50 successes" in done.stdout
    [prefix] = re.findall(r"in the topics (tidelog-demo-\w+)", done.stdout)
    topics = AdminClient({"bootstrap.servers": kafka.address}).list_topics(timeout=30).topics
    assert f"{prefix}.transitions" in topics
    assert (processes_in(temporary), list(temporary.glob("tidelog-demo-*"))) == ([], [])


@pytest.fixture
def plan(tmp_path: Path) -> Plan:
    """The plan for a folder with two files."""
    for name in ("a", "b"):
        (tmp_path / name).write_text(name, encoding="utf-8")
        os.utime(tmp_path / name, (0, 0))
    return make_plan(find_files(tmp_path))


def right_results(plan: Plan) -> dict[str, DemoResult]:
    """What Postgres has when everything worked."""
    states = {
        "flaky": ("Succeeded", 3),
        "broken": ("DeadLettered", 2),
        "needs-success": ("Cancelled", 0),
        "needs-end": ("Succeeded", 1),
    }
    results: dict[str, DemoResult] = {
        plan.problems[name].job_id: DemoResult(state, attempt, None)
        for name, (state, attempt) in states.items()
    }
    results["problems/order"] = DemoResult("Succeeded", 3, {"charges": 1, "approved_by": "ann"})
    for path, job in plan.files.items():
        digest = hashlib.sha256(path.read_bytes()).hexdigest()
        results[job.job_id] = DemoResult("Succeeded", 1, {"sha256": digest, "size": 1})
    results[plan.totals[-1].job_id] = DemoResult("Succeeded", 1, {"files": 2, "size": 2})
    return results


def failures(plan: Plan, results: dict[str, DemoResult]) -> list[str]:
    return [sentence for sentence, is_true in check(plan, results) if not is_true]


def test_right_results_pass(plan: Plan) -> None:
    results = right_results(plan)
    assert failures(plan, results) == []
    next(iter(plan.files)).write_text("changed meanwhile", encoding="utf-8")
    assert failures(plan, results) == []


@pytest.mark.parametrize(
    ("job", "change", "sentence"),
    [
        (
            "files/1",
            lambda _: DemoResult("Succeeded", 1, {"sha256": "0" * 64, "size": 1}),
            "The hashes of 1 files",
        ),
        ("files/1", lambda _: DemoResult("DeadLettered", 2, None), "The hashes of 1 files"),
        ("totals/1", lambda _: DemoResult("Succeeded", 1, {"files": 2, "size": 3}), "The last total"),
        ("problems/flaky", lambda result: replace(result, attempt=2), "A job that fails twice"),
        (
            "problems/order",
            lambda result: replace(result, output={**result.output, "charges": 2}),
            "That job",
        ),
        ("problems/broken", lambda result: replace(result, state="Succeeded"), "A job that always fails"),
    ],
)
def test_wrong_results_fail(
    plan: Plan, job: str, change: Callable[[DemoResult], DemoResult], sentence: str
) -> None:
    results = right_results(plan)
    results[job] = change(results[job])
    assert any(failure.startswith(sentence) for failure in failures(plan, results))
    del results[job]
    assert "Postgres has all 8 jobs" in failures(plan, results)


def test_a_total_has_at_most_16_parents(tmp_path: Path) -> None:
    totals = make_plan([tmp_path / str(number) for number in range(300)]).totals
    assert max(len(total.parents) for total in totals) == MAX_PARENTS
    assert len(totals) == 19 + 2 + 1
    assert len(make_plan([]).totals) == 1


def test_a_failed_check_and_a_missing_folder_have_exit_codes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert CliRunner().invoke(app, ["demo", str(tmp_path / "none")]).exit_code == ExitCode.USAGE
    for wrong in (["--log", "localhost:9092"], ["--log", "kafka://127.0.0.1:1", "--incident"]):
        refused = CliRunner().invoke(app, ["demo", str(tmp_path), *wrong])
        assert (refused.exit_code, "--log takes" in refused.stderr) == (ExitCode.USAGE, True)

    async def fail(folder: Path, *, keep: bool, kafka: str | None) -> bool:  # noqa: ARG001
        return False

    monkeypatch.setattr(run, "run_demo", fail)
    assert CliRunner().invoke(app, ["demo", str(tmp_path)]).exit_code == ExitCode.FAILED
