"""The recipes for limits at each deploy and for a password that expires, on real installations."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from tests.cli.running import Installation
from tests.docs.blocks import ROOT, blocks_of
from tests.docs.command_line import command_lines, words_of
from tests.providers.postgres_pair import Server, running_server
from tests.providers.waiting import wait_until


def block_with(page: str, text: str) -> str:
    [source] = [block.source for block in blocks_of(ROOT / "docs" / page) if text in block.source]
    return source


def wait_until_shown(site: Installation, job_id: str) -> None:
    wait_until(lambda: site.run("job", job_id).exit_code == 0)


def test_a_deploy_keeps_an_override_and_a_pause_until_the_declared_rate_is_set(
    postgres_dsn: str, tmp_path: Path
) -> None:
    site = Installation.at(tmp_path).having(log=postgres_dsn, postgres=postgres_dsn)
    with (tmp_path / "shop.py").open("a") as shop:
        shop.write(
            '\napp.queue("mail", rate="1/min", limit=3)\napp.job("mail", queue="mail")(lambda: None)\n'
        )
    override, show, give_up = command_lines(block_with("how-to/queues.md", "the provider is in trouble"))

    def run(line: str) -> None:
        done = site.run(*words_of(line)[1:])
        assert done.exit_code == 0, done.output

    def wait_for_mail(*expected: object) -> None:
        names = "concurrency_limit", "rate_limit", "rate_window", "overrides", "paused"

        def is_shown() -> bool:
            queues = site.json("queues")["queues"]
            return expected in [tuple(map(each.get, names)) for each in queues if each["queue"] == "mail"]

        wait_until(is_shown)

    with site.start("up", "shop:app", "--no-monitor") as up:
        up.expect("Tidelog is up")
        wait_for_mail(3, 1, 60, [], False)
        for line in (override, show, "tidelog pause mail"):
            run(line)
    deployed = (tmp_path / "shop.py").read_text().replace('"1/min", limit=3', '"1/min", limit=2')
    (tmp_path / "shop.py").write_text(deployed)
    with site.start("up", "shop:app", "--no-monitor") as up:
        up.expect("Tidelog is up")
        wait_for_mail(2, 10, 3_600, ["rate"], True)
        run(give_up)
        wait_for_mail(2, 1, 60, [], True)


class Provider:
    """A server that asks the user `shop` for a password, and the guide's script that fetches it."""

    def __init__(self, server: Server, folder: Path) -> None:
        self.server = server
        self.passfile = folder / "pgpass"
        self.dsn = f"postgresql://shop@127.0.0.1:{server.port}/shop?passfile={self.passfile}"
        self.site = Installation.at(folder).having(log=self.dsn, postgres=self.dsn)
        self._command = folder / "fetch-password"
        server.sql("CREATE ROLE shop LOGIN")
        server.sql("CREATE DATABASE shop OWNER shop")
        rules = server.data / "pg_hba.conf"
        rules.write_text("host all shop 127.0.0.1/32 scram-sha-256\n" + rules.read_text())
        server.stop()
        server.start()

    def rotate(self, password: str) -> None:
        self.server.sql(f"ALTER ROLE shop PASSWORD '{password}'")
        self.answer_with(f"echo '{password}'")

    def answer_with(self, command: str) -> None:
        self._command.write_text(f"#!/bin/sh\n{command}\n")
        self._command.chmod(0o700)

    def renew(self) -> None:
        folder = self.passfile.parent
        variables = {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}
        script = block_with("production.md", "fetch-password")
        subprocess.run(["/bin/sh", "-c", script], cwd=folder, env=variables, check=False)

    def close_connections(self) -> None:
        self.server.sql(
            "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'shop'"
        )


@pytest.fixture
def provider(own_postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Provider]:  # noqa: ARG001
    monkeypatch.delenv("PGPASSWORD", raising=False)
    with running_server() as server:
        yield Provider(server, tmp_path)


SIGNED_URL = "db.example:5432/?Action=connect&X-Signature=a%2Fb+c="


def test_running_roles_follow_a_password_that_is_renewed_late(provider: Provider) -> None:
    site = provider.site
    provider.rotate("first")
    provider.renew()
    with site.start("up", "shop:app", "--no-monitor") as up:
        up.expect("Tidelog is up")
        # The worker connects just after that line, and a wrong password at its start ends the command.
        site.enqueue("greet", "greetings/first", {"name": "Bob"})
        wait_until_shown(site, "greetings/first")
        assert site.ended("greetings/first")["state"] == "Succeeded"
        provider.rotate(SIGNED_URL)
        provider.close_connections()
        up.expect("password authentication failed")
        provider.renew()
        site.enqueue("greet", "greetings/ann", {"name": "Ann"})
        wait_until_shown(site, "greetings/ann")
        assert site.ended("greetings/ann")["state"] == "Succeeded"
        up.stop()
    assert SIGNED_URL not in "".join(up.said)


def test_a_failed_fetch_keeps_the_password(provider: Provider) -> None:
    provider.rotate("first")
    provider.renew()
    provider.answer_with("exit 1")
    provider.renew()
    assert provider.site.run("init").exit_code == 0


def test_a_refused_password_names_its_source(provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    def refusal(site: Installation) -> str:
        return " ".join(site.run("init").output.split())

    provider.rotate("first")
    assert "passfile of the address exists" in refusal(provider.site)
    provider.renew()
    with_password = f"{provider.dsn}&password=old"
    assert "Remove that password" in refusal(provider.site.having(log=with_password, postgres=with_password))
    monkeypatch.setenv("PGPASSWORD", "old")
    assert "PGPASSWORD is set" in refusal(provider.site)


@pytest.mark.parametrize("password", ["k7:Qx", "k7\\Qx", "k7\\\\:Q\\"])
def test_one_password_file_serves_tidelog_and_libpq(provider: Provider, password: str) -> None:
    provider.server.sql(f"ALTER ROLE shop PASSWORD '{password}'")
    provider.answer_with(f"printf '%s\\n' '{password}'")
    provider.renew()
    psycopg.connect(provider.dsn).close()
    assert provider.site.run("init").exit_code == 0


def test_a_token_that_was_written_without_escapes_still_connects(provider: Provider) -> None:
    provider.rotate(SIGNED_URL)
    provider.passfile.write_text(f"# for Tidelog\n*:*:other:shop:wrong\n*:*:*:shop:{SIGNED_URL}\n")
    provider.passfile.chmod(0o600)
    assert provider.site.run("init").exit_code == 0
