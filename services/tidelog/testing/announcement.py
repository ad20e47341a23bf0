"""Gives the engine of a harness the job types and the limits that an application declares."""

from tidelog.app import App, unhandled_queues_of
from tidelog.handler.queue_limits import check_queue_names
from tidelog.roles.worker.announcement import Announcement
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.testing.engine import VirtualEngine
from tidelog.testing.worker import WORKER_ID
from tidelog_events.codec import encode_command
from tidelog_events.identity import Partition, partition_of
from tidelog_events.instants import MAX_SECONDS, SECOND, Micros
from tidelog_events.limits import UNLIMITED


def check_producer(producer: App, app: App) -> None:
    """Raise `DefinitionError` if only the producer has a limit for jobs that the application handles."""
    for queue in unhandled_queues_of(producer):
        applied = app.limits.with_project().get(queue.name, UNLIMITED)
        queue.check([each.wire_name for each in app.registry], applied)


def announce(engine: VirtualEngine, app: App, worker: WorkerSettings | None) -> None:
    """Announce the worker once and for all, because its clock stops while it is idle.

    Raises:
        DefinitionError: as at the start of a worker.
    """
    limits = app.limits.with_project()
    used = app.registry.queues
    if limits and worker is not None and (worker.queues or worker.weights):
        used += worker.policy(used).queues
    check_queue_names(limits, used)
    announcement = Announcement.of(app.name, app.registry.declarations, limits)
    for partition in map(Partition, range(engine.partitions)):
        queues = [each for each in limits if partition_of(each, engine.partitions) == partition]
        command = announcement.command(WORKER_ID, partition, queues)
        command.interval_seconds = Micros(MAX_SECONDS * SECOND)
        for part in announcement.with_content(command):
            engine.decide(encode_command(part))
