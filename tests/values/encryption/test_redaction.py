"""A recorded failure shows the same secrets with encryption as without it: none."""

import json
import re
from contextlib import closing

import httpx
from tests.cli.running import Installation
from tests.values.encryption import contract

from tidelog import App, Settings
from tidelog.client.building.checking import check_command
from tidelog.encryption import Encryption, Keys
from tidelog_events.commands import Claim, RecordStep

KEY = bytes(range(32))
BANK = f"""\
from tidelog import App, Redactor, Retry, StepFailed, StrictContext
from tidelog.encryption import Encryption, Keys

app = App(encryption=Encryption(Keys({{"k": {KEY!r}}})), redact=Redactor(names=["iban"]))


def charge():
    error = ConnectionError("declined: password=Hidden1 iban=Hidden2")
    error.api_key = "Hidden4"
    raise error from OSError("postgresql://ann:Hidden9@db")


@app.job("pay", retry=Retry(1))
async def pay(ctx: StrictContext) -> None:
    try:
        await ctx.step("charge", charge)
    except StepFailed:
        await ctx.step("fallback", lambda: {{"error": {{"message": "token=Chosen"}}}})
"""
LENIENT_FAILURE = """
{"step": "charge", "times": 1, "after": 1e-06, "batch": 1, "error": {
  "class": "builtins:ConnectionError", "message": "declined: password=Hidden1 iban=Hidden2",
  "bases": ["builtins:OSError"], "args": [{"same": "message"}],
  "attributes": {
    "body": "Hidden3 is free text", "content": {"class": "builtins:bytes", "json": "\\"Hidden3\\""},
    "api_key": "Hidden4", "token": 987654321, "code": "card_expired",
    "params": {"dict": {"message": "Hidden5", "class": {"list": ["Hidden6"]}}},
    "login": {"class": "bank:Login", "json": "{\\"user\\":\\"Hidden7\\"}"}},
  "__cause__": {
    "class": "builtins:ExceptionGroup", "message": "token=Hidden8 (2 sub-exceptions)",
    "bases": ["builtins:BaseExceptionGroup"], "args": ["token=Hidden8"],
    "members": [
      {"class": "builtins:OSError", "message": "postgresql://ann:Hidden9@db", "args": [{"same": "message"}]},
      {"class": "pydantic_core._pydantic_core:ValidationError", "message": "Login",
       "bases": ["builtins:ValueError"],
       "errors": [["value_error", [], "Value error, secret=Hidden0", {"dict": {"error": {"error": {
         "class": "builtins:ValueError", "message": "secret=Hidden0", "args": [{"same": "message"}]}}}}]]}]}}}
"""
"""What 0.11.0 recorded, with encryption, for a step on a `JobContext`: the exception with all its secrets."""


def store_lenient_job(client):
    """Act as a worker of 0.11.0, in a queue that no other worker serves."""
    job_id = client.enqueue("pay", queue="old")
    client.execute(check_command(Claim, worker_id="old", queue="old"))
    fallback = json.dumps({"error": {"message": "token=Chosen"}})
    for name, text in ("failed#1:charge", LENIENT_FAILURE), ("fallback", fallback):
        value = contract.encrypt(KEY, "k", text.encode(), f"step:{name}", "old", "pay")
        step = check_command(RecordStep, job_id=job_id, worker_id="old", attempt=1, name=name, value=value)
        client.execute(step)
    return job_id


def test_the_page_and_the_command_redact_a_recorded_failure(tmp_path, postgres_dsn, monkeypatch):
    (tmp_path / "bank.py").write_text(BANK, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    given = {"postgres": postgres_dsn, "partitions": "1", "monitor_access": str(tmp_path / "monitor.toml")}
    installation = Installation(tmp_path).having(**given)
    app = App(Settings(**given), encryption=Encryption(Keys({"k": KEY})))
    with installation.start("up", "bank:app", "--port", "0") as process, closing(app.sync_client()) as client:
        address = process.expect("Dashboard: ").split()[1].partition("/sign-in")[0]
        lenient = store_lenient_job(client)
        job = client.wait(client.enqueue("pay"))
        assert job.state == "Succeeded"
        token = installation.run("monitor", "token", "bot", "--scopes", "view sensitive").stdout.strip()
        for job_id, details in (job.job_id, []), (lenient, ["card_expired", "secret=***"]):
            page = httpx.get(f"{address}/jobs/{job_id}", headers={"Authorization": f"Bearer {token}"}).text
            printed = installation.run("steps", job_id, "--app", "bank:app", "--json").stdout
            for text in (page, printed):
                assert re.findall(r"Hidden\d|987654321", text) == []
                for kept in ("ConnectionError", "declined: password=***", "token=Chosen", *details):
                    assert kept in text
