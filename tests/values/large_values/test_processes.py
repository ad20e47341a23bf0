"""Large values with real processes and stores: kills, outages, downloads, and what the sweeps keep."""

import asyncio
import re
import shutil
import subprocess
import sys
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from uuid import uuid4

import aiohttp
import asyncpg
import httpx
import psycopg
import pytest
from tests.cli import running
from tests.client.core_engine import until
from tests.providers import waiting
from tests.providers.postgres import create_database, drop_database
from tests.values.large_values import shop

from tidelog import JobPurged, Settings, StoreUnavailable, outbox
from tidelog.client.sending.encoding import open_codec
from tidelog.encryption import Undecryptable
from tidelog.log.address import open_log
from tidelog.log.port import NewRecord, TopicPartition, TopicSpec
from tidelog.topics.groups import followed_topics
from tidelog.util.threads import LoopThread

BIG = "b" * 100_000
SECONDS = running.PROCESS_SECONDS
"""One wait may cover the start of processes and three sweeps, or a job that was returned for 90 s."""
wait_until = partial(waiting.wait_until, seconds=SECONDS)
pytestmark = pytest.mark.timeout(600)


class Site:
    """An installation whose roles a test starts one by one."""

    def __init__(self, stack, folder, *, encrypts=False, **settings):
        settings |= {
            "prefix": f"large-{uuid4().hex}",
            "partitions": "2",
            "monitor_access": f"{folder}/access.toml",
        }
        shutil.copy(shop.__file__, folder)
        self.stack, self.folder, self.settings = stack, folder, Settings(**settings)
        self.cli = running.Installation(folder).having(**settings, test_encrypts="1" * encrypts)
        assert self.cli.run("init").exit_code == 0
        self.app = shop.make_app(self.settings, encrypts=encrypts)
        self.client = self.app.sync_client()
        stack.callback(self.client.close)

    def start(self, *arguments, **settings):
        process = self.stack.enter_context(self.cli.having(**settings).start(*arguments))
        self.stack.callback(lambda: sys.stderr.writelines(process.said))
        return process

    def observers(self):
        """Those that the log knows of. A job can end before `up` has started them."""

        async def read():
            topics = self.settings.topics
            async with await open_log(self.settings.log) as log:
                groups = await log.groups(topics.observer_groups)
                names = {each.name.removeprefix(topics.observer_groups) for each in groups if each.committed}
                return names | set(await followed_topics(log, topics))

        return asyncio.run(read())

    def purge_and_sweep(self):
        assert self.cli.run("observers", "forget", "watch").exit_code == 0
        self.start("engine", retention_succeeded="1s").expect("Serving partitions", SECONDS)
        return self.start("projector", large_values_grace="1s")

    def output(self, job_id):
        return self.client.wait(job_id, SECONDS).output_value

    def stored(self, orphan=None):
        async def read():
            async with open_codec(None, self.settings) as codec:
                values = codec.large
                return (await values.put(orphan)).id if orphan else set(await values.store.ids())

        return asyncio.run(read())

    def sweep(self):
        """Wait until a sweep has deleted all that is unused now. Returns how many values are left."""
        canary = self.stored(b'"canary"')
        wait_until(lambda: canary not in self.stored())
        with psycopg.connect(self.settings.postgres, autocommit=True) as connection:
            wait_until(
                lambda: (
                    not connection.execute(
                        "SELECT FROM tidelog.unused_values WHERE id = %s", [canary]
                    ).rowcount
                )
            )
        return len(self.stored())


@pytest.fixture
def fsspec_loop(monkeypatch):
    """An event loop in place of fsspec's own, whose thread never ends."""
    thread, started = LoopThread("fsspec"), Future()
    sessions, init = [], aiohttp.ClientSession.__init__

    def remember(session, *arguments, **options):
        init(session, *arguments, **options)
        sessions.append(session)

    async def run():
        started.set_result(asyncio.get_running_loop())
        await asyncio.Event().wait()

    thread.start(run)
    monkeypatch.setattr("fsspec.asyn.loop", [started.result(SECONDS)])
    monkeypatch.setattr(aiohttp.ClientSession, "__init__", remember)
    yield
    for session in sessions:  # s3fs would close them only when it is collected, after the end of the loop
        asyncio.run_coroutine_threadsafe(session.close(), started.result()).result(SECONDS)
    thread.cancel()


