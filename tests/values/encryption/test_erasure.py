"""Erasure in a real installation: what its database and the engine's store still have afterwards."""

import asyncio
import json
import re
import signal
import subprocess
from contextlib import closing

import asyncpg
import httpx
import psycopg
import pytest
from rocksdict import AccessType, Options, Rdict
from tests.cli.running import SECONDS, Installation
from tests.log_contents import contents_of
from tests.providers.postgres import embedded_programs
from tests.providers.waiting import wait_until
from tests.values.encryption import contract

from tidelog import App, Settings, Signal, outbox
from tidelog.cli.admin import initialise
from tidelog.client.building.checking import check_command
from tidelog.encryption import Encryption, Keys, KeyStoreUnavailable
from tidelog.monitor.app import Access, monitor_app
from tidelog_events.commands import Enqueue
from tidelog_projections.tables import data_keys as table

KEY = bytes(range(32))
ERASED, KEPT, CONTROL = "Quillfeather", "Marchbanks", "Plainweather"
VAULT = f"""\
import logging

from tidelog import App, JobContext, ObserverContext, Retry, StrictContext
from tidelog.encryption import Encryption, Keys

app = App(encryption=Encryption(Keys({{"2026-12": {KEY!r}}}), cache=0))


@app.job("export")
def export(ctx: JobContext, name: str) -> str:
    ctx.follow_up(fail.job(name), key=ctx.job_id.partition("/")[2] + ".failed")
    return f"exported {{name}}{{ctx.signal or ''}}"


@app.job("fail", retry=Retry(max_attempts=1))
async def fail(ctx: StrictContext, name: str) -> None:
    ctx.save_cursor(await ctx.step("find", lambda: f"found {{name}}"))
    raise LookupError(f"no address of {{name}}")


@app.job("refund")
async def refund(ctx: StrictContext) -> object:
    return await ctx.wait_for("account", timeout=600)


@app.observer("watch", states=["DeadLettered"], start="beginning", retry=Retry(max_attempts=1))
async def watch(ctx: ObserverContext) -> None:
    name = (await ctx.job()).payload_value["name"]
    with open("watched.txt", "a") as file:
        print(name, ctx.failure_detail.splitlines()[0], file=file)
    raise ValueError(name)


wrong = App(encryption=Encryption(Keys({{"2026-12": {KEY!r}, "other": bytes(32)}}, current="other")))
app.schedule("default/yearly", "@yearly", export.job("{KEPT}"))
"""


def dump_of(dsn):
    """`pg_dump`, with its hexadecimal bytes decoded."""
    program = embedded_programs() / "pg_dump"
    dump = subprocess.run([program, dsn], capture_output=True, check=True).stdout
    return dump + b"".join(
        bytes.fromhex(found.decode()) for found in re.findall(rb"\\x((?:[0-9a-f]{2})+)", dump)
    )


def store_of(folder):
    """The files of the engine's store, and its entries, which RocksDB compresses."""
    found = [file.read_bytes() for file in folder.rglob("*") if file.is_file()]
    for current in folder.rglob("CURRENT"):
        database = Rdict(str(current.parent), Options(raw_mode=True), access_type=AccessType.read_only())
        found += [value for _, value in database.items()]
        database.close()
    return b"\n".join(found)


async def key_rows(dsn):
    connection = await asyncpg.connect(dsn)
    try:
        return [tuple(row) for row in await connection.fetch("SELECT name, wrapped FROM tidelog.data_keys")]
    finally:
        await connection.close()


async def data_keys(dsn):
    rows = await key_rows(dsn)
    return {name: contract.decrypt(KEY, wrapped, f"data_key:{name}") for name, wrapped in rows}, rows


async def page_of(settings, job_id, scopes, encryption, signal=None):
    monitor = monitor_app(settings, authorize=lambda _: Access.of("ann", scopes), encryption=encryption)
    async with (
        monitor.router.lifespan_context(monitor),
        httpx.AsyncClient(transport=httpx.ASGITransport(monitor), base_url="http://127.0.0.1") as browser,
    ):
        page = (await browser.get(f"/jobs/{job_id}")).raise_for_status().text
        if signal is not None:
            form = signal | {"csrf": re.search(r'name="csrf" value="([^"]+)"', page)[1]}
            await browser.post("/actions/signal_job", data=form, headers={"Sec-Fetch-Site": "same-origin"})
        return page


