"""After `erase`, the application's keys open nothing that any entrance has stored for a user's jobs."""

import asyncio
import base64
import re
from contextlib import closing

import httpx
import psycopg
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from tests.cli.running import Installation
from tests.log_contents import contents_of
from tests.values.encryption import contract
from tests.values.encryption.test_erasure import CONTROL, ERASED, KEPT, KEY, data_keys, dump_of

from tidelog import App, InvalidCommand, ReplyTimeout, Settings, Signal, outbox
from tidelog.cli.admin import initialise
from tidelog.encryption import Encryption, Keys
from tidelog.log.port import LogUnavailable

SHOP = f"""\
import psycopg

from tidelog import App, JobContext, StrictContext, outbox
from tidelog.encryption import Encryption, Keys

app = App(encryption=Encryption(Keys({{"k": {KEY!r}}})))


@app.job("mail")
def mail(ctx: JobContext, text: str) -> str:
    return text[:20] + (ctx.signal or "")


@app.job("export")
def export(ctx: JobContext, text: str) -> list[str]:
    tags = [str(number) for number in range(32)]
    started = [
        ctx.follow_up(mail.job(text)),
        ctx.sync_client.enqueue(mail.job(text * 50_000)),
        app.sync_client().enqueue(mail.job(text), tags=tags),
    ]
    with psycopg.connect(app.settings.postgres) as connection:
        return [*started, outbox.enqueue(connection, mail.job(text), tags=tags)]


@app.job("verify")
async def verify(ctx: StrictContext, text: str) -> list[str]:
    return [await ctx.wait_for(name, str, timeout=600) for name in ("python", "http", "shell")]
"""


def opened(stored, keys):
    """What each key makes of each envelope. GCM is a counter mode, so this needs no associated data."""
    texts = []
    for found in set(re.findall(rb'"data\\*": ?\\*"([A-Za-z0-9+/=]+)', stored)):
        data = base64.b64decode(found)
        for key in keys:
            aes = algorithms.AES256(contract.mac(key, b"\x01" + data[:24]))
            texts.append(Cipher(aes, modes.CTR((2).to_bytes(16))).decryptor().update(data[24:-16]))
    return b"\n".join(texts)


