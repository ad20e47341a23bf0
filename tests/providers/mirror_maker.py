"""Kafka's MirrorMaker 2, as a process of this machine."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.providers.kafka_jars import java, mirror_jars

_HEAP = ["-Xms128m", "-Xmx384m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
_FOR_TESTS = """
replication.factor = 1
checkpoints.topic.replication.factor = 1
heartbeats.topic.replication.factor = 1
offset-syncs.topic.replication.factor = 1
offset.storage.replication.factor = 1
status.storage.replication.factor = 1
config.storage.replication.factor = 1
offset.storage.partitions = 1
status.storage.partitions = 1
emit.heartbeats.enabled = false
refresh.groups.interval.seconds = 1
emit.checkpoints.interval.seconds = 1
sync.group.offsets.interval.seconds = 1
"""
"""Single brokers, and short intervals."""


@contextmanager
def running_mirror(folder: Path, properties: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run it with these settings, and kill it at the end. `mirror.log` in the folder is its own log."""
    file = folder / "mm2.properties"
    file.write_text(properties + _FOR_TESTS, encoding="utf-8")
    level = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
    main = "org.apache.kafka.connect.mirror.MirrorMaker"
    command = [java(), *_HEAP, level, "-cp", f"{mirror_jars()}/*", main, str(file)]
    with (
        (folder / "mirror.log").open("ab") as log,
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=folder) as process,
    ):
        try:
            yield process
        finally:
            process.kill()
