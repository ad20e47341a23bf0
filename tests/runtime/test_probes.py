"""`/healthz` and `/readyz` at the address of `--metrics`."""

import os
import select
import signal
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from uuid import uuid4

import httpx
import pytest
from tests.cli.running import Installation, Process, begin
from tests.providers.kafka_broker import Broker
from tests.providers.ports import free_ports
from tests.providers.postgres_pair import Server
from tests.providers.waiting import wait_until

HUNG_SECONDS = 4
SITE = f"""\
import asyncio, gc, os, pathlib, threading, time
from tidelog.metrics import probes

probes.HUNG_SECONDS = {HUNG_SECONDS}
request = pathlib.Path(f"hang-{{os.getpid()}}")

def wanted():
    try:
        return request.read_text()
    except FileNotFoundError:
        return None

def block(name):  # the next request may come before this looks again
    while wanted() == name:
        time.sleep(0.05)

def watch():
    while True:
        time.sleep(0.05)
        if name := wanted():
            (thread,) = [each.ident for each in threading.enumerate() if each.name == name]
            loops = [each for each in gc.get_objects() if issubclass(type(each), asyncio.BaseEventLoop)]
            next(loop for loop in loops if loop._thread_id == thread).call_soon_threadsafe(block, name)
            block(name)

gc.freeze = lambda: None  # it would hide the loops
threading.Thread(target=watch, daemon=True).start()
"""
"""Shortens the minute after which a loop hangs, and blocks the loop of the thread that a file names."""

ROLES = {
    "engine": ("engine",),
    "projector": ("projector",),
    "worker": ("worker", "shop:app"),
    "processes": ("worker", "shop:app", "--processes", "2"),
    "observer": ("observe", "shop:app"),
    "monitor": ("monitor",),
}
CLIENT = httpx.Client(timeout=20, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))


@dataclass
class Probed:
    """A role, with its port for metrics, and for the monitor also its own."""

    process: Process
    folder: Path
    ports: list[int]

    def get(self, path: str) -> httpx.Response:
        return CLIENT.get(f"http://127.0.0.1:{self.ports[0]}{path}")

    def statuses(self, path: str) -> set[int | None]:
        try:
            return {CLIENT.get(f"http://127.0.0.1:{port}{path}").status_code for port in self.ports}
        except httpx.ConnectError:
            return {None}

    def wait_for(self, path: str, status: int) -> None:
        wait_until(lambda: self.statuses(path) == {status})

    @contextmanager
    def hanging(self, thread: str) -> Iterator[None]:
        request = self.folder / f"hang-{self.process.popen.pid}"
        (self.folder / "draft").write_text(thread)
        (self.folder / "draft").rename(request)
        try:
            yield
        finally:
            request.unlink()


def start(stack: ExitStack, installation: Installation, *arguments: str) -> Probed:
    site = installation.folder / "site"
    if not site.exists():
        site.mkdir()
        (site / "sitecustomize.py").write_text(SITE)
    installation = replace(installation, variables={**installation.variables, "PYTHONPATH": str(site)})
    ports = free_ports(2 if arguments[0] == "monitor" else 1)
    own = [f"--port={port}" for port in ports[1:]]
    process = stack.enter_context(installation.start(*arguments, "--metrics", str(ports[0]), *own))
    return Probed(process, installation.folder, ports)


def stay_alive(*roles: Probed) -> None:
    """Ask for longer than it takes to notice a hang."""
    end = time.monotonic() + HUNG_SECONDS + 2

    def has_lasted() -> bool:
        assert [role.statuses("/healthz") for role in roles] == [{200}] * len(roles)
        return time.monotonic() > end

    wait_until(has_lasted)


def test_a_role_that_waits_is_alive_and_not_ready_and_other_paths_have_metrics(
    embedded: Installation,
) -> None:
    with ExitStack() as stack:
        engine = start(stack, embedded, "engine")
        engine.process.expect("Waiting for the log")
        assert (engine.get("/healthz").status_code, engine.get("/healthz").text) == (200, "ok\n")
        for path in ("/readyz", "/readyz/", "/readyz?verbose"):
            assert engine.get(path).status_code == 503
        assert CLIENT.head(engine.get("/healthz").url).status_code == 200  # as `wget --spider` asks
        for path in ("/", "/metrics", "/any/other", "/healthz/more"):
            assert "tidelog_build_info" in engine.get(path).text
        engine.process.stop()
        assert "GET" not in "".join(engine.process.said)


