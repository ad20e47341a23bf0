"""Options as people type them, and `--env-file`."""

import json
import re
import socket
from datetime import UTC, datetime, timedelta
from urllib.request import urlopen

import pytest
import typer.main
from tests.cli.running import Installation
from typer.testing import CliRunner

from tidelog.cli.commands import app


def test_durations_times_and_states(running):
    def listed(*filters):
        return [job["job_id"] for job in running.json("jobs", "--queue", "typed", *filters)["jobs"]]

    before = datetime.now(UTC)
    running.enqueue("greet", "typed/soon", None, "--delay", "1h30m", "--delays", "30,5m", "--timeout", "1m")
    job = running.job("typed/soon")
    assert before <= datetime.fromisoformat(job["due_time"]) - timedelta(minutes=90) <= datetime.now(UTC)
    assert job["retry"]["delays"] == [30, 300]
    running.enqueue("greet", "typed/late", None, "--due", "2127-01-31 09:00+01:00")
    assert running.job("typed/late")["due_time"] == "2127-01-31T08:00:00Z"
    running.enqueue("greet", "typed/old", None, "--due", f"{before - timedelta(hours=2):%Y-%m-%d %H:%MZ}")

    assert listed("--since", "1h") == ["typed/late", "typed/soon"]
    assert listed("--since", "1w", "--until", "90m") == ["typed/old"]
    assert listed("--since", "2127-01-31", "--state", "scheduled") == ["typed/late"]
    assert listed("--state", "dead-lettered") == []
    assert running.json("rate", "typed", "20/10s")["limit"] == 20
    assert running.json("rate", "typed", "0.5/s burst 3")["limit"] == 1
    assert "1/2s burst 3" in running.run("queues").stdout


def test_a_payload_from_a_file_or_standard_input(running, tmp_path):
    text = '{\r\n  "name": "Zoë"\r\n}\r\n'
    (tmp_path / "a b.json").write_bytes(text.encode("utf-8-sig"))
    for source in (f"@{tmp_path}/a b.json", "-"):
        arguments = ["enqueue", "greet", "--queue", "greetings", "--payload", source]
        done = CliRunner().invoke(app, arguments, env=dict(running.variables), input=text.encode())
        assert running.job(done.stdout.strip())["payload"] == {"name": "Zoë"}


def test_a_payload_in_utf_16_is_refused(tmp_path):
    result = Installation.at(tmp_path).run("enqueue", "a", "--payload", "-", typed="{}".encode("utf-16"))
    assert result.exit_code == 2
    assert "--payload - is not UTF-8. Save it as UTF-8" in result.output


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("enqueue a --delay 1M", "a duration such as"),
        ("enqueue a --timeout 1ms", "at least 0.1 s"),
        ("enqueue a --payload @missing.json", "@missing.json cannot be read: No such file"),
        ("enqueue a --payload -", "--payload - is not JSON"),
        ("enqueue a --due 2027-01-31T09:00", "without an offset"),
        ("jobs --since 20261225", "--since is not a time such as"),
        ("jobs --since 99999w", "--since is not a time such as"),
        ("purge --state succeeded --until 6months", "m means minutes, so write months and years in days"),
        ("jobs --state dead", "'dead' is not a state of a job. Use Scheduled"),
        ("jobs --env-file missing.env", "cannot read missing.env"),
        ("jobs --env-file", "needs a file"),
        ("demo --port 1", "--port needs --incident"),
        ("retry mail/1", "Use 'requeue' for a failed job"),
    ],
)
def test_mistakes_are_named(tmp_path, arguments, message):
    result = Installation.at(tmp_path).run(*arguments.split())
    assert result.exit_code == 2
    assert message in " ".join(result.output.replace("│", "").split())


def test_the_help_shows_no_flag_with_a_value_and_no_option_for_bare_seconds(capsys):
    root, paths = typer.main.get_command(app), [[]]
    for name, command in root.commands.items():
        paths += [[name], *([name, inner] for inner in getattr(command, "commands", ()))]
    for path in paths:
        root.main([*path, "--help"], standalone_mode=False)
        text = capsys.readouterr().out
        assert "--help" in text
        assert "<bool>" not in text, path
        assert "<float" not in text, path