@pytest.fixture
def open_site(request, tmp_path, postgres_dsn):
    with ExitStack() as stack:

        def open_on(log, store, **more):
            address = (
                "kafka://" + request.getfixturevalue("kafka").address if log == "kafka" else postgres_dsn
            )
            store = f"{tmp_path}/the bucket" if store == "folder" else store
            return Site(stack, tmp_path, log=address, postgres=postgres_dsn, large_values=store, **more)

        yield open_on


@pytest.mark.long
@pytest.mark.parametrize(
    ("log", "store", "encrypts"),
    [
        ("kafka", "postgres", True),
        ("kafka", "folder", False),
        ("postgres", "folder", True),
        ("postgres", "postgres", False),
    ],
)
def test_ten_megabytes_survive_kills_between_store_and_log_and_leave_nothing(open_site, log, store, encrypts):
    site, text = open_site(log, store, encrypts=encrypts), "ten bytes " * 1_000_000
    engine, projector = site.start("engine"), site.start("projector")
    program = "from shop import app; app.sync_client().enqueue(app.shout.job(text='x' * 10**7), key='doc')"
    variables = site.cli.having(test_die_after="1").variables
    assert (
        subprocess.run(
            [sys.executable, "-c", program], cwd=site.folder, env=variables, check=False
        ).returncode
        == -9
    )
    job_id = site.client.enqueue(site.app.shout.job(text=text), key="doc", timeout=SECONDS)
    for puts in ("1", "2"):  # after the step's value; after the output
        worker = site.start("worker", "shop:app", "--lease-seconds", "3", test_die_after=puts)
        assert worker.popen.wait(SECONDS) == -9
    with site.start("worker", "shop:app"):
        assert site.output(job_id) == text.upper() + "!"
    assert len(site.stored()) >= 6

    projector.stop()
    site.start("projector", large_values_grace="1s")
    assert site.sweep() == 3
    assert site.client.get(job_id).payload_value == {"text": text}
    engine.stop()
    site.start("engine", retention_succeeded="1s")
    wait_until(lambda: not site.stored())


@pytest.mark.parametrize("log", ["postgres", pytest.param("kafka", marks=pytest.mark.long)])
def test_a_call_gets_a_large_encrypted_output_through_a_takeover_and_without_a_projector(open_site, log):
    site = open_site(log, "folder", encrypts=True)
    engine = site.start("engine")

    async def call():
        async with site.app.client() as client:
            output = asyncio.create_task(client.call("repeat", {"times": 100_000}, key="a", timeout=SECONDS))
            await until(lambda: client.pending, SECONDS)
            await until(lambda: not client.pending, SECONDS)
            await asyncio.to_thread(engine.stop)
            successor = site.start("engine")
            site.start("worker", "shop:app")
            assert await output == "r" * 100_000
            return successor

    engine = asyncio.run(call())
    site.start("projector")
    assert site.client.result("default/a", timeout=SECONDS) == "r" * 100_000
    without_keys = shop.make_app(site.settings).sync_client()
    site.stack.callback(without_keys.close)
    with pytest.raises(Undecryptable):
        without_keys.result("default/a", timeout=SECONDS)

    engine.stop()
    site.start("engine", retention_succeeded="1s")
    wait_until(lambda: site.client.get("default/a") is None)
    with pytest.raises(JobPurged):
        site.client.call("repeat", {"times": 1}, key="a", timeout=SECONDS)


