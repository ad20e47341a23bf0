"""Logs: control characters, JSON, and a quiet Kafka client."""

import json
import logging
import re
import sys

import pytest

from tidelog.cli.console import print_json, print_message
from tidelog.cli.logs import LogFormat, LogLevel, set_up_logging
from tidelog.util.formatting import escape, escape_lines


@pytest.mark.parametrize(
    ("name", "level", "is_brief", "messages", "tracebacks"),
    [
        ("tidelog.engine", LogLevel.INFO, False, 2, 2),
        ("aiokafka.producer.sender", LogLevel.INFO, False, 1, 0),
        ("aiokafka", LogLevel.WARNING, True, 0, 0),
        ("aiokafka", LogLevel.DEBUG, False, 2, 2),
    ],
)
def test_repeated_messages_of_the_kafka_client_are_dropped(
    name: str,
    level: LogLevel,
    is_brief: bool,
    messages: int,
    tracebacks: int,
    capsys: pytest.CaptureFixture[str],
) -> None:
    set_up_logging(LogLevel.WARNING, is_brief=True)
    set_up_logging(level, is_brief=is_brief)
    for _ in range(2):
        logging.getLogger(name).error("Unable connect to node %s", 1, exc_info=ConnectionError("no broker"))
    logged = capsys.readouterr().err
    assert (logged.count("node 1"), logged.count("ConnectionError")) == (messages, tracebacks)
    assert ("ERROR" in logged) == bool(tracebacks), "filtered Kafka errors become warnings"


class Unprintable:
    def __str__(self) -> str:
        raise RuntimeError


def test_json_has_one_object_a_line_with_the_fields_of_the_record(capsys: pytest.CaptureFixture[str]) -> None:
    set_up_logging(LogLevel.INFO, LogFormat.JSON)
    logger = logging.getLogger("tidelog.worker")
    logger.warning("Job %s failed\nforged", "q/1", extra={"job_id": "q/1", "attempt": 2, "time": "mine"})
    logger.error("It failed", exc_info=ValueError("no \ud800"))
    odd_fields = {"nan": float("nan"), "large": 2**70, "text": "\ud800", "object": Unprintable()}
    logger.error("odd", extra=odd_fields)
    print_message("Tidelog is up")
    warning, error, odd, said = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", warning.pop("time"))
    assert warning == {
        "level": "WARNING",
        "logger": "tidelog.worker",
        "message": "Job q/1 failed\nforged",
        "job_id": "q/1",
        "attempt": 2,
    }
    assert error["exception"] == "ValueError: no \\ud800"
    assert (odd["message"], odd["large"]) == ("odd", str(2**70))
    assert (said["level"], said["message"]) == ("INFO", "Tidelog is up")


@pytest.mark.parametrize("log_format", LogFormat)
def test_our_tracebacks_have_no_secrets(log_format, capsys):
    """Their causes may come from a store of keys, or from the function that signs users in."""
    set_up_logging(LogLevel.INFO, log_format)
    error = RuntimeError("The store of the data keys failed.")
    error.__cause__ = ConnectionError("403 for https://vault.example/?token=hunter2")
    logging.getLogger("tidelog.monitor.problems").error("Unexpected error", exc_info=error)
    said = capsys.readouterr().err
    assert ("token=***" in said, "hunter2" in said) == (True, False)


def test_control_characters_are_escaped() -> None:
    """Those that move the cursor, break the line or reverse the text, and half characters."""
    harmless = "ünïcödé 日本 😀 [bold]markup[/bold] :smile:"
    assert escape(harmless) == harmless
    text = "\x1b[31m \x9b31m \r\n \x00 \x7f \u202e \u2028 \ud800"
    assert escape(text) == r"\x1b[31m \x9b31m \r\n \x00 \x7f \u202e \u2028 \ud800"
    assert escape_lines(text) == escape(text).replace(r"\n", "\n")