def send_payloads(api, client, settings, encryption):
    """Through a form and the API of a monitor that has the keys."""
    waiting = client.enqueue("refund", key="refund", data_key="user-1")
    wait_until(lambda: client.get(waiting).wait)
    pages = [asyncio.run(page_of(settings, waiting, "all", keys)) for keys in (encryption, None)]
    assert ['name="payload"' in page for page in pages] == [True, False]
    form = {"job_id": waiting, "name": "account", "payload": f'"{ERASED}"'}
    asyncio.run(page_of(settings, waiting, "all", encryption, signal=form))
    assert client.wait(waiting).output_value == ERASED

    job, gated = {"wire_name": "export", "payload": {"name": KEPT}, "queue": "idle"}, "idle/gated"
    client.enqueue("refund", queue="default", key="gated", signal=Signal("later"))
    for response in (
        api.post("/api/v1/jobs", json=job | {"job_id": gated}),
        api.post("/api/v1/jobs", json=[job]),
        api.post("/api/v1/jobs", json={"wire_name": "foreign", "payload": CONTROL, "job_id": "idle/foreign"}),
        api.put(
            "/api/v1/schedules/idle/a",
            json={"cron": "0 0 1 1 *", "wire_name": "export", "payload": {"name": KEPT}},
        ),
        api.post("/api/v1/queues/default/signal", json={"key": "later", "payload": KEPT}),
    ):
        assert response.is_success, response.text
    wait_until(lambda: client.get("default/gated").signal.payload == f'"{KEPT}"'.encode())
    assert (client.get(gated).payload_value, client.schedule("idle/a").payload_value) == (
        {"name": KEPT},
        {"name": KEPT},
    )
    assert CONTROL in api.get("/api/v1/jobs/idle/foreign/payload").text