@pytest.mark.long
def test_a_value_stays_for_the_outbox_the_engine_a_rerun_a_caller_and_an_observer(open_site):
    site = open_site("kafka", "postgres")
    client, job = site.client, site.app.shout.job(text=BIG)

    async def enqueue_with_asyncpg():
        connection = await asyncpg.connect(site.settings.postgres)
        await outbox.enqueue(connection, job, key="first", delay=3_600)
        await connection.close()

    asyncio.run(enqueue_with_asyncpg())
    with psycopg.connect(site.settings.postgres) as connection:
        outbox.enqueue(connection, job, key="rolled-back")
        connection.rollback()
    assert len(site.stored()) == 1
    site.stored(b'"orphan"')
    projector = site.start("projector", large_values_grace="1s")
    projector.expect("No large values are deleted while an engine is behind", SECONDS)
    assert len(site.stored()) == 2
    engine = site.start("engine")
    assert site.sweep() == 1
    assert client.get("default/rolled-back") is None
    client.cancel("default/first")
    copy = client.rerun("default/first")
    client.pause_job(copy)

    projector.stop()  # a writer may need more than a second
    observer = site.start("observe", "shop:app")
    observer.expect("Observer watch starts", SECONDS)
    worker = site.start("worker", "shop:app")
    projector = site.start("projector")
    caller = client.enqueue("caller")
    wait_until((site.folder / "seen-100000").exists)
    observer.stop()
    assert len(site.output(client.enqueue("repeat", {"times": 100_001}))) == 100_001
    worker.stop()  # or each sweep would wait for the reply to its parked claim
    engine.stop()
    site.start("engine", retention_succeeded="1s", retention_cancelled="1s")
    wait_until(lambda: {each.job_id for each in client.jobs()} == {copy, caller})
    projector.stop()
    site.start("projector", large_values_grace="1s").expect("while the observer 'watch' is behind", SECONDS)
    assert len(site.stored()) == 3

    (site.folder / "refuse").touch()
    site.start("observe", "shop:app").expect("gives up on it", SECONDS)
    assert site.sweep() == 3
    (site.folder / "refuse").unlink()
    assert site.cli.run("observers", "redrive", "watch").exit_code == 0
    wait_until((site.folder / "seen-100001").exists)
    wait_until(lambda: len(site.stored()) == 2)
    assert site.cli.run("rebuild").exit_code == 0
    assert client.get(copy).payload_value == {"text": BIG}
    assert client.steps(caller)[-1].value == "r" * 100_000


@pytest.mark.long
def test_the_dashboard_offers_downloads_and_the_archive_keeps_them(open_site, postgres_server):
    site = open_site("postgres", "folder", encrypts=True, archive="on")

    def browser(process, scopes):
        [address] = re.findall(r"http://[\d.]+:\d+", "".join(process.said))[:1]
        token = site.cli.run("monitor", "token", uuid4().hex, "--scopes", scopes).stdout.strip()
        return site.stack.enter_context(
            httpx.Client(base_url=address, headers={"Authorization": f"Bearer {token}"}, timeout=SECONDS)
        )

    up = site.start("up", "shop:app")
    up.expect("Dashboard: ", SECONDS)
    wait_until(lambda: "watch" in site.observers())
    admin, viewer = browser(up, "all"), browser(up, "view")
    for key, text in (("doc", BIG), ("other", "")):
        body = {"job_id": f"default/{key}", "wire_name": "shout", "payload": {"text": text}}
        assert admin.post("/api/v1/jobs", json=body).is_success
        assert site.output(f"default/{key}") == text.upper() + "!"
    page = admin.get("/jobs/default/doc").raise_for_status().text
    step, payload, output = re.findall(r'href="([^"]+/values/\w+)"', page)
    assert [admin.get(link).json() for link in (step, payload, output)] == [
        BIG.upper(),
        {"text": BIG},
        BIG.upper() + "!",
    ]
    assert "$encrypted" in admin.get("/api/v1/jobs/default/doc/output").json()
    page = viewer.get("/jobs/default/doc").text
    assert "133.4 kB in the store" in page
    assert output.rpartition("/")[2] not in page
    assert viewer.get(output).status_code == 403
    assert admin.get(output.replace("/doc/", "/other/")).status_code == 404
    copy = admin.post("/api/v1/jobs/default/doc/rerun", json={}).json()["job_id"]
    assert site.output(copy) == BIG.upper() + "!"
    up.stop()

    site.purge_and_sweep()
    up = site.start("monitor", "--app", "shop:app", "--port", "0")
    up.expect("http://", SECONDS)
    wait_until(lambda: site.client.get(copy) is None)
    assert site.sweep() == 3  # the archive has no steps
    assert browser(up, "all").get(output).json() == BIG.upper() + "!"

    staging = asyncio.run(create_database(postgres_server))
    try:
        assert site.cli.having(log=staging, postgres=staging).run("init").exit_code == 0
        with site.start("projector", log=staging, postgres=staging, large_values_grace="1s") as other:
            other.expect("an installation with another Postgres has used the same store", SECONDS)
    finally:
        asyncio.run(drop_database(postgres_server, staging))
    assert len(site.stored()) == 3


