"""Failures stay visible, however and whenever the application configures logging."""

import asyncio
import json
import logging
from io import StringIO
from logging.config import dictConfig, fileConfig

import pytest
from tests.cli.running import Installation
from tests.roles.worker.installation import running_installation

from tidelog import NewJob, Retry
from tidelog.cli.log_guard import guard_logging
from tidelog.cli.logs import LogFormat, LogLevel, set_up_logging
from tidelog_events.transitions import DeadLettered

FAILED = "failed at attempt 1 and will not be retried"
HIDDEN = "are not logged, because"
ALEMBIC = """
[loggers]
keys = root
[handlers]
keys = console
[formatters]
keys =
[logger_root]
level = WARNING
handlers = console
[handler_console]
class = StreamHandler
args = (sys.stderr,)
"""


def configure(handler=None, level="INFO", **more):
    handlers = {"console": {"class": "logging.StreamHandler"} | (handler or {})}
    dictConfig({"version": 1, "handlers": handlers, "root": {"level": level, "handlers": ["console"]}} | more)


def fail_a_job(change, log_format=LogFormat.TEXT):
    """Run a job whose handler changes the logging, and then fails."""

    async def charge() -> None:
        change()
        raise ValueError("the bank is closed")

    async def role():
        set_up_logging(LogLevel.INFO, log_format)
        guard_logging()
        async with running_installation() as installation:
            installation.job(charge)
            async with installation.running_worker():
                job_id = await installation.client.enqueue(NewJob("charge", retry=Retry(max_attempts=1)))
                await installation.until(job_id, DeadLettered)

    asyncio.run(role())


@pytest.mark.parametrize(
    "change",
    [
        configure,
        lambda: fileConfig(StringIO(ALEMBIC)),
        lambda: dictConfig({"version": 1}),
        lambda: dictConfig({"version": 1, "root": {"level": "INFO"}}),
        lambda: configure(loggers={"tidelog.engine": {"level": "CRITICAL"}}),
        lambda: configure(level="CRITICAL", loggers={"tidelog": {"level": "INFO"}}),
    ],
)
def test_a_failure_is_logged_after_a_new_configuration(change, capsys):
    theirs = logging.getLogger("tidelogger")
    theirs.disabled = False
    fail_a_job(change)
    said = capsys.readouterr().err
    assert said.count(FAILED) == 1
    assert HIDDEN not in said
    assert theirs.disabled, "the configuration applies to all other loggers"


def test_loggers_that_were_disabled_before_the_start_log_again(capsys):
    logging.getLogger("tidelog.worker").disabled = True  # as by Django's LOGGING, under manage.py
    fail_a_job(lambda: None)
    assert FAILED in capsys.readouterr().err


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (logging.disable, "logging.disable()"),
        (lambda: configure(level="CRITICAL"), "the level of the root logger"),
        (lambda: configure({"level": "CRITICAL"}), "no handler"),
        (lambda: configure({"class": "logging.NullHandler"}), "no handler"),
        (lambda: configure({"filters": [logging.Filter("shop")]}), "no handler"),
    ],
)
def test_the_process_says_why_failures_are_not_logged(change, reason, capsys):
    fail_a_job(change)
    said = capsys.readouterr().err
    assert said.count(f"{HIDDEN} {reason}") == 1
    assert FAILED not in said


@pytest.mark.parametrize(
    "handler", [{}, {"stream": "ext://sys.stdout"}, {"level": "CRITICAL"}, {"filters": [lambda _: False]}]
)
def test_a_record_is_printed_once_beside_a_console_from_before_the_start(handler, capsys):
    configure(handler)  # as by Django's LOGGING, under manage.py
    fail_a_job(lambda: None)
    said = "".join(capsys.readouterr())
    assert (said.count(FAILED), said.count(HIDDEN)) == (1, 0)


@pytest.mark.parametrize("handler", [{}, {"stream": "ext://sys.stdout"}])
def test_a_failure_is_logged_as_json_beside_a_console_from_before_the_start(handler, capsys):
    configure(handler)  # as by Django's LOGGING, under manage.py
    fail_a_job(lambda: None, LogFormat.JSON)
    lines = [json.loads(line) for line in capsys.readouterr().err.splitlines() if line.startswith("{")]
    assert ["job_id" in line for line in lines if FAILED in line["message"]] == [True]


def test_it_says_so_in_json(capsys):
    fail_a_job(logging.disable, LogFormat.JSON)
    lines = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert [line["level"] for line in lines if HIDDEN in line["message"]] == ["ERROR"]


@pytest.mark.parametrize(
    "change",
    [
        lambda: configure(level="CRITICAL", loggers={"tidelog": {"level": "CRITICAL"}}),
        lambda: configure({"class": "logging.NullHandler"}, loggers={"tidelog": {"level": "CRITICAL"}}),
        lambda: configure(
            {"class": "logging.NullHandler"},
            loggers={"tidelog": {"handlers": ["console"], "propagate": False}},
        ),
        lambda: (setattr(logging.getLogger("tidelog.worker"), "disabled", True), configure()),
    ],
)
def test_an_application_may_silence_tidelog_by_name(change, capsys):
    fail_a_job(change)
    said = capsys.readouterr().err
    assert FAILED not in said
    assert HIDDEN not in said


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "change", "expected"),
    [
        ("worker shop:app --processes 2", "logging.config.dictConfig({'version': 1})", "Waiting for the log"),
        ("observe shop:app", "logging.config.dictConfig({'version': 1})", "Waiting for"),
        ("worker shop:app", "logging.disable()", HIDDEN),
    ],
)
def test_roles_log_after_the_import_of_such_an_application(tmp_path, arguments, change, expected):
    nowhere = f"postgresql:///shop?host={tmp_path}"
    installation = Installation.at(tmp_path).having(log=nowhere, postgres=nowhere)
    with (tmp_path / "shop.py").open("a") as shop:
        shop.write(f"\nimport logging.config\n{change}\n")
    with installation.start(*arguments.split()) as role:
        role.expect(expected)
