"""The sign-in link has all scopes, so it goes to a terminal and into no log."""

import asyncio
import logging
import os
import pty
import re
import shlex
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from tests.cli.running import Installation
from tests.providers.waiting import until

from tidelog import App, Settings, running


def first_line(installation, *options, on_terminal):
    """Start a monitor, and return what it says about the dashboard."""
    screen, stderr = pty.openpty() if on_terminal else os.pipe()
    command = [sys.executable, "-m", "tidelog", "monitor", "--port", "0", *options]
    environment = os.environ | installation.variables
    with (
        subprocess.Popen(command, cwd=installation.folder, env=environment, stderr=stderr) as process,
        os.fdopen(screen, encoding="utf-8") as lines,
    ):
        os.close(stderr)
        try:
            return next(line for line in lines if "Dashboard: " in line)
        finally:
            process.terminate()


@pytest.mark.parametrize(
    ("on_terminal", "log_format", "has_link"),
    [(True, "text", True), (True, "json", False), (False, "text", False)],
)
def test_only_a_terminal_gets_the_link(postgres_dsn, tmp_path, on_terminal, log_format, has_link):
    installation = Installation(tmp_path).having(postgres=postgres_dsn)
    line = first_line(installation, "--log-format", log_format, on_terminal=on_terminal)
    assert ("code=" in line, "tidelog monitor link" in line) == (has_link, not has_link)


@pytest.mark.parametrize(
    "own", [{}, {"monitor_access": "my files/access.toml", "monitor_prefix": "/ops"}], ids=["defaults", "own"]
)
async def test_the_command_that_a_log_names_signs_in(
    postgres_dsn, tmp_path, monkeypatch, capsys, caplog, own
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my files").mkdir()
    caplog.set_level(logging.INFO, "uvicorn.access")
    app, said = App(Settings(postgres=postgres_dsn, **own)), []
    async with running(app, port=0, queues=["mail"]), httpx.AsyncClient() as browser:
        await until(lambda: said.append(capsys.readouterr().err) or "Dashboard: " in "".join(said))
        hint = re.search(r"Dashboard: (\S+) \(to sign in, run `(.*)`(?: in (.*))?\)", "".join(said))
        address, command, folder = hint.groups()
        assert (await browser.get(f"{address}/api/v1/jobs")).status_code == 401
        variables = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        link = await asyncio.to_thread(
            subprocess.check_output, shlex.split(command), cwd=folder or "/", env=variables, text=True
        )
        assert (await browser.get(link.strip())).status_code == 303
        assert (await browser.get(f"{address}/api/v1/jobs")).status_code == 200
    requests = [record.getMessage() for record in caplog.records if record.name == "uvicorn.access"]
    assert any("/sign-in" in line for line in requests)
    assert "code=" not in "".join(said + requests)
