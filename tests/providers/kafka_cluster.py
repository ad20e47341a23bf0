"""Three Kafka brokers on loopback. They notice a failure as slowly as those of a real cluster do."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from aiokafka.conn import create_conn
from aiokafka.errors import KafkaError
from aiokafka.protocol.metadata import MetadataRequest
from tests.providers.kafka_broker import JavaBroker, listeners, new_cluster_id
from tests.providers.ports import free_ports

SIZE = 3
_WAIT_SECONDS = 180.0
_LOOK_SECONDS = 0.25
_PROPERTIES = {
    "process.roles": "broker,controller",
    "controller.listener.names": "CONTROLLER",
    "offsets.topic.num.partitions": "6",
    "transaction.state.log.num.partitions": "6",
    "log.cleaner.dedupe.buffer.size": "8000000",
    # A broker that has returned soon leads its partitions again, so that its next failure matters too.
    "leader.imbalance.check.interval.seconds": "5",
    # As docs/production.md advises. A commit waits this long for a silent broker, or for a failed disk.
    "request.timeout.ms": "10000",
    "replica.lag.time.max.ms": "10000",
}


class Cluster:
    """Brokers whose node ids are their indexes. Each is a controller too."""

    def __init__(self, brokers: Sequence[JavaBroker]) -> None:
        self.brokers = brokers
        self.address = ",".join(broker.address for broker in brokers)

    async def until_replaced(self, failed: int) -> None:
        """Wait until Kafka has recovered: the other brokers lead all partitions."""
        others = set(range(SIZE)) - {failed}
        await self._until(others, lambda part: part["leader"] in others)

    async def fail_disk(self, node: int) -> None:
        """Take one of two disks from a running broker, and wait until the replicas on it are out of sync."""
        disk = _disks(self.brokers[node].log_file.parent)[0]
        lost = {path.name for path in disk.iterdir()}
        disk.rename(disk.with_suffix(".failed"))
        disk.touch()  # or the broker would create the folder again
        await self._until(set(range(SIZE)), lambda part: part["name"] not in lost or node not in part["isr"])

    def repair_disk(self, node: int) -> None:
        """Give the disk back. A broker uses it only after a restart."""
        broker = self.brokers[node]
        broker.shut_down()
        disk = _disks(broker.log_file.parent)[0]
        disk.unlink()
        disk.with_suffix(".failed").rename(disk)
        broker.start()

    async def until_whole(self) -> None:
        """Wait until all replicas are in sync, and each broker leads its share."""
        await self._until(
            set(range(SIZE)),
            lambda part: len(part["isr"]) == len(part["replicas"]) and part["leader"] == part["replicas"][0],
        )

    async def _until(self, nodes: set[int], is_right: Callable[[dict], bool]) -> None:
        """Wait until one of `nodes` lists exactly these, and all partitions are right."""
        host, port = self.brokers[min(nodes)].address.split(":")
        async with asyncio.timeout(_WAIT_SECONDS):
            while True:
                with suppress(OSError, KafkaError):
                    connection = await create_conn(host, int(port))
                    try:
                        found = (await connection.send(MetadataRequest())).to_object()
                    finally:
                        await connection.close()
                    parts = [
                        part | {"name": f"{topic['topic']}-{part['partition']}"}
                        for topic in found["topics"]
                        for part in topic["partitions"]
                    ]
                    if {one["node_id"] for one in found["brokers"]} == nodes and all(map(is_right, parts)):
                        return
                await asyncio.sleep(_LOOK_SECONDS)


@contextmanager
def running_cluster(folder: Path) -> Iterator[Cluster]:
    """Run the brokers on Java, with their files in `folder`."""
    ports = free_ports(2 * SIZE)
    voters = ",".join(f"{node}@127.0.0.1:{ports[SIZE + node]}" for node in range(SIZE))
    shared = _PROPERTIES | {"controller.quorum.voters": voters, "cluster.id": new_cluster_id()}
    with ExitStack() as stack:
        brokers = []
        for node in range(SIZE):
            own = folder / f"broker-{node}"
            own.mkdir()
            properties = shared | listeners(ports[node], ports[SIZE + node]) | {"node.id": str(node)}
            properties |= {
                "log.dirs": ",".join(map(str, _disks(own))),
                "metadata.log.dir": str(own / "metadata"),
            }
            brokers.append(JavaBroker(own, properties))
            stack.callback(_end, brokers[-1])
        with ThreadPoolExecutor(SIZE) as threads:  # none responds without a quorum
            list(threads.map(JavaBroker.start, brokers))
        cluster = Cluster(brokers)
        asyncio.run(cluster.until_whole())
        yield cluster


def _disks(folder: Path) -> list[Path]:
    return [folder / "disk-0", folder / "disk-1"]


def _end(broker: JavaBroker) -> None:
    """Kill it, since the last broker of a cluster would wait for the others to take its partitions."""
    with suppress(RuntimeError):  # it is not running
        broker.kill()
    broker.stop()
