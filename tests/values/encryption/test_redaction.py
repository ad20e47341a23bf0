"""A recorded failure shows the same secrets with encryption as without it: none."""

import re
from contextlib import closing

import httpx
from tests.cli.running import Installation

from tidelog import App, Settings
from tidelog.encryption import Encryption, Keys

KEY = bytes(range(32))
BANK = f"""\
from pydantic import BaseModel

from tidelog import App, JobContext, Redactor
from tidelog.encryption import Encryption, Keys

app = App(encryption=Encryption(Keys({{"k": {KEY!r}}})), redact=Redactor(names=["iban"]))


class Login(BaseModel):
    user: str

    def model_post_init(self, _):
        if not self.user:
            raise ValueError("secret=Hidden0")


def charge():
    error = ConnectionError("declined: password=Hidden1 iban=Hidden2")
    error.body, error.content = "Hidden3 is free text", b"Hidden3"
    error.api_key, error.token, error.code = "Hidden4", 987654321, "card_expired"
    error.params, error.login = {{"message": "Hidden5", "class": ["Hidden6"]}}, Login(user="Hidden7")
    members = [OSError("postgresql://ann:Hidden9@db")]
    try:
        Login(user="")
    except ValueError as invalid:
        members.append(invalid)
    raise error from ExceptionGroup("token=Hidden8", members)


@app.job("pay")
async def pay(ctx: JobContext) -> str:
    try:
        await ctx.step("charge", charge)
    except ConnectionError as error:
        await ctx.step("fallback", lambda: {{"error": {{"message": "token=Chosen"}}}})
        await ctx.sleep("pause", 0.01)
        return error.api_key.lower()
"""


def test_the_page_and_the_command_redact_a_recorded_failure(tmp_path, postgres_dsn, monkeypatch):
    (tmp_path / "bank.py").write_text(BANK, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    given = {"postgres": postgres_dsn, "partitions": "1", "monitor_access": str(tmp_path / "monitor.toml")}
    installation = Installation(tmp_path).having(**given)
    app = App(Settings(**given), encryption=Encryption(Keys({"k": KEY})))
    with installation.start("up", "bank:app", "--port", "0") as process, closing(app.sync_client()) as client:
        address = process.expect("Dashboard: ").split()[1].partition("/sign-in")[0]
        job = client.wait(client.enqueue("pay"))
        assert (job.attempt > 1, job.output_value) == (True, "hidden4")
        token = installation.run("monitor", "token", "bot", "--scopes", "view sensitive").stdout.strip()
        page = httpx.get(f"{address}/jobs/{job.job_id}", headers={"Authorization": f"Bearer {token}"}).text
        printed = installation.run("steps", job.job_id, "--app", "bank:app", "--json").stdout
    for text in (page, printed):
        assert re.findall(r"Hidden\d|987654321", text) == []
        for kept in (
            "ConnectionError",
            "declined: password=***",
            "card_expired",
            "secret=***",
            "token=Chosen",
        ):
            assert kept in text
