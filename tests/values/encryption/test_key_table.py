"""The data keys and the marks of erasures in Postgres: backups, custom stores, and the previous release."""

import asyncio
import os
import subprocess
from dataclasses import replace
from itertools import permutations

import asyncpg
import pytest
from tests.providers.postgres import embedded_programs
from tests.values.encryption import contract

from tidelog import App, Settings
from tidelog.cli.admin import initialise
from tidelog.encryption import (
    DataKeyErased,
    DataKeyMissing,
    Encryption,
    Keys,
    KeyStoreUnavailable,
    MemoryKeyStore,
)
from tidelog.values.envelope import Envelope, Key, Place
from tidelog.values.rotation import rewrap_all
from tidelog_events.jsontext import dumps
from tidelog_postgres import migration
from tidelog_projections import versions
from tidelog_projections.projection import Projection
from tidelog_projections.read import audit

KEY, NEW = bytes(range(32)), bytes(32)
PLACE = Place("payload")
ADD_OF_0_3_0 = "INSERT INTO tidelog.data_keys (name, wrapped) VALUES ($1, $2) ON CONFLICT (name) DO NOTHING"
TABLES = ("data_keys", "erasures")
ROWS = ("--data-only", "--inserts", "--on-conflict-do-nothing")
BACKUP = (*ROWS, *(f"--table=tidelog.{table}" for table in TABLES))


@pytest.fixture
def installed_schemas(request: pytest.FixtureRequest) -> list[str]:
    return ["log", "tables"] if "settings" in request.fixturenames else []


@pytest.fixture
async def settings(postgres_dsn):
    settings = Settings(log=postgres_dsn, postgres=postgres_dsn, partitions=1)
    await initialise(settings)
    return settings


@pytest.fixture
async def database(postgres_dsn):
    connection = await asyncpg.connect(postgres_dsn)
    yield connection
    await connection.close()


def client_of(settings, store=None, **keys):
    return App(settings, encryption=Encryption(Keys(keys or {"k": KEY}), store=store, cache=0)).client()


async def write(client, name):
    return Envelope.parse((await client.cipher.keys_to_write([name]))[name].encrypt(b"1", PLACE))


async def read(client, *envelopes):
    async def outcome(envelope):
        try:
            return (await client.cipher.key_of(envelope)).decrypt(envelope, PLACE) == b"1" and "read"
        except (DataKeyErased, DataKeyMissing) as error:
            return "erased" if isinstance(error, DataKeyErased) else "missing"

    return [await outcome(envelope) for envelope in envelopes]


