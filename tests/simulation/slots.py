"""The invariant `slots`: no job waits while a worker of its queue has a free slot."""

from tests.simulation.ledger import Invariant
from tests.simulation.machine import EPOCH, replaced

from tidelog.roles.worker.driver.driver import Driver
from tidelog_events.instants import from_seconds

_SAMPLE_SECONDS = 0.05
_PATIENCE_SECONDS = 1.25
"""A quarter of a second, and the second for which a simulated disk may stall an engine."""


class FreeSlots:
    """Compares the queues with the workers, between the steps of a run. It takes no step of its own.

    It checks only plans without faults, because a lost command may take 45 s to be repeated. It also waits
    until every partition has an engine, because an unanswered claim keeps its slot.

    Attributes:
        drivers: by process.
    """

    def __init__(self, plan, installation, current_states):
        self._installation = installation
        self._current_states = current_states
        self._sample_at = float("inf") if plan.injections else 0.0
        self.drivers = {}
        self._since = {}

    def noting_drivers(self):
        real = Driver.take_commands

        def take_commands(driver):
            self.drivers[self._installation.scheduler.process] = driver
            return real(driver)

        return replaced(Driver, take_commands=take_commands)

    def check(self):
        """Report a queue that has stayed due while a worker has stayed free, and has started nothing."""
        now = self._installation.scheduler.now
        if now < self._sample_at:
            return
        self._sample_at = now + _SAMPLE_SECONDS
        served = {
            state.partition for engine in self._installation.engines.values() for state in engine.states
        }
        if len(served) < len(self._installation.ledger.folds):
            self._since = {}
            return
        free = [
            (process.host.name, driver._attempts.started)  # noqa: SLF001
            for process, driver in self.drivers.items()
            if process.is_alive and not (driver.is_full or driver.is_draining or driver._suspects.chosen)  # noqa: SLF001
        ]
        self._since = {
            (name, worker): self._since.get((name, worker), now)
            for state in self._current_states().values()
            for name, queue in state.queues.items()
            if (due := queue.next_grant(state.now)) is not None and due <= from_seconds(EPOCH + now)
            for worker in free
        }
        for (name, (host, _)), since in self._since.items():
            if now - since > _PATIENCE_SECONDS:
                self._installation.ledger.report(
                    Invariant.SLOTS, f"{name} is due, and {host} has a free slot"
                )