def test_up_reads_an_env_file_and_serves_the_dashboard_on_the_given_port(installation):
    lines = [f"export {name}='{value}'" for name, value in installation.variables.items()]
    lines += [
        "TIDELOG_MONITOR_PREFIX=/file",
        "TIDELOG_PREFIX=not valid",
        "GREETING=hé  # for the application",
    ]
    (installation.folder / ".env").write_bytes("\r\n".join(lines).encode("utf-8-sig"))
    with (installation.folder / "shop.py").open("a") as shop:
        shop.write('\nassert os.environ["GREETING"] == "h\\xe9"\n')
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    bare = Installation(installation.folder).having(prefix="tidelog", monitor_prefix="")
    with bare.start(
        "up", "shop:app", "--env-file", ".env", "--port", str(port), "--grace-seconds", "1m"
    ) as up:
        assert f"127.0.0.1:{port}/file " in up.expect("Dashboard:")
        installation.enqueue("greet", "greetings/env", {"name": "Ann"})
        assert installation.ended("greetings/env")["output"] == "hello Ann"
        with urlopen(f"http://127.0.0.1:{port}/healthz", timeout=30) as page:
            assert page.status == 200
        up.stop()
    assert "--env-file" not in "".join(up.said), "no warning about a file that was read"


def test_the_settings_that_the_production_page_of_0_11_0_advised_still_start(installation):
    (installation.folder / "tidelog.toml").write_text(
        f'postgres = "{installation.variables["TIDELOG_POSTGRES"]}"\n'
        "monitor_anonymous = false\n"
        "monitor_stable_errors = true\n"
        "large_values_within_timeout = true\n"
        "small_transactions = true\n"
    )
    with installation.start("up", "shop:app", "--port", "0") as up:
        up.expect("Dashboard:")
        installation.enqueue("greet", "greetings/ann", {"name": "Ann"})
        assert installation.ended("greetings/ann")["output"] == "hello Ann"
        up.stop()
    ignored = re.findall(r"The key '(\w+)' of tidelog.toml is not a setting", "".join(up.said))
    assert set(ignored) == {"monitor_anonymous", "monitor_stable_errors", "large_values_within_timeout"}


def test_a_tilde_that_the_shell_has_left_is_expanded(tmp_path):
    (tmp_path / "wrong.env").write_bytes(b"\0")
    result = CliRunner().invoke(app, ["jobs", "--env-file=~/wrong.env"], env={"HOME": str(tmp_path)})
    assert "UTF-8" in result.output


@pytest.mark.parametrize("name", ["cancel", "requeue", "rerun", "purge", "revive", "reschedule"])
def test_no_change_drops_a_filter(tmp_path, monkeypatch, capsys, name):
    monkeypatch.chdir(tmp_path)
    root = typer.main.get_command(app)

    def refusal(*arguments):
        with pytest.raises(SystemExit) as ended:
            root.main([name, "--state", "Scheduled", *arguments])
        return ended.value.code, " ".join(capsys.readouterr().err.replace("│", "").split())

    options = [each for each in root.commands[name].params if each.rich_help_panel == "Filters"]
    filters = [each.opts[0] for each in options if not each.is_flag]  # a flag has no value to lose
    assert "--tag" in filters
    for option in filters:
        code, message = refusal(option, "")
        assert (code, option.lstrip("-") in message) == (1 if option == "--queue" else 2, True), message
        if option not in ("--state", "--tag", "--any-tag"):
            code, message = refusal(option, "1h", "--json", f"{option}=2h")
            assert (code, f"{option}: it is repeated" in message) == (2, True), message


def test_a_repeated_option_is_refused_unless_it_has_the_same_value(running):
    running.enqueue("greet", "twice/1", None, "--delay", "1h", "--tag", "--queue")
    assert running.run("jobs", "--queue", "other", "--queue", "twice").exit_code == 2
    listed = running.run("jobs", "--queue", "twice", "--workflow", "", "--json")
    assert [job["job_id"] for job in json.loads(listed.stdout)["jobs"]] == ["twice/1"]
    assert "--workflow is empty" in listed.stderr
    filters = ["--tag", "--queue", "--queue", "twice", "--queue=twice", "--state=Leased", "--state=Scheduled"]
    assert "--actor: it is repeated" in running.run("cancel", *filters, "--actor=ann", "--actor=bob").stderr
    assert running.run("cancel", *filters).stdout.startswith("1 cancelled")


def test_roles_and_nested_commands_refuse_a_repeated_option(tmp_path):
    run = Installation.at(tmp_path).run
    ended = run("up", "--queues", "mail", "--queues", "orders", "--help")
    message = " ".join(ended.stderr.replace("│", "").split())
    assert (ended.exit_code, "Separate several values with commas" in message) == (2, True)
    ended = run("observers", "redrive", "--limit=1", "--limit=2", "--help")
    assert "--limit: it is repeated" in ended.stderr
