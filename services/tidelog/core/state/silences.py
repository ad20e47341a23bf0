"""How long each declaration of a queue's limits has gone without a worker that repeats it.

Time counts only while other workers of the same application declare theirs. So no declaration ends in an
outage of the log or of the engine, or while its application has no workers at all.

Unlike `Declarers`, this follows the declared values and not the workers. So a restart changes nothing, and
workers that each live only a few seconds neither pile up nor keep an old declaration alive.
"""

from collections.abc import Iterable
from typing import Final

from tidelog.core.state.entities import LimitsDeclaration
from tidelog_events.instants import SECOND, Instant
from tidelog_events.limits import UNLIMITED, Limits

_ROUND: Final = 10 * SECOND
"""How often Tidelog's workers declare. A longer gap is an outage, and counts as one round."""
LONGEST_SILENCE: Final = 60 * SECOND


class Silences:
    """The declarations of one queue. Nothing here is stored: after a takeover, each has just been heard."""

    def __init__(self, declarations: Iterable[LimitsDeclaration]) -> None:
        self._silences = dict.fromkeys(declarations, 0)
        self._heard_at: dict[str | None, Instant] = {}
        """When each application has last declared. Under None, when any has."""

    def hear(self, application: str, limits: Limits, at: Instant) -> tuple[LimitsDeclaration, ...]:
        """Count a declaration that was sent at a time. Returns all that still hold, the oldest first."""
        passed = {owner: self._advance(owner, at) for owner in (application, None)}
        silences = {each: time + passed.get(each.application, 0) for each, time in self._silences.items()}
        if limits != UNLIMITED:
            silences.pop(LimitsDeclaration(None, limits), None)
            silences[LimitsDeclaration(application, limits)] = 0
        self._silences = {each: silence for each, silence in silences.items() if silence < LONGEST_SILENCE}
        return tuple(self._silences)

    def _advance(self, owner: str | None, at: Instant) -> int:
        """Returns the time that has passed for the declarations of an owner."""
        last = self._heard_at.get(owner, at)
        self._heard_at[owner] = max(at, last)
        return min(max(at - last, 0), _ROUND)