@pytest.mark.long
def test_a_large_record_stays_until_its_sink_has_written_the_output(open_site):
    site, topic = open_site("kafka", "folder", encrypts=True), uuid4().hex
    site.cli = site.cli.having(test_topic=topic)

    async def produce():
        async with await open_log(site.settings.log) as log:
            await log.create_topics([TopicSpec(f"{topic}-in", 1)])
            producer = await log.producer()
            await producer.append(
                [NewRecord(f"{topic}-in", 0, b"key", b'"%b"' % BIG.encode())], timeout=SECONDS
            )
            await producer.close()

    async def consume():
        async with await open_log(site.settings.log) as log:
            await log.create_topics([TopicSpec(f"{topic}-out", 1)])
            reader = await log.reader({TopicPartition(f"{topic}-out", 0): 0})
            while not (records := await reader.read(max_records=9, timeout=SECONDS)):
                pass
            await reader.close()
            return [(each.key, each.value) for each in records]

    asyncio.run(produce())
    with site.start("up", "shop:app"):  # the sink's topic does not exist yet
        wait_until(lambda: list(site.client.jobs(states=["Succeeded"])))
        wait_until(lambda: site.observers() >= {"watch", "sink:pipe"})
    site.purge_and_sweep().expect("while the observer 'sink:pipe' is behind", SECONDS)
    site.start("observe", "shop:app")
    assert asyncio.run(consume()) == [(b"key", b'"%b"' % BIG.upper().encode())]
    wait_until(lambda: not site.stored())


def test_init_creates_the_folder_and_does_not_fail_on_a_host_without_the_store(open_site, tmp_path):
    site = open_site("postgres", "folder")
    site.client.send("any", {"text": BIG})
    assert len(site.stored()) == 1
    (tmp_path / "file").touch()
    with site.cli.having(large_values=f"{tmp_path}/file/values").start("init") as init:
        init.expect("This host cannot use large values", SECONDS)
        assert init.end() == 0


@pytest.mark.long
def test_only_a_beginning_anew_fills_an_empty_mount_point(postgres_dsn, tmp_path):
    source = "from tidelog import App\napp = App()\napp.job('a')(lambda: None)"
    (tmp_path / "small.py").write_text(source)
    cli = running.Installation(tmp_path).having(
        log=postgres_dsn, postgres=postgres_dsn, large_values=f"{tmp_path}/mount"
    )
    folder = tmp_path / "mount/tidelog"
    for creates in True, False:
        shutil.rmtree(folder, ignore_errors=True)
        with cli.start("up", "small:app", "--no-monitor") as up:
            up.expect("Tidelog is up")
            assert (folder / "created").exists() == creates
            if not creates:
                wait_until(lambda: "volume is mounted" in "".join(up.said))
            up.stop()
        assert folder.exists() == creates
    assert "volume is mounted" in cli.run("init").stderr
    assert not folder.exists()
    assert cli.run("init", "--anew").exit_code == 0
    assert folder.exists()


UNDER_GEVENT = """
from gevent import monkey
monkey.patch_all()

import os
from unittest.mock import Mock
from tidelog import App, outbox

connection = Mock(["execute"])
connection.execute.return_value.one.return_value = ["{}"]  # the database knows no such job type
before = len(os.listdir("/dev/fd"))
for _ in range(30):
    outbox.enqueue(connection, "any", {"text": "x" * 100_000}, key="a", app=App())
assert len(os.listdir("/dev/fd")) < before + 30
"""