def test_after_erase_nothing_that_is_stored_has_the_data_or_can_be_decrypted(
    tmp_path, postgres_dsn, monkeypatch
):
    (tmp_path / "vault.py").write_text(VAULT, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    given = {
        "log": postgres_dsn,
        "postgres": postgres_dsn,
        "partitions": "1",
        "store": str(tmp_path / "store"),
        "monitor_access": str(tmp_path / "monitor.toml"),
    }
    installation, settings = Installation(tmp_path).having(**given), Settings(**given)
    encryption = Encryption(Keys({"2026-12": KEY}))
    app = App(settings, encryption=encryption)

    run = installation.run

    async def enqueue_bob():
        async with await psycopg.AsyncConnection.connect(postgres_dsn) as connection:
            bob = {"payload": {"name": KEPT}, "data_key": "user-2"}
            await outbox.enqueue(connection, "export", key="bob", app=app, **bob)

    with installation.start("up", "vault:app", "--port", "0") as process:
        address = process.expect("Dashboard: ").split()[1].partition("/sign-in")[0]
        with closing(app.sync_client()) as client, closing(App(settings).sync_client()) as keyless:
            ann = {"payload": {"name": ERASED}, "data_key": "user-1"}
            client.enqueue("export", key="ann", signal=Signal("go"), **ann)
            client.signal("go", f" for {ERASED}", data_key="user-1")
            client.enqueue("export", key="later", delay=3_600, **ann)
            control = {"wire_name": "export", "payload": {"name": CONTROL}, "job_id": "default/control"}
            keyless.execute(check_command(Enqueue, **control, complete=True))  # as from before the encryption
            with psycopg.connect(postgres_dsn) as connection:
                outbox.enqueue(connection, "export", key="outbox", app=app, **ann)
            asyncio.run(enqueue_bob())
            with closing(App(settings, encryption=Encryption(Keys({"other": KEY}))).sync_client()) as other:
                other.enqueue("export", {"name": "x"}, key="other", delay=3_600)
            for key in ("ann", "control", "outbox", "bob"):
                assert client.wait(f"default/{key}.failed").terminal_cause == "LookupError"
            assert client.get("default/ann").output_value == f"exported {ERASED} for {ERASED}"
            stored = keyless.get("default/ann")
            watched = tmp_path / "watched.txt"
            wait_until(lambda: watched.exists() and watched.read_text().count("\n") == 4)
            assert f"{ERASED} LookupError: no address of {ERASED}" in watched.read_text()

            failed, message = "default/ann.failed", f"no address of {ERASED}"
            token = run(
                "monitor", "token", "bot", "--scopes", "view sensitive erase rerun enqueue schedules"
            ).stdout.strip()
            viewer = run("monitor", "token", "viewer", "--scopes", "view cancel erase:x").stdout.strip()
            with httpx.Client(base_url=address, headers={"Authorization": f"Bearer {token}"}) as api:
                page = api.get(f"/jobs/{failed}").text
                assert (message in page, f"found {ERASED}" in page) == (True, True)
                assert ERASED not in api.get(f"/api/v1/jobs/{failed}").text
                for scopes, keys in (("view", encryption), ("all", None)):
                    page = asyncio.run(page_of(settings, failed, scopes, keys))
                    assert ("encrypted with data key user-1" in page, ERASED in page) == (True, False)
                assert message in run("job", failed, "--app", "vault:app").stdout
                assert "--app" in run("job", failed).output
                assert f"found {ERASED}" in run("steps", failed, "--app", "vault:app").stdout

                send_payloads(api, client, settings, encryption)
                unproved = run("rewrap", "vault:wrong")  # only jobs and schedules have the key `other`
                assert "does not decrypt the payload of default/other" in unproved.stderr

                client.enqueue("export", {"name": "x"}, data_key="user/3", delay=3_600)
                erase = {"url": "/api/v1/erase", "params": {"data_key": "user/3"}}
                refused = api.post(**erase, headers={"Authorization": f"Bearer {viewer}"})
                answers = [refused, api.post(**erase), api.post(**erase)]
                assert [answer.status_code for answer in answers] == [403, 200, 404]

                keys, rows = asyncio.run(data_keys(postgres_dsn))
                assert stored.payload_value["key"] == contract.mac(keys["user-1"], b"\x03")[:8].hex()
                assert ERASED.encode() in contract.decrypt(
                    keys["user-1"], stored.payload, "payload", "default", "export"
                )
                assert [run("erase", "user-1").exit_code for _ in range(2)] == [0, 1]
                assert ERASED not in api.get(f"/jobs/{failed}").text
                assert "'user-1' was erased" in run("job", failed, "--app", "vault:app").stderr
                assert client.steps("default/refund")[0].value["data_key"] == "user-1"
                late = api.post("/api/v1/jobs/default/later/signal", json={"name": "a", "payload": ERASED})
                assert (late.status_code, "was erased" in late.text) == (409, True)
                entries = api.get("/api/v1/audit", params={"target": "data_key:user/3"}).json()["entries"]
                assert {(each["action"], each["actor"][:3]) for each in entries} == {("erase", "bot")}
                assert "data_key:user-1" in api.get("/audit").text
                for refusal in (
                    run("rerun", "default/outbox", "--app", "vault:app").stderr,
                    run("rerun", "default/outbox").stderr,
                    api.post("/api/v1/jobs/default/outbox/rerun").text,
                ):
                    assert "cannot be rerun: its data key 'user-1' was erased" in refusal
                reruns = installation.json(
                    "rerun", "--wire-name", "export", "--dry-run", "--app", "vault:app"
                )
                assert {job["job_id"] for job in reruns["skipped"]} == {"default/ann", "default/outbox"}

            assert client.get("default/ann") == stored
            client.reschedule("default/later")
            later = client.wait("default/later")
            assert (later.state, later.attempt) == ("Quarantined", 1)
        process.signal(signal.SIGTERM)
        assert process.end() == 0
    said = "".join(process.said)
    assert ("Error: LookupError" in said, "Error: ValueError" in said, ERASED in said) == (True, True, False)

    assert run("rebuild").exit_code == 0
    assert "data_key:user-1" in asyncio.run(page_of(settings, "../audit", "view", None))
    with closing(app.sync_client()) as client:
        assert client.get("default/bob").output_value == f"exported {KEPT}"
    assert asyncio.run(data_keys(postgres_dsn))[0] == {"user-2": keys["user-2"]}
    erased_key, kept_key = (json.loads(dict(rows)[name])["data"].encode() for name in ("user-1", "user-2"))
    places = {
        "dump": dump_of(postgres_dsn),
        "records": asyncio.run(contents_of(postgres_dsn)),
        "store": store_of(tmp_path / "store"),
    }
    assert kept_key in places["dump"]
    for name, content in places.items():
        wanted = [CONTROL.encode(), b'"user-1"', ERASED.encode(), KEPT.encode(), erased_key, keys["user-1"]]
        assert [each in content for each in wanted] == [True, True, False, False, False, False], name


async def test_clients_agree_on_a_new_key_and_a_locked_table_is_not_an_erasure(postgres_dsn):
    given = {"log": postgres_dsn, "postgres": postgres_dsn, "partitions": "1"}
    await initialise(Settings(**given))
    app, names = App(Settings(**given), encryption=Encryption(Keys({"k": KEY}))), list("abcdefgh")
    async with app.client() as one, app.client() as other:
        found = await asyncio.gather(one.cipher.keys_to_write(names), other.cipher.keys_to_write(names[::-1]))
        assert len({key.id for keys in found for key in keys.values()}) == len(names) + 1

        locker = await asyncpg.connect(postgres_dsn)
        try:
            await locker.execute("BEGIN; LOCK tidelog.data_keys")
            for call in (one.erase("a", timeout=0.05), one.send("export", data_key="a", timeout=0.05)):
                with pytest.raises(KeyStoreUnavailable, match=r"did not respond within 0\.05 s"):
                    await call
        finally:
            await locker.close()
        assert await one.erase("a", timeout=SECONDS) is True


def test_after_a_rewrap_the_data_keys_need_only_the_new_key(tmp_path, postgres_dsn, monkeypatch):
    given = {"log": postgres_dsn, "postgres": postgres_dsn, "partitions": "1"}
    installation, new = Installation(tmp_path).having(**given), bytes(32)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "rotated.py").write_text(
        "from tidelog import App\nfrom tidelog.encryption import Encryption, Keys, MemoryKeyStore\n"
        f"keys = Keys({{'old': {KEY!r}, 'new': {new!r}}}, current='new')\n"
        "app, plain = App(encryption=Encryption(keys)), App()\n"
        f"wrong = App(encryption=Encryption(Keys({{'old': {KEY!r}, 'new': {KEY!r}}}, current='new')))\n"
        f"next = App(encryption=Encryption(Keys({{'new': {new!r}, 'next': {KEY!r}}}, current='next')))\n"
        "kms = App(encryption=Encryption(keys, store=MemoryKeyStore()))\n"
    )

    async def ids(names, **keys):
        async with App(Settings(**given), encryption=Encryption(Keys(keys))).client() as client:
            found = await client.cipher.keys_to_write(names)
            return [found[name].id for name in names]

    assert installation.run("init").exit_code == 0
    names = [f"user-{number}" for number in range(1_001)]
    before = asyncio.run(ids(names, old=KEY))
    asyncio.run(ids(["stray"], lost=KEY))
    stored = asyncio.run(key_rows(postgres_dsn))
    unproved = installation.run("rewrap", "rotated:app")
    assert (unproved.exit_code, "is encrypted with key new yet" in unproved.stderr) == (1, True)
    assert "--allow-unused-key" in unproved.stderr
    asyncio.run(ids(["zz"], new=new))
    for options in ((), ("--allow-unused-key",)):
        wrong = installation.run("rewrap", "rotated:wrong", *options)
        assert (wrong.exit_code, "does not decrypt the data key 'zz'" in wrong.stderr) == (1, True)
    assert set(stored) < set(asyncio.run(key_rows(postgres_dsn)))
    replace = table.replace

    async def erase_meanwhile(connection, changes):
        if changes[0][0] == "user-0":
            await table.erase(connection, "user-0", None, lambda _: None)
            await ids(["user-0"], new=new)
        return await replace(connection, changes)

    monkeypatch.setattr(table, "replace", erase_meanwhile)
    first = installation.run("rewrap", "rotated:app")
    assert (first.exit_code, "Rewrapped 1,000 data keys with key new" in first.stdout) == (1, True)
    assert "the data key 'stray' is encrypted with key lost" in first.stderr
    after = asyncio.run(ids(names, new=new))
    assert (after[0] == before[0], after[1:] == before[1:]) == (False, True)

    assert installation.run("erase", "stray").exit_code == 0
    again = installation.json("rewrap", "rotated:app")
    assert again == {"key": "new", "rewrapped": 0, "unchanged": 1_002, "failed": 0, "error": None}
    monkeypatch.setattr(table, "replace", replace)
    assert installation.json("rewrap", "rotated:next", "--allow-unused-key")["rewrapped"] == 1_002
    assert asyncio.run(ids(names, next=KEY)) == after
    for name, advice in (("plain", "has no encryption"), ("kms", "Keys.rewrap")):
        refused = installation.run("rewrap", f"rotated:{name}")
        assert (refused.exit_code, advice in refused.stderr) == (2, True)
