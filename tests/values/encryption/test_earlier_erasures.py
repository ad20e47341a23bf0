"""What release 0.3.0 has erased, with its own code, is still erased after the upgrade."""

import asyncio
import os
import subprocess
from contextlib import closing

import psycopg
import pytest
from tests.cli.running import SECONDS, Installation
from tests.providers.waiting import wait_until
from tests.releases.checkout import install
from tests.releases.stored import Release
from tests.values.encryption.test_key_table import BACKUP, KEY, client_of, restore, run

from tidelog import App, Settings
from tidelog.encryption import DataKeyErased, DataKeyMissing, Encryption, Keys
from tidelog.values.envelope import Envelope

SHOP = f"""\
from tidelog import App
from tidelog.encryption import Encryption, Keys

app = App(encryption=Encryption(Keys({{"k": {KEY!r}}})))


@app.job("greet")
async def greet() -> str:
    return "hello"


def enqueue(key, data_key):
    client = app.sync_client()
    assert client.get(client.enqueue(greet.job(), key=key, data_key=data_key, delay=3600))
"""
NAMES = {"erased": 'é "1"', "reused": "user-2", "kept": "user-3", "lost": "user-4"}


def run_with(version, installation, script):
    """Run a script against `tidelog up`, both with the code of a release."""
    python = install(Release(version).json("release.json")["commit"]) / "venv/bin/python"
    where = {"cwd": installation.folder, "env": {**os.environ, **installation.variables}}
    command = [python, "-m", "tidelog", "up", "shop:app", "--no-monitor"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, **where) as up:
        try:
            assert any("Tidelog is up" in line for line in up.stderr)
            subprocess.run([python, "-c", f"from shop import *\n{script}"], check=True, **where)
        finally:
            up.terminate()
            up.communicate(timeout=SECONDS)


def sql(dsn, statement, *values):
    with psycopg.connect(dsn) as connection:
        cursor = connection.execute(statement, values)
        return cursor.description and cursor.fetchall()


async def outcomes(dsn, payloads):
    async def outcome(payload):
        try:
            return await client.cipher.key_of(Envelope.parse(payload)) and "read"
        except (DataKeyErased, DataKeyMissing) as error:
            return "erased" if isinstance(error, DataKeyErased) else "missing"

    async with client_of(Settings(postgres=dsn)) as client:
        return {key: await outcome(payload) for key, payload in payloads}


@pytest.mark.long
def test_an_erasure_of_0_3_0_survives_the_upgrade(postgres_dsn, tmp_path):
    dsn = postgres_dsn
    (tmp_path / "shop.py").write_text(SHOP, encoding="utf-8")
    installation = Installation(tmp_path).having(postgres=dsn, partitions="1")

    run_with("0.3.0", installation, f"for each in {NAMES}.items(): enqueue(*each)")
    backup = asyncio.run(run("pg_dump", *BACKUP, dsn))
    erase = f"for name in {NAMES['erased']!r}, 'user-2': app.sync_client().erase(name)"
    run_with("0.3.0", installation, f"{erase}\nenqueue('again', 'user-2')")
    assert installation.run("init").exit_code == 0
    sql(dsn, "DELETE FROM tidelog.data_keys WHERE name = %s", NAMES["lost"])
    assert installation.run("rebuild").exit_code == 0

    payloads = sql(dsn, "SELECT substr(job_id, 9), payload::text FROM tidelog.jobs")
    expected = {"erased": "erased", "reused": "erased", "again": "read", "kept": "read", "lost": "missing"}
    assert asyncio.run(outcomes(dsn, payloads)) == expected
    assert sql(dsn, "TABLE tidelog.erasures") == []
    app = App(Settings(postgres=dsn), encryption=Encryption(Keys({"k": KEY})))
    with (
        installation.start("up", "shop:app", "--no-monitor") as process,
        closing(app.sync_client()) as client,
    ):
        process.expect("Tidelog is up")
        for key in NAMES:
            client.reschedule(f"default/{key}")
        states = [client.wait(f"default/{key}").state for key in ("erased", "reused", "kept")]
        assert states == ["Quarantined", "Quarantined", "Succeeded"]
        wait_until(lambda: client.get("default/lost").returned)
        for (name,) in sql(dsn, "SELECT name FROM tidelog.earlier_keys WHERE key_created_at IS NULL"):
            client.erase(name)
        process.stop()

    asyncio.run(restore(dsn, backup))
    assert asyncio.run(outcomes(dsn, payloads)) == expected | {"lost": "read", "reused": "read"}
