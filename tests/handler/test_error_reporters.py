"""What the real SDK of Sentry sends, and what any other error reporter finds in a log record."""

import logging
import shutil
import signal
import traceback
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import pytest
from confluent_kafka.admin import AdminClient, NewTopic
from tests.cli.running import Installation
from tests.handler import sentry_file
from tests.providers.waiting import wait_until

from tidelog import App, NewJob, Retry, Settings, StrictContext
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness

VALUE = "DE02120300000000202051"
ENCRYPTION = Encryption(Keys({"k": bytes(32)}))
JOB_TYPES = "async thread hook step chunk timeout mistyped harmless captured logs observed".split()  # noqa: SIM905


def frames_of(event):
    parts = [part for kind in ("exception", "threads") for part in event.get(kind, {}).get("values", ())]
    return [frame for part in parts for frame in part.get("stacktrace", {}).get("frames", ())]


def reported(installation, settings, job_types, awaited, *, is_encrypted):
    """Run these jobs of `reported_shop.py`, and return Sentry's events once they have all awaited texts."""
    shutil.copy(Path(__file__).with_name("reported_shop.py"), installation.folder / "shop.py")
    shutil.copy(sentry_file.__file__, installation.folder)
    installation.variables["ENCRYPT"] = "1" if is_encrypted else ""
    file = installation.folder / sentry_file.FILE
    file.touch()
    app = App(settings, encryption=ENCRYPTION if is_encrypted else None)
    with installation.start("up", "shop:app", "--no-monitor", "--quarantine-after", "0") as up:
        up.expect("Tidelog is up")
        with closing(app.sync_client()) as client:
            for name in job_types:
                payload = {"values": {"value": VALUE}} if name == "chunk" else {"value": VALUE}
                client.enqueue(NewJob(name, payload, key=name))
        wait_until(lambda: all(text in file.read_text() for text in awaited))
        up.signal(signal.SIGTERM)
        assert up.end() == 0
    received = sentry_file.Received(installation.folder)
    assert (received.queries, received.span_names) == (set(), set())
    assert "hunter2" not in received.text
    assert not (is_encrypted and VALUE in received.text)
    for event in received.events:
        assert event["release"] == "seen by the application"
        for frame in frames_of(event):
            assert not (frame["module"].startswith("tidelog") and frame.get("vars")), frame
    return received.events


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_sentry_gets_no_secret_and_with_encryption_no_value(tmp_path, postgres_dsn, is_encrypted):
    installation = Installation(tmp_path).having(postgres=postgres_dsn, partitions="1")
    awaited = [f"Job default/{name} " for name in JOB_TYPES[:8]]
    awaited += ["Observer ledger failed", '"function": "captured"', "The bank is slow."]
    events = reported(
        installation, Settings(postgres=postgres_dsn), JOB_TYPES, awaited, is_encrypted=is_encrypted
    )

    frames = [frame for event in events for frame in frames_of(event)]
    with_value = {frame["function"] for frame in frames if VALUE in str(frame.get("vars"))}
    assert with_value >= (set() if is_encrypted else {"harmless", "captured", "complain"})
    (place, *_) = (frame for frame in frames if frame["function"] == "in_thread")
    assert (place["module"], place["context_line"].strip()) == ("shop", "refuse(value)")


@pytest.mark.slow
def test_sentry_gets_nothing_from_a_sink(tmp_path, postgres_dsn, kafka):
    prefix = f"test-{uuid4().hex}"
    given = {"postgres": postgres_dsn, "log": f"kafka://{kafka.address}", "prefix": prefix, "partitions": "1"}
    installation = Installation(tmp_path).having(**given)
    installation.variables["SINK"] = f"{prefix}-output"
    with AdminClient({"bootstrap.servers": kafka.address}) as admin:
        admin.create_topics([NewTopic(f"{prefix}-output", 1, 1)])[f"{prefix}-output"].result()
    reported(installation, Settings(**given), ["observed"], ["sink:observed waits"], is_encrypted=True)


def variables_in(error):
    """By function, the variables that an error reporter finds in an exception, its causes and its callers."""
    found = {}
    while error is not None:
        for frame, _ in traceback.walk_tb(error.__traceback__):
            if frame.f_locals or frame.f_back:
                found[frame.f_code.co_name] = dict(frame.f_locals)
        error = error.__cause__ or error.__context__
    return found


@pytest.mark.parametrize(
    ("message", "encryption", "functions"),
    [("no", None, {"pay", "charge"}), ("password=hunter2", None, set()), ("", ENCRYPTION, set())],
)
async def test_a_logged_exception_has_only_the_variables_of_the_handler(
    caplog, message, encryption, functions
):
    app = App(encryption=encryption)

    def charge(_iban):
        raise LookupError(message)

    @app.job("pay", retry=Retry(1))
    async def pay(ctx: StrictContext, iban: str) -> None:
        await ctx.step("look", lambda: None)
        try:
            charge(iban)
        except LookupError as error:
            raise RuntimeError from error

    async with Harness(app) as h:
        await h.enqueue(pay.job(VALUE))
        await h.run_until_idle()
    (record,) = (record for record in caplog.records if record.exc_info)
    assert record.exc_info[2] is record.exc_info[1].__traceback__
    assert variables_in(record.exc_info[1]).keys() == functions
    assert "charge(iban)" in "".join(traceback.format_exception(record.exc_info[1]))


@pytest.mark.parametrize(
    "name", ["tidelog.observer", "tidelog_projections.postgres.migration", "tidelog_shop"]
)
def test_only_the_loggers_of_tidelog_get_a_stand_in(caplog, name):
    App()
    error = ConnectionError("postgresql://ann:hunter2@db")
    try:
        raise error
    except ConnectionError:
        logging.getLogger(name).exception("It failed.")
    logged = caplog.records[-1].exc_info[1]
    if name == "tidelog_shop":
        assert logged is error
    else:
        assert (str(logged), variables_in(logged)) == ("postgresql://ann:***@db", {})
    assert variables_in(error)
