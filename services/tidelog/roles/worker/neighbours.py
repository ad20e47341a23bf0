"""Tells the engines of the workers on this host that have died (docs/how-to/workers.md#dead-processes)."""

from typing import Final

from tidelog.log.port import NewRecord, Producer
from tidelog.roles.worker.outcomes import logger
from tidelog.util.liveness import remove_file_of
from tidelog_events.codec import encode_command
from tidelog_events.identity import WorkerId
from tidelog_events.roster_commands import ExpireWorker

_APPEND_SECONDS: Final = 5.0


async def report_dead_worker(producer: Producer, topic: str, partitions: int, worker_id: str) -> None:
    """Append `expire_worker` to each partition of the commands topic."""
    value = encode_command(ExpireWorker(worker_id=WorkerId(worker_id)))
    records = [NewRecord(topic, partition, worker_id.encode(), value) for partition in range(partitions)]
    await producer.append(records, timeout=_APPEND_SECONDS)
    remove_file_of(worker_id)
    logger.warning("Worker %s on this host has died. Asked the engines to expire its leases.", worker_id)