@pytest.mark.parametrize("log_format", LogFormat)
def test_no_text_forges_a_record_or_controls_the_terminal(log_format, capsys):
    forged = "no\n2030-01-01T00:00:00.000Z INFO tidelog.worker: forged \x1b[2J \x9b \u202e \u2028"
    set_up_logging(LogLevel.INFO, log_format)
    logger = logging.getLogger("tidelog.worker")
    logger.error("Job %s", forged, exc_info=ValueError(forged), extra={"wire_name": forged})
    formatted_before = {"name": logger.name, "levelno": logging.ERROR, "msg": "Job", "exc_text": forged}
    logger.handle(logging.makeLogRecord(formatted_before))
    print_message(f"tidelog: {forged}", level=logging.ERROR)
    lines = capsys.readouterr().err.rstrip("\n").split("\n")
    assert len([line for line in lines if not line.startswith(" ")]) == 3
    assert all(line.isprintable() for line in lines)
    if log_format is LogFormat.JSON:
        assert json.loads(lines[0])["wire_name"] == forged


def test_json_on_a_terminal_has_the_same_value_without_control_characters(capsys, monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    print_json({"wire_name": "é \u202e \x9b2J"})
    assert capsys.readouterr().out == '{"wire_name":"é \\u202e \\u009b2J"}\n'


@pytest.fixture
def add_console():
    """Adds a handler to the root logger, as an application does when Tidelog imports it."""
    added = []

    def add(stream, level=logging.NOTSET):
        added.append(handler := logging.StreamHandler(getattr(sys, stream)))
        handler.setLevel(level)
        handler.setFormatter(logging.Formatter("theirs: %(levelname)s %(message)s"))
        logging.root.addHandler(handler)
        return handler

    yield add
    for handler in added:
        logging.root.removeHandler(handler)


def test_a_console_handler_of_the_application_doubles_no_line(add_console, capsys):
    set_up_logging(LogLevel.INFO)
    console = add_console("stderr", logging.WARNING)
    logger = logging.getLogger("shop")
    logger.warning("once")
    logging.getLogger("aiokafka").error("retried")
    assert "".join(capsys.readouterr()) == "theirs: WARNING once\ntheirs: WARNING retried\n"
    logger.info("below its level")
    logging.root.removeHandler(console)
    logger.warning("after its removal")
    lines = "".join(capsys.readouterr()).splitlines()
    assert [line.partition(" shop: ")[2] for line in lines] == ["below its level", "after its removal"]


@pytest.mark.parametrize("is_same_file", [True, False])
@pytest.mark.parametrize("has_formatter", [True, False])
def test_standard_error_has_each_level_once_beside_a_handler_of_standard_output(
    is_same_file, has_formatter, add_console, tmp_path, monkeypatch
):
    errors = tmp_path / "errors"
    with errors.open("a") as stderr, (errors if is_same_file else tmp_path / "output").open("a") as stdout:
        monkeypatch.setattr("sys.stderr", stderr)
        monkeypatch.setattr("sys.stdout", stdout)
        set_up_logging(LogLevel.INFO)
        console = add_console("stdout")
        if not has_formatter:
            console.setFormatter(None)
        logging.getLogger("shop").error("failed")
        monkeypatch.undo()
    assert errors.read_text().count("ERROR") == 1


def test_a_filter_of_that_handler_sees_each_record_once(add_console, capsys):
    """A filter that drops repetitions would otherwise drop everything."""
    set_up_logging(LogLevel.INFO)
    seen = []
    add_console("stdout").addFilter(lambda record: seen.append(record) or len(seen) == 1)
    logging.getLogger("shop").error("lost?")
    assert capsys.readouterr().out == "theirs: ERROR lost?\n"


def test_that_handler_does_not_replace_json(add_console, capsys):
    set_up_logging(LogLevel.INFO, LogFormat.JSON)
    add_console("stdout")
    logging.getLogger("shop").warning("once")
    assert json.loads(capsys.readouterr().err)["message"] == "once"


@pytest.mark.parametrize("force", [False, True])
def test_basic_config_needs_force(force, monkeypatch, capsys):
    monkeypatch.setattr(logging.root, "handlers", [])
    set_up_logging(LogLevel.INFO)
    logging.basicConfig(stream=sys.stdout, force=force)
    logging.getLogger("shop").warning("once")
    out, err = capsys.readouterr()
    assert (out.count("once"), err.count("once")) == ((1, 0) if force else (0, 1))