def test_idle_and_slow_connections_are_ended_and_do_not_keep_probes_out(embedded: Installation) -> None:
    def still_open(connections: list[socket.socket]) -> list[socket.socket]:
        ended, _, _ = select.select(connections, [], [], 0)
        return [each for each in connections if each not in ended]

    def has_ended(slow: socket.socket) -> bool:
        with suppress(OSError):
            slow.send(b"x")
        return not still_open([slow])

    with ExitStack() as stack:
        engine = start(stack, embedded, "engine")
        engine.process.expect("Waiting for the log")
        address = ("127.0.0.1", engine.ports[0])
        *idle, slow = [stack.enter_context(socket.create_connection(address, 20)) for _ in range(100)]
        slow.send(b"GET /healthz HTTP/1.1\r\nEndless: ")
        assert engine.get("/healthz").status_code == 200
        assert len(still_open(idle)) <= 32
        wait_until(lambda: has_ended(slow))
        assert not still_open(idle)
        engine.process.stop()
        assert "Traceback" not in "".join(engine.process.said)


@pytest.mark.parametrize("log", ["postgres", "kafka"])
@pytest.mark.parametrize(
    ("arguments", "setting"),
    [(["engine"], {}), (["engine"], {"standby_copies": "off"}), (["up", "shop:app", "--no-monitor"], {})],
    ids=["engine", "without copies", "up"],
)
def test_a_lone_engine_waits_for_no_copies(installation, request, log, arguments, setting) -> None:
    if log == "kafka":
        address = f"kafka://{request.getfixturevalue('kafka').address}"
        installation = installation.having(log=address, prefix=f"test-{uuid4().hex}", partitions="2")
        assert installation.run("init").exit_code == 0
    with ExitStack() as stack:
        start(stack, installation.having(**setting), *arguments).wait_for("/readyz", 200)


def test_a_standby_engine_is_ready(embedded: Installation, postgres_dsn: str) -> None:
    installation = embedded.having(log=postgres_dsn, postgres=postgres_dsn, partitions="1")
    assert installation.run("init").exit_code == 0
    with ExitStack() as stack:
        for line in ("Serving partition 0", "standby"):
            engine = start(stack, installation, "engine")
            engine.process.expect(line)
            engine.wait_for("/readyz", 200)


SLOW_COPY = """
import asyncio, os
from tidelog.roles.engine.replica import Replica

async def update(*arguments, update=Replica.update):
    while not os.path.exists("copied"):
        await asyncio.sleep(0.05)
    await update(*arguments)

Replica.update = update
"""


@pytest.mark.parametrize(("setting", "status"), [({}, 503), ({"ready_needs_copies": "off"}, 200)], ids=str)
def test_a_rollout_waits_for_the_copies_of_a_standby(embedded, postgres_dsn, setting, status) -> None:
    installation = embedded.having(log=postgres_dsn, postgres=postgres_dsn, partitions="1", **setting)
    assert installation.run("init").exit_code == 0
    with ExitStack() as stack:
        start(stack, installation, "engine").process.expect("Serving partition 0")
        (installation.folder / "site/sitecustomize.py").write_text(SITE + SLOW_COPY)
        standby = start(stack, installation, "engine")
        standby.process.expect("standby")
        standby.wait_for("/readyz", status)
        stay_alive(standby)
        assert standby.statuses("/readyz") == {status}
        (installation.folder / "copied").touch()
        standby.wait_for("/readyz", 200)


@pytest.mark.long
def test_up_answers_for_each_of_its_roles_but_not_for_handlers(installation: Installation) -> None:
    with ExitStack() as stack:
        up = start(stack, installation, "up", "shop:app", "--no-monitor")
        up.wait_for("/readyz", 200)
        for thread, names in {
            "tidelog-engine": ["engine"],
            "tidelog-projector": ["projector"],
            "tidelog-worker-pump": ["worker"],
            "tidelog-observers": ["observer watch", "observer stuck"],
        }.items():
            with up.hanging(thread):
                up.wait_for("/healthz", 503)
                wait_until(lambda names=names: up.get("/healthz").text.count("\n") >= len(names))
                assert up.get("/healthz").text.splitlines() == [f"{name} hangs" for name in names]
                assert up.get("/readyz").text.splitlines() == [f"{name} is not ready" for name in names]
            up.wait_for("/readyz", 200)

        release = installation.folder / "release"
        stack.callback(release.touch)
        installation.enqueue("greet", "sticky/a", {"name": "Ann"})
        wait_until((installation.folder / "stuck").exists)  # an observer's handler blocks its loop
        begin(installation, "block", release=str(release))  # and so does a job's
        stay_alive(up)
        assert up.statuses("/readyz") == {200}

        up.process.signal(signal.SIGTERM)
        up.wait_for("/readyz", 503)
        assert up.statuses("/healthz") == {200}


