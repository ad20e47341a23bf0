"""The metrics of an observer."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tidelog.metrics import definitions
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND

if TYPE_CHECKING:
    from tidelog.metrics.serving import Reading
    from tidelog.roles.observer.observer import Observer


def read_observer(observer_id: str, observer: Observer) -> Iterator[Reading]:
    """All metrics of an observer."""
    yield definitions.OBSERVER_RUNNING, (observer_id,), 1
    oldest = observer.oldest_waiting
    behind = 0 if oldest is None else max(wall_clock() - oldest, 0)
    yield definitions.OBSERVER_BEHIND, (observer_id,), behind / SECOND
    counters = observer.counters
    for outcome, count in (
        ("delivered", counters.delivered),
        ("failed", counters.failed_tries),
        ("dead_lettered", counters.dead_lettered),
    ):
        yield definitions.DELIVERIES, (observer_id, outcome), count
