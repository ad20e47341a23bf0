"""How long each declaration of a queue's limits has gone without a worker that repeats it.

Time counts only while other workers of the queue declare theirs. So no declaration ends in an outage of the
log or of the engine, or while the queue has no workers at all.

Unlike `Declarers`, this follows the declared values and not the workers. So a restart changes nothing, and
workers that each live only a few seconds neither pile up nor keep an old declaration alive.
"""

from collections.abc import Iterable
from typing import Final

from tidelog_events.instants import SECOND, Instant
from tidelog_events.limits import UNLIMITED, Limits

_ROUND: Final = 10 * SECOND
"""How often Tidelog's workers declare. A longer gap is an outage, and counts as one round."""
_LONGEST_SILENCE: Final = 60 * SECOND


class Silences:
    """The declarations of one queue. Nothing here is stored: after a takeover, each has just been heard."""

    def __init__(self, declarations: Iterable[Limits], at: Instant) -> None:
        self._silences = dict.fromkeys(declarations, 0)
        self._heard_at = at

    def hear(self, limits: Limits, at: Instant) -> tuple[Limits, ...]:
        """Count a declaration that was sent at a time. Returns all that still hold, the oldest first."""
        passed = min(max(at - self._heard_at, 0), _ROUND)
        self._heard_at = max(at, self._heard_at)
        silences = {each: silence + passed for each, silence in self._silences.items()}
        if limits != UNLIMITED:
            silences[limits] = 0
        self._silences = {each: silence for each, silence in silences.items() if silence < _LONGEST_SILENCE}
        return tuple(self._silences)
