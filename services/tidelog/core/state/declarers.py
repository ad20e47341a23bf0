"""Which workers of an application are still there to declare its schedules (docs/how-to/schedules.md).

Silence is counted in the declarations of other workers, and not in seconds. So nobody counts as gone after an
outage of the log or of the engine, or while the application has no workers at all.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

from tidelog_events.identity import ScheduleId, WorkerId

_SILENT_ROUNDS: Final = 7
"""A worker is gone once another one has declared so many times since its own last declaration."""


class Declarers:
    """The workers of one application. Nothing here is stored: a takeover finds them in the schedules.

    Attributes:
        schedules: the schedules that they have declared. Some may have been removed since.
    """

    def __init__(self, schedules: Iterable[ScheduleId], workers: Iterable[WorkerId]) -> None:
        self.schedules = set(schedules)
        self._count = 0
        self._rounds = {worker: deque([0], _SILENT_ROUNDS) for worker in workers}
        """The numbers of each worker's latest declarations."""

    def hear(self, worker_id: WorkerId) -> list[WorkerId]:
        """Count a declaration. Returns the workers that have been silent for too long."""
        self._count += 1
        own = self._rounds.setdefault(worker_id, deque(maxlen=_SILENT_ROUNDS))
        own.append(self._count)
        if len(own) < _SILENT_ROUNDS:
            return []
        return [worker for worker, rounds in self._rounds.items() if rounds[-1] < own[0]]

    def forget(self, worker_id: WorkerId) -> None:
        """A worker has stopped, has died, or is silent."""
        self._rounds.pop(worker_id, None)