async def run(program, *arguments, text=None):
    path = embedded_programs() / program
    done = await asyncio.to_thread(
        subprocess.run, [path, *arguments], input=text, capture_output=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


async def restore(dsn, backup):
    script = backup.replace(b"SET transaction_timeout", b"--")  # the server may be older than pg_dump
    await run("psql", "-v", "ON_ERROR_STOP=1", "-d", dsn, text=script)


@pytest.mark.parametrize("form", [(), ("--inserts", "--on-conflict-do-nothing")])
async def test_a_late_backup_is_merged_and_brings_no_erased_key_back(settings, database, form):
    async with client_of(settings) as client:
        names = ["idle", "busy", "busy too", "erased before", "erased meanwhile", "replaced and erased"]
        old = [await write(client, name) for name in names]
        backup = await run("pg_dump", "--data-only", *form, "-t", "tidelog.data_keys", settings.postgres)
        await client.erase("erased before")
        await database.execute("TRUNCATE tidelog.data_keys")
        new = [await write(client, name) for name in ("busy", "erased before", "replaced and erased")]
        assert await read(client, *old) == ["missing"] * 3 + ["erased"] + ["missing"] * 2
        assert [await client.erase(name) for name in names[-2:]] == [False, True]

        for _ in range(2):
            await restore(settings.postgres, backup)
            assert await read(client, *old) == ["read"] * 3 + ["erased"] * 3
            assert await read(client, *new) == ["read", "read", "erased"]
            assert await database.fetchval("SELECT count(*) FROM tidelog.data_keys") == 5
        assert (await write(client, "busy")).key == new[0].key

    async with client_of(settings, new=NEW) as client, await Projection.connect(settings.postgres) as tables:
        await write(client, "proof")
        assert (await rewrap_all(tables, Keys({"k": KEY, "new": NEW}, current="new"))).rewrapped == 5
        await restore(settings.postgres, backup)
        assert await read(client, old[1], new[0]) == ["read", "read"]
        await client.erase("busy")
        assert await read(client, old[1], new[0], old[2]) == ["erased", "erased", "read"]


async def test_an_erased_key_stays_erased_in_every_order_of_restoring(settings, database):
    async def dump(table):
        return await run("pg_dump", *ROWS, "-t", f"tidelog.{table}", settings.postgres)

    async with client_of(settings) as client:
        old = [await write(client, name) for name in ("kept", "erased", "reused", "lost and erased")]
        old_keys = await dump("data_keys")
        await database.execute("DELETE FROM tidelog.data_keys WHERE name = 'lost and erased'")
        for name in ("erased", "reused", "lost and erased"):
            await client.erase(name)
        new = await write(client, "reused")
        for backups in permutations([old_keys, await dump("data_keys"), await dump("erasures")]):
            await database.execute("TRUNCATE tidelog.data_keys, tidelog.erasures")
            await restore(settings.postgres, b"".join(backups))
            assert await read(client, new, *old) == ["read", "read", "erased", "erased", "erased"]
            assert await read(client, await write(client, "reused")) == ["read"]


@pytest.mark.parametrize(("schema", "absent"), [(25, "erased"), (29, "missing")], ids=["0.3.0", "0.4.0"])
async def test_an_upgrade_deletes_no_key_and_a_lost_one_can_be_merged(postgres_dsn, database, schema, absent):
    async def upgrade_to(version):
        released = {n: sql for n, sql in versions.PROJECTION.migrations.items() if n <= version}
        await migration.ensure_schema(
            database, replace(versions.PROJECTION, migrations=released, functions="")
        )

    await upgrade_to(25)
    envelopes, names = [], ("lost", "older than its mark")
    for name in names:
        secret = os.urandom(32)
        wrapped = contract.encrypt(KEY, "k", secret, f"data_key:{name}", "", "")
        await database.execute(ADD_OF_0_3_0, name, dumps(wrapped).decode())
        envelopes.append(Key.for_data(name, secret).encrypt(b"1", PLACE))
    signal = "INSERT INTO tidelog.job_steps VALUES ('q/a', $1, 'go', 'Signal', $2, 1, now())"
    await database.execute(signal, 0, bytes(envelopes[0]).decode())
    await database.execute(signal, 1, r'{"$encrypted": "\u0000", "data_key": "\ud800"}')
    backup = await run("pg_dump", *BACKUP, postgres_dsn)
    await upgrade_to(schema)
    await database.execute("DELETE FROM tidelog.data_keys WHERE name = 'lost'")
    if schema == 29:  # a job that no table shows yet may need this key
        await database.execute("INSERT INTO tidelog.erasures (name, deleted) VALUES ($1, true)", names[1])

    settings = Settings(log=postgres_dsn, postgres=postgres_dsn, partitions=1)
    await initialise(settings)
    async with client_of(settings) as client:
        assert await read(client, *map(Envelope.parse, envelopes)) == [absent, "read"]
        await restore(postgres_dsn, backup)
        assert await read(client, *map(Envelope.parse, envelopes)) == ["read", "read"]


@pytest.mark.parametrize("store", [None, MemoryKeyStore()], ids=["table", "custom"])
async def test_a_mark_says_who_erased_which_key_and_covers_no_later_one(settings, database, store):
    async with client_of(settings, store) as client, await Projection.connect(settings.postgres) as tables:
        first = await write(client, "user-1")
        assert await client.erase("user-1", actor="ann") is True
        second = await write(client, "user-1")
        await (store.delete("user-1") if store else database.execute("DELETE FROM tidelog.data_keys"))
        assert await read(client, first, second) == ["erased", "missing"]

        await client.erase("user-2")
        newest = await tables.read(audit.page, audit.AuditFilter(), limit=1)
        older = await tables.read(audit.page, audit.AuditFilter(), after=newest.after)
        assert [
            (each.actor, each.action, each.target, each.result) for each in newest.entries + older.entries
        ] == [(None, "erase", "data_key:user-2", "NotFound"), ("ann", "erase", "data_key:user-1", "Erased")]


async def test_an_erasure_that_cannot_be_recorded_deletes_the_key_and_raises(settings, database):
    await database.execute("ALTER SCHEMA tidelog RENAME TO away")
    async with client_of(settings, MemoryKeyStore()) as client:
        envelope = await write(client, "user-1")
        with pytest.raises(KeyStoreUnavailable, match=r"'user-1' is deleted, but .* Erase it again"):
            await client.erase("user-1")
        assert await read(client, envelope) == ["missing"]

        await database.execute("ALTER SCHEMA away RENAME TO tidelog")
        assert await client.erase("user-1") is False
        assert await read(client, envelope) == ["erased"]


async def test_the_previous_release_and_its_roles_go_on_using_the_table(postgres_dsn, database):
    async def add_as_before(name):
        secret = os.urandom(32)
        wrapped = contract.encrypt(KEY, "k", secret, f"data_key:{name}", "", "")
        await database.execute(ADD_OF_0_3_0, name, dumps(wrapped).decode())
        return contract.mac(secret, b"\x03")[:8].hex()

    released = {n: sql for n, sql in versions.PROJECTION.migrations.items() if n <= 25}
    await migration.ensure_schema(database, replace(versions.PROJECTION, migrations=released, functions=""))
    await database.execute(
        "GRANT SELECT, INSERT, DELETE ON tidelog.data_keys TO pg_monitor;"
        "GRANT SELECT ON tidelog.audit TO pg_signal_backend"
    )
    before = await add_as_before("before")
    settings = Settings(log=postgres_dsn, postgres=postgres_dsn, partitions=1)
    await initialise(settings)
    rights = [
        await database.fetchval("SELECT has_table_privilege($1, 'tidelog.erasures', $2)", role, right)
        for role in ("pg_monitor", "pg_signal_backend")
        for right in ("SELECT", "INSERT")
    ]
    assert rights == [True, True, True, False]

    during, _ = await add_as_before("during"), await add_as_before("during")
    async with client_of(settings) as client, App(settings).client() as keyless:
        envelopes = [await write(client, name) for name in ("before", "during")]
        assert [envelope.key for envelope in envelopes] == [before, during]
        await database.execute("DELETE FROM tidelog.data_keys WHERE name = 'before'")  # its `erase`
        assert await read(client, *envelopes) == ["missing", "read"]
        assert [await keyless.erase(name) for name in ("before", "during")] == [False, True]
        assert await read(client, *envelopes) == ["erased", "erased"]