@pytest.mark.long
def test_a_role_whose_main_loop_hangs_is_not_alive(installation: Installation) -> None:
    with ExitStack() as stack:
        names = ("engine", "projector", "monitor")
        roles = [start(stack, installation, *ROLES[name]) for name in names]
        with ExitStack() as hangs:
            for role in roles:
                role.wait_for("/readyz", 200)
                hangs.enter_context(role.hanging("MainThread"))
            expected = [f"{name} hangs\n" for name in names]
            wait_until(lambda: [role.get("/healthz").text for role in roles] == expected)
        for role in roles:
            role.wait_for("/healthz", 200)


@pytest.mark.long
def test_a_worker_answers_for_its_processes(installation: Installation) -> None:
    with ExitStack() as stack:
        worker = start(stack, installation, *ROLES["processes"])
        worker.wait_for("/readyz", 200)
        wait_until(lambda: "tidelog_worker_slots 20" in worker.get("/metrics").text)
        stay_alive(worker)
        pid = worker.process.popen.pid
        child = int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])
        os.kill(child, signal.SIGSTOP)
        try:
            worker.wait_for("/healthz", 503)
            assert worker.statuses("/readyz") == {200}
        finally:
            os.kill(child, signal.SIGKILL)
        worker.process.expect("Restarting it")
        stay_alive(worker)


@pytest.mark.long
def test_an_engine_is_alive_and_not_ready_during_a_long_takeover(installation: Installation) -> None:
    with ExitStack() as stack:
        (installation.folder / "site").mkdir()
        (installation.folder / "site/sitecustomize.py").write_text(SITE + SLOW_TAKEOVER)
        engine = start(stack, installation, "engine")
        wait_until((installation.folder / "taking-over").exists)
        stay_alive(engine)
        assert engine.statuses("/readyz") == {503}
        (installation.folder / "taken-over").touch()
        engine.wait_for("/readyz", 200)


SLOW_TAKEOVER = """
from tidelog.roles.engine.processor import Processor

async def serve(self, serve=Processor.serve):
    open("taking-over", "w").close()
    while not os.path.exists("taken-over"):
        await asyncio.sleep(0.05)
    await serve(self)

Processor.serve = serve
"""


@pytest.fixture
def server(own_postgres) -> Iterator[Server]:
    with own_postgres() as folder, closing(Server(folder)) as server:
        server.create()
        yield server


def survive(
    installation: Installation, outages: list[tuple[Callable[[], None], Callable[[], None], set[str]]]
) -> None:
    """Start all roles during the first outage. Each has a start, an end, and the roles that stay ready."""
    assert installation.run("init").exit_code == 0
    with ExitStack() as stack:
        roles: dict[str, Probed] = {}
        for begin_outage, end_outage, unaffected in outages:
            begin_outage()
            try:
                if not roles:
                    roles = {name: start(stack, installation, *command) for name, command in ROLES.items()}
                for name, role in roles.items():
                    role.wait_for("/readyz", 200 if name in unaffected else 503)
                stay_alive(*roles.values())
            finally:
                end_outage()
            for role in roles.values():
                role.wait_for("/readyz", 200)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_an_outage_of_the_log_in_postgres_fails_only_readiness(tmp_path: Path, server: Server) -> None:
    installation = Installation.at(tmp_path).having(log=server.dsn, postgres=server.dsn)
    killed = (server.kill, server.start, set[str]())
    survive(installation, [killed, (server.pause, server.resume, set())])


@pytest.mark.long
@pytest.mark.timeout(300)
def test_an_outage_of_kafka_or_of_the_tables_fails_only_readiness(
    tmp_path: Path, server: Server, own_kafka: Broker
) -> None:
    installation = Installation.at(tmp_path).having(
        log=f"kafka://{own_kafka.address}", postgres=server.dsn, prefix=f"test-{uuid4().hex}"
    )
    without_tables = (server.kill, server.start, ROLES.keys() - {"projector", "monitor"})
    survive(installation, [without_tables, (own_kafka.kill, own_kafka.start, set())])
