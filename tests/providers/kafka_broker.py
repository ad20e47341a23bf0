"""A Kafka broker that tests can pause, kill and restart, on Java or in a container.

    python -m tests.providers.kafka_broker

runs one until it is interrupted, and prints its address.
"""

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from abc import ABC, abstractmethod
from base64 import urlsafe_b64encode
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from tests.providers.kafka_jars import VERSION, KafkaMissing, NoBroker, class_archive, jars, java
from tests.providers.kafka_secured import make_listener
from tests.providers.packages import INSTALL_SECONDS, CommandFailed, alone, run
from tests.providers.ports import free_ports
from tests.providers.programs import has_docker

if TYPE_CHECKING:
    from testcontainers.core.container import DockerContainer

READY_SECONDS = 120.0
CONTAINER_SECONDS = 50.0
"""A new container must commit a transaction within this time."""
_IMAGE = f"apache/kafka:{VERSION}"
_HEAP = ["-Xms256m", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
"""For a quick start: without the optimising compiler."""
_END_WITH_PARENT = ["setpriv", "--pdeathsig", "KILL"] if shutil.which("setpriv") else []
"""Ends the broker if the tests are killed. The kernel does this when the thread that started it ends, so that
thread must live as long as the broker."""

_PROPERTIES = {
    "process.roles": "broker,controller",
    "node.id": "1",
    "controller.listener.names": "CONTROLLER",
    "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT",
    # Kafka's default. A request for the metadata of a missing topic creates it, with the wrong settings.
    "auto.create.topics.enable": "true",
    # A single broker without replicas, and with few files for internal topics.
    "offsets.topic.replication.factor": "1",
    "offsets.topic.num.partitions": "4",
    "transaction.state.log.replication.factor": "1",
    "transaction.state.log.min.isr": "1",
    "transaction.state.log.num.partitions": "4",
    "share.coordinator.state.topic.replication.factor": "1",
    "share.coordinator.state.topic.min.isr": "1",
    # The cleaner clears this buffer for each partition that it compacts. The default is 128 MB.
    "log.cleaner.dedupe.buffer.size": "16777216",
    # A broker that gets no CPU time for this long fences itself, and unloads its coordinators. After a kill,
    # it waits until its old session has ended.
    "broker.session.timeout.ms": "6000",
    "broker.heartbeat.interval.ms": "500",
    # An idle controller would write, flush and apply an empty record twice a second.
    "metadata.max.idle.interval.ms": "0",
    # How often it looks for transactions that have timed out.
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": "200",
    # Do not wait for more members when a group is created.
    "group.initial.rebalance.delay.ms": "0",
    # The demonstration waits for the session of a process that it has killed.
    "group.min.session.timeout.ms": "3000",
}


class Broker(ABC):
    """A broker. Its `address` (host:port) stays the same after a restart."""

    address: str

    @abstractmethod
    def pause(self) -> None:
        """Suspend the process. Connections stay open, but it does not respond."""

    @abstractmethod
    def resume(self) -> None:
        """Continue after `pause`."""

    @abstractmethod
    def kill(self) -> None:
        """kill -9."""

    @abstractmethod
    def start(self) -> None:
        """Start or restart it, and wait until it responds."""

    @abstractmethod
    def stop(self) -> None:
        """Stop it permanently."""

    def _wait_until_ready(self, is_running: Callable[[], bool], message: Callable[[], str]) -> None:
        deadline = time.monotonic() + READY_SECONDS
        while not _responds(self.address):
            if not is_running() or time.monotonic() > deadline:
                self.stop()
                raise NoBroker(message())
            time.sleep(0.05)


class JavaBroker(Broker):
    """A process of this machine.

    Args:
        folder: for its files, which are not deleted. `kafka.log` is the broker's own log, and `data` may
            have the records of an earlier broker.
        of_cluster: the settings of a broker that is one of several, with its listeners and `cluster.id`.

    Attributes:
        secured: another listener, with TLS and a password. None in a cluster.
        java_options: for its next start.
    """

    def __init__(self, folder: Path, of_cluster: Mapping[str, str] | None = None) -> None:
        self._java, self._jars = java(), jars()
        self.java_options = self._first_java_options()
        self._folder = folder
        self._variables = dict(os.environ)  # they name its owner, even after a test has restarted it
        self.log_file = folder / "kafka.log"
        self._process: subprocess.Popen[bytes] | None = None
        self._parent = ThreadPoolExecutor(1, thread_name_prefix="kafka")
        self._properties = folder / "server.properties"
        port, controller_port, secured_port = free_ports(3)
        single = single_broker(port, controller_port)
        properties = {"log.dirs": str(folder / "data"), **(of_cluster or single)}
        cluster_id = properties.pop("cluster.id")
        self.address = properties["advertised.listeners"].removeprefix("PLAINTEXT://")
        self.secured = None if of_cluster else make_listener(f"127.0.0.1:{secured_port}", folder)
        if self.secured is not None:
            properties |= self.secured.properties()
            for name in ("listeners", "advertised.listeners"):
                properties[name] += f",SECURED://{self.secured.address}"
            properties["listener.security.protocol.map"] += ",SECURED:SASL_SSL"
        self._properties.write_text("".join(f"{name}={value}\n" for name, value in properties.items()))
        if not (folder / "data").exists():
            self._format(cluster_id)

    @property
    def pid(self) -> int:
        return self._running().pid

    def pause(self) -> None:
        process = self._signal(signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)  # its threads stop one by one

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def kill(self) -> None:
        self._signal(signal.SIGKILL)
        self._wait(READY_SECONDS)

    def shut_down(self) -> None:
        """End it as for maintenance: it first hands its partitions to other brokers."""
        self._signal(signal.SIGTERM)
        self._wait(READY_SECONDS)

    def start(self) -> None:
        process = self._process = self._parent.submit(self._spawn).result()
        self._wait_until_ready(
            lambda: process.poll() is None,
            lambda: (
                f"The Kafka broker did not start. Its log ends with:\n{self.log_file.read_text()[-2_000:]}"
            ),
        )

    def stop(self) -> None:
        if self._process is not None and self._process.poll() is None:
            self.kill()  # an orderly shutdown takes seconds, and nobody needs its data
        self._parent.shutdown()

    def _first_java_options(self) -> list[str]:
        return [*_HEAP, f"-XX:SharedArchiveFile={archived_classes()}"]

    def _spawn(self) -> subprocess.Popen[bytes]:
        with self.log_file.open("ab") as log:
            return subprocess.Popen(
                [*self._command("kafka.Kafka"), str(self._properties)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self._folder,
                env=self._variables,
                start_new_session=True,  # Ctrl-C interrupts the tests, which then stop the broker
            )

    def _format(self, cluster: str) -> None:
        """Format the data folder, which a broker needs."""
        formatting = subprocess.run(
            [
                *self._command("kafka.tools.StorageTool"),
                "format",
                f"--cluster-id={cluster}",  # as one argument, because the id may begin with a dash
                f"--config={self._properties}",
            ],
            capture_output=True,
            text=True,
            timeout=READY_SECONDS,
            check=False,
        )
        if formatting.returncode != 0:
            raise NoBroker(f"The folder of the Kafka broker could not be formatted: {formatting.stderr}")

    def _command(self, main: str) -> list[str]:
        level = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
        return [*_END_WITH_PARENT, self._java, *self.java_options, level, "-cp", self._class_path(), main]

    def _class_path(self) -> str:
        return f"{self._jars}/*:{self._folder}"  # a test may put plugins into the folder

    def _running(self) -> subprocess.Popen[bytes]:
        if self._process is None or self._process.poll() is not None:
            raise RuntimeError("the broker is not running")
        return self._process

    def _signal(self, number: signal.Signals) -> subprocess.Popen[bytes]:
        process = self._running()
        process.send_signal(number)
        return process

    def _wait(self, seconds: float) -> None:
        if self._process is not None:
            self._process.wait(seconds)


class _TrainingBroker(JavaBroker):
    """The broker whose classes go into the archive."""

    def _first_java_options(self) -> list[str]:
        return _HEAP

    def _class_path(self) -> str:
        """Java uses an archive only if the class path begins with that of the archive."""
        return f"{self._jars}/*"


def archived_classes() -> Path:
    """An archive for Java's class data sharing, which saves a third of each start. It is created once."""
    archive = class_archive()
    with alone("kafka-classes"):
        if not archive.exists():
            with tempfile.TemporaryDirectory(prefix="tidelog-kafka-") as folder:
                _archive_classes(Path(folder), archive)
    return archive


def _archive_classes(folder: Path, archive: Path) -> None:
    unfinished = archive.with_suffix(".unfinished")
    broker = _TrainingBroker(folder)
    broker.java_options = [*_HEAP, f"-XX:ArchiveClassesAtExit={unfinished}"]
    try:
        broker.start()
        _why_no_commit(broker.address, time.monotonic() + READY_SECONDS)  # loads the classes of requests
        broker.shut_down()
    finally:
        broker.stop()
    if not unfinished.exists():
        raise NoBroker(f"Java did not archive the broker's classes:\n{broker.log_file.read_text()[-2_000:]}")
    unfinished.rename(archive)


class DockerBroker(Broker):
    """A container of Kafka's image. Its port on this host is fixed, so that its address is too.

    It has run only behind a stand-in for Docker's API, and never on a real engine.

    Attributes:
        refusal: why an earlier container was useless, so that each process waits for that only once.
    """

    refusal: ClassVar[str | None] = None

    def __init__(self) -> None:
        if self.refusal:
            raise KafkaMissing(self.refusal)
        # Not at the top: without Docker the tests do not need the package.
        from docker.errors import DockerException
        from testcontainers.core.container import DockerContainer

        try:
            _pull()
            container: DockerContainer = DockerContainer(_IMAGE)
        except (CommandFailed, DockerException) as error:
            raise KafkaMissing(f"Docker could not provide {_IMAGE}: {error}") from error
        (port,) = free_ports(1)
        self.address = f"127.0.0.1:{port}"
        # The port is the same inside, because for transactions a broker calls its own advertised address.
        container.ports[f"{port}/tcp"] = ("127.0.0.1", port)
        properties = _PROPERTIES | {
            "listeners": f"PLAINTEXT://0.0.0.0:{port},CONTROLLER://localhost:9093",
            "advertised.listeners": f"PLAINTEXT://{self.address}",
            "controller.quorum.voters": "1@localhost:9093",
        }
        for name, value in properties.items():
            container.with_env(f"KAFKA_{name.upper().replace('.', '_')}", value)
        self._container = container
        self._is_created = False

    def pause(self) -> None:
        self._container.get_wrapped_container().pause()

    def resume(self) -> None:
        self._container.get_wrapped_container().unpause()

    def kill(self) -> None:
        self._container.get_wrapped_container().kill()

    def start(self) -> None:
        if self._is_created:
            self._container.get_wrapped_container().start()
            self._wait_until_ready(
                lambda: True, lambda: f"The container {_IMAGE} did not respond at {self.address}."
            )
        elif fault := self._create():
            self.stop()
            DockerBroker.refusal = f"The container {_IMAGE} {fault}"
            raise KafkaMissing(DockerBroker.refusal)

    def _create(self) -> str | None:
        """Start the container for the first time. Returns what makes it useless, if anything."""
        from docker.errors import DockerException

        deadline = time.monotonic() + CONTAINER_SECONDS
        self._is_created = True
        try:
            self._container.start()
        except (DockerException, OSError) as error:
            return f"did not start: {error}."
        if (reason := _why_no_commit(self.address, deadline)) is None:
            return None
        if not _responds(self.address):
            reason = "nothing responds there, as happens with a remote engine or in a dev container"
        return f"cannot commit a transaction at {self.address} within {CONTAINER_SECONDS:g} s: {reason}."

    def stop(self) -> None:
        if self._is_created:
            self._is_created = False
            self._container.stop()


def _why_no_commit(address: str, deadline: float) -> str | None:
    """Commit two transactions, because the first is acknowledged before its markers are written."""
    from confluent_kafka import KafkaException, Producer

    name = f"probe-{uuid.uuid4().hex}"
    options = {"transactional.id": name, "reconnect.backoff.max.ms": 200, "log_level": 0}
    producer = Producer({"bootstrap.servers": address, **options})
    try:
        producer.init_transactions(max(deadline - time.monotonic(), 0.1))
        for _ in range(2):
            producer.begin_transaction()
            producer.produce(name, b"")
            producer.commit_transaction(max(deadline - time.monotonic(), 0.1))
    except KafkaException as error:
        return error.args[0].str()
    return None


def _pull() -> None:
    try:
        run(["docker", "image", "inspect", _IMAGE], READY_SECONDS)
    except CommandFailed:
        run(["docker", "pull", _IMAGE], INSTALL_SECONDS)


def own_broker(folder: Path) -> Broker:
    """A broker on Java or, failing that, in a container. Raises `NoBroker`."""
    try:
        return JavaBroker(folder)
    except KafkaMissing:
        if not has_docker():
            raise
    return DockerBroker()


def single_broker(port: int, controller_port: int) -> dict[str, str]:
    """The settings of a broker that is a cluster by itself."""
    own = {"controller.quorum.voters": f"1@127.0.0.1:{controller_port}", "cluster.id": new_cluster_id()}
    return _PROPERTIES | listeners(port, controller_port) | own


def new_cluster_id() -> str:
    return urlsafe_b64encode(uuid.uuid4().bytes).rstrip(b"=").decode()


def listeners(port: int, controller_port: int) -> dict[str, str]:
    """The settings of a broker that listens on loopback."""
    return {
        "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller_port}",
        "advertised.listeners": f"PLAINTEXT://127.0.0.1:{port}",
    }


_API_VERSIONS = bytes.fromhex("0000000a 0012 0000 00000001 ffff")
"""The smallest request: ApiVersions v0, correlation id 1, no client id."""


def _responds(address: str) -> bool:
    """Whether the broker responds to requests. It accepts connections long before."""
    host, port = address.rsplit(":", 1)
    try:
        with socket.create_connection((host, int(port)), timeout=1) as connection:
            connection.sendall(_API_VERSIONS)
            return connection.recv(4) != b""
    except OSError:
        return False


def main() -> None:
    """Run a broker until Ctrl-C."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="tidelog-kafka-") as folder:
        broker = own_broker(Path(folder))
        try:
            broker.start()
            sys.stdout.write(f"Kafka {VERSION} at {broker.address}: TIDELOG_LOG=kafka://{broker.address}\n")
            sys.stdout.flush()
            signal.pause()
        except KeyboardInterrupt:
            return
        finally:
            broker.stop()


if __name__ == "__main__":
    try:
        main()
    except NoBroker as error:
        sys.exit(str(error))
