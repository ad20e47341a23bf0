"""The metrics of a projector."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tidelog.metrics import definitions
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND

if TYPE_CHECKING:
    from tidelog.metrics.serving import Reading
    from tidelog.roles.projector.projector import Projector


def read_projector(projector: Projector) -> Iterator[Reading]:
    """All metrics of a projector."""
    if projector.complete_until is not None:
        behind = max(wall_clock() - projector.complete_until, 0)
        yield definitions.PROJECTION_BEHIND, (), behind / SECOND
    yield definitions.PROJECTED, (), projector.counters.records
    yield definitions.PROJECTION_REJECTS, (), projector.counters.rejected
