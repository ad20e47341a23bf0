"""What has happened to the partitions of an engine."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class EngineCounters:
    """Counts of an engine since it started."""

    takeovers: int = 0
    fenced: int = 0
    outcome_unknown: int = 0
    failures: int = 0
    stalled: int = 0
