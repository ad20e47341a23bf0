"""The broker of a stored installation on Kafka.

The installation is stored as the broker's own files. A copy of the records would have other offsets and
topic ids, and Tidelog refuses to continue on such a copy.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.providers.kafka_broker import JavaBroker, single_broker
from tests.providers.ports import free_ports

_LONGEST = str(2**31 - 1)
_KEEP_EVERYTHING = {
    "log.initial.task.delay.ms": _LONGEST,
    "log.retention.check.interval.ms": _LONGEST,
    "offsets.retention.minutes": _LONGEST,
    "transaction.remove.expired.transaction.cleanup.interval.ms": _LONGEST,
}
"""Without these settings, the broker deletes the records and offsets, which may be years old."""


@contextmanager
def running_broker(folder: Path, stored: Path | None = None) -> Iterator[JavaBroker]:
    """Its data is in `folder/data`, where the folder `stored` is moved to."""
    folder.mkdir()
    if stored is not None:
        stored.rename(folder / "data")
    broker = JavaBroker(folder, single_broker(*free_ports(2)) | _KEEP_EVERYTHING)
    try:
        broker.start()
        yield broker
    finally:
        broker.stop()


def settings_of(broker: JavaBroker, folder: Path) -> dict[str, str]:
    """The settings of the installation, whose large values are in `folder/values`."""
    return {
        "TIDELOG_LOG": f"kafka://{broker.address}",
        "TIDELOG_PARTITIONS": "2",
        "TIDELOG_LARGE_VALUES": str(folder / "values"),
    }