def test_nothing_of_an_erased_user_can_be_decrypted(tmp_path, postgres_dsn, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "passports.py").write_text(SHOP, encoding="utf-8")
    given = {"log": postgres_dsn, "postgres": postgres_dsn, "partitions": "1", "large_values": "postgres"}
    installation = Installation(tmp_path).having(**given, monitor_access=str(tmp_path / "monitor.toml"))
    settings, run = Settings(**given), installation.run
    text, quoted, with_keys = {"text": ERASED}, f'"{ERASED}"', ("--app", "passports:app")

    def new_process():
        return App(settings, encryption=Encryption(Keys({"k": KEY})))

    with (
        installation.start("up", "passports:app", "--port", "0") as process,
        closing(new_process().sync_client()) as client,
        closing(new_process().sync_client()) as other,
        httpx.Client(base_url=process.expect("Dashboard: ").split()[1].partition("/sign-in")[0]) as api,
    ):
        token = run("monitor", "token", "bot", "--scopes", "view enqueue").stdout.strip()
        api.headers["Authorization"] = f"Bearer {token}"

        def post(path, **body):
            return api.post(f"/api/v1/{path}", json=body).raise_for_status()

        jobs = client.result(client.enqueue("export", text, data_key="ann", concurrency_key="acme"))
        assert {job.job_id for job in client.jobs(tags=["tidelog.started-for=acme"])} >= set(jobs[1:3])

        verify = client.enqueue("verify", text, data_key="ann")
        other.signal_job(verify, "python", ERASED * 10_000)
        with closing(App(settings).sync_client()) as plain, pytest.raises(InvalidCommand, match="readable"):
            plain.signal_job(verify, "large", ERASED * 10_000)
        post(f"jobs/{verify}/signal", name="http", payload=ERASED)
        assert "would stay readable" in run("signal-job", verify, "shell", "--payload", quoted).stderr
        assert run("signal-job", verify, "shell", "--payload", quoted, *with_keys).exit_code == 0

        for key in ("python", "http", "shell"):
            jobs.append(client.enqueue("mail", text, data_key="ann", signal=Signal(key)))
        assert other.signal("python", ERASED) == 1
        assert post("queues/default/signal", key="http", payload=ERASED).json()["count"] == 1
        assert run("signal", "shell", "--payload", quoted, *with_keys).stdout.strip() == "1"

        with client.batch("mail", text, data_key="ann") as batch:
            other.send("mail", text, member_of=batch.job_id)
            post("jobs", wire_name="mail", payload=text, member_of=batch.job_id)
            with psycopg.connect(postgres_dsn) as connection, closing((app := new_process()).sync_client()):
                member = outbox.enqueue(connection, "mail", text, member_of=batch.job_id, app=app)
            client.wait(member)

        without_tables = Settings(**given | {"postgres": "postgresql:///absent?host=/absent"})
        with closing(App(without_tables, encryption=new_process().encryption).sync_client()) as sender:
            jobs.append(client.enqueue("mail", {"text": KEPT}, signal=Signal("go")))
            assert (sender.signal_job(jobs[-1], "note", KEPT), sender.signal("go", KEPT)) == ("Ok", 1)

        kept = client.enqueue("mail", {"text": KEPT})
        assert {client.wait(each).state for each in (*jobs, verify, batch.job_id, kept)} == {"Succeeded"}
        client.wait(client.rerun(jobs[0]))
        before = asyncio.run(data_keys(postgres_dsn))[0]
        client.erase("ann")

    stored = dump_of(postgres_dsn) + asyncio.run(contents_of(postgres_dsn))
    readable = stored + opened(stored, [KEY, *asyncio.run(data_keys(postgres_dsn))[0].values()])
    assert (ERASED.encode() in readable, KEPT.encode() in readable) == (False, True)
    assert (ERASED * 50_000).encode() in opened(stored, before.values())


async def test_without_an_engine_a_payload_is_written_only_if_its_key_is_certain(postgres_dsn):
    settings = Settings(log=postgres_dsn, postgres=postgres_dsn, partitions=1)
    await initialise(settings)
    async with App(settings, encryption=Encryption(Keys({"k": KEY}))).client() as client:
        with pytest.raises(LogUnavailable, match="nothing was sent"):
            await client.signal_job("default/a", "unknown-key", ERASED, timeout=2)
        with pytest.raises(ReplyTimeout):
            await client.signal_job("default/a", "no-key", KEPT, data_key=False, timeout=2)

    records = await contents_of(postgres_dsn)
    assert (b"unknown-key" in records, b"no-key" in records) == (False, True)


def test_an_outage_holds_back_neither_what_a_known_job_receives_nor_a_plain_signal(tmp_path, postgres_dsn):
    (tmp_path / "passports.py").write_text(SHOP, encoding="utf-8")
    given = {"log": postgres_dsn, "postgres": postgres_dsn, "partitions": "1"}
    installation, settings = Installation(tmp_path).having(**given), Settings(**given)

    def new_client():
        return closing(App(settings, encryption=Encryption(Keys({"k": KEY}))).sync_client())

    with installation.start("up", "passports:app", "--port", "0") as process, new_client() as client:
        process.expect("Dashboard: ")
        job_id = client.enqueue("mail", {"text": ""}, batch=True, data_key="ann")
        assert client.get(job_id) is not None

    with new_client() as client:
        with pytest.raises(ReplyTimeout):
            client.signal_job(job_id, "passport", ERASED, timeout=6)  # the tables get a third to tell the key
        client.send("mail", {"text": ERASED[::-1]}, member_of=job_id, timeout=6)
    installation.run("signal", "paid", "--payload", f'"{CONTROL}"', "--timeout", "2")

    records = asyncio.run(contents_of(postgres_dsn))
    of_ann = opened(records, asyncio.run(data_keys(postgres_dsn))[0].values())
    assert (ERASED.encode() in of_ann, ERASED[::-1].encode() in of_ann) == (True, True)
    assert CONTROL.encode() in records
