"""Gives the engine of a harness the limits that an application declares."""

from tidelog.app import App
from tidelog.handler.queue_limits import check_queue_names
from tidelog.roles.worker.settings import WorkerSettings
from tidelog.testing.engine import VirtualEngine
from tidelog_events.codec import encode_command
from tidelog_events.commands import DeclareLimits
from tidelog_events.identity import actor_of


def declare_limits(engine: VirtualEngine, app: App, worker: WorkerSettings | None) -> None:
    """Declare the limits once, which is enough because no other worker declares any.

    Raises:
        DefinitionError: as at the start of a worker.
    """
    declared = app.limits.with_project()
    if not declared:
        return
    used = app.registry.queues
    if worker is not None and (worker.queues or worker.weights):
        used += worker.policy(used).queues
    check_queue_names(declared, used)
    for queue, limits in declared.items():
        engine.decide(encode_command(DeclareLimits(actor=actor_of(app.name), queues={queue: limits})))