def test_the_threads_that_store_values_leave_no_open_files_under_gevent(tmp_path):
    (tmp_path / "tidelog/large-values").mkdir(parents=True)
    variables = {"TIDELOG_LARGE_VALUES": str(tmp_path)}
    subprocess.run([sys.executable, "-c", UNDER_GEVENT], cwd=tmp_path, env=variables, check=True)


EXIT_UNDER_GEVENT = """
from gevent import monkey
monkey.patch_all()

import asyncio, atexit
from unittest.mock import Mock

def end_slowly(main, run=asyncio.run):
    run(main)
    monkey.get_original("time", "sleep")(0.2)
    ended.append(main)

ended, asyncio.run = [], end_slowly
atexit.register(lambda: print(len(ended)))  # before the import, so that it runs last

from tidelog import App, outbox
connection = Mock(["execute"])
connection.execute.return_value.one.side_effect = [["default/a"], ["{}"]]  # an id, and no declarations
outbox.enqueue(connection, "any", key="a", app=App())  # its imports would outlast the thread
outbox.enqueue(connection, "any", {"text": "x" * 100_000}, key="a", app=App())
"""


def test_under_gevent_the_exit_waits_for_the_thread_that_has_stored_a_value(tmp_path):
    """Python may crash if it finalizes meanwhile."""
    (tmp_path / "tidelog/large-values").mkdir(parents=True)
    command, variables = [sys.executable, "-c", EXIT_UNDER_GEVENT], {"TIDELOG_LARGE_VALUES": str(tmp_path)}
    assert subprocess.check_output(command, cwd=tmp_path, env=variables) == b"1\n"


S3_SERVER = """
import socket, sys
from moto.server import ThreadedMotoServer

held = socket.socket()  # or another process could get the port while the server is away
held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
held.bind(("127.0.0.1", 0))
port = held.getsockname()[1]
for line in sys.stdin:
    if line == "start\\n":
        server = ThreadedMotoServer("127.0.0.1", port, verbose=False)
        server.start()
    else:
        server.stop()
    print(port, flush=True)
"""


@pytest.mark.long
@pytest.mark.usefixtures("fsspec_loop")
def test_jobs_wait_while_an_s3_server_is_away(open_site, monkeypatch):
    with subprocess.Popen(
        [sys.executable, "-c", S3_SERVER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as s3:

        def tell(command):
            print(command, file=s3.stdin, flush=True)
            return f"http://127.0.0.1:{int(s3.stdout.readline())}"

        endpoint = tell("start")
        variables = {"ENDPOINT_URL": endpoint, "ACCESS_KEY_ID": "test", "SECRET_ACCESS_KEY": "test"}
        for name, value in (variables | {"EC2_METADATA_DISABLED": "true"}).items():
            monkeypatch.setenv(f"AWS_{name}", value)
        site = open_site("postgres", "s3://shop/jobs")
        client, job = site.client, site.app.shout.job(text="s" * 10_000_000)
        with pytest.raises(StoreUnavailable, match=r"Check the URL.*run `tidelog init`"):
            client.enqueue(job)
        assert httpx.put(f"{endpoint}/shop", timeout=60).is_success  # the mock loads its code only now
        assert site.cli.run("init").exit_code == 0
        reading, writing = client.send(job), client.send("repeat", {"times": 100_000})

        tell("stop")
        up = site.start("up", "shop:app", "--quarantine-after", "0")
        with pytest.raises(StoreUnavailable):
            client.enqueue(job, key="refused")
        for line in ("it waits for the store of large values", "waits to store a large value"):
            wait_until(lambda: line in "".join(up.said))  # noqa: B023
        assert site.output(client.enqueue("repeat", {"times": 3})) == "rrr"
        wait_until(lambda: "watch" in site.observers())  # it starts at the end of the log
        tell("start")
        assert site.output(reading) == "S" * 10_000_000 + "!"
        assert site.output(writing) == "r" * 100_000
        assert client.get("default/refused") is None
        wait_until((site.folder / "seen-100000").exists)
        up.stop()
        site.purge_and_sweep()
        wait_until(lambda: not site.stored())
