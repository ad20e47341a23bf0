"""Lays out the operations of a job: their bars on one time axis, and which rows a long job leaves out."""

from collections import Counter
from collections.abc import Sequence
from itertools import groupby
from typing import Final, NamedTuple

from tidelog_events.instants import Instant
from tidelog_projections.read.program import JobOperation, OperationState

_WIDTH: Final = 1_000.0
_MIN_WIDTH: Final = 6.0
_MAX_ROWS: Final = 40
"""A longer job shows only its ends, and the first operations in each state."""
_SAMPLES: Final = 5


class Stretch(NamedTuple):
    """One operation, or several consecutive ones that share a row."""

    operations: list[JobOperation]
    bar: tuple[float, float]
    last_try: tuple[float, float] | None
    failures: list[float]


class ProgramChart(NamedTuple):
    """The rows of a job, and the times at both ends of their axis."""

    rows: list[Stretch]
    start: Instant
    end: Instant


def tally(operations: Sequence[JobOperation]) -> list[tuple[OperationState, int]]:
    """How many operations are in each state."""
    counts = Counter(each.state for each in operations)
    return [(state, counts[state]) for state in OperationState if counts[state]]


def program_chart(operations: Sequence[JobOperation], now: Instant, *, is_whole: bool) -> ProgramChart:
    """Draw at least one operation. One whose start is unknown gets a mark at its end."""

    def times(stretch: Sequence[JobOperation]) -> tuple[Instant, Instant]:
        known = [at for each in stretch for at in (each.began, now if each.is_open else each.ended) if at]
        return min(known, default=now), max(known, default=now)

    start, end = times(operations)

    def bar(since: int, until: int) -> tuple[float, float]:
        scale = _WIDTH / max(end - start, 1)
        width = min(max((until - since) * scale, _MIN_WIDTH), _WIDTH)
        return min(max(since - start, 0) * scale, _WIDTH - width), width

    def row(stretch: list[JobOperation]) -> Stretch:
        (since, until), first = times(stretch), stretch[0]
        if len(stretch) > 1 or not first.failures or first.child_id:
            return Stretch(stretch, bar(since, until), None, [])
        failures = [bar(each.record.at, each.record.at)[0] for each in first.failures[-_MAX_ROWS:]]
        last_try = (
            bar(first.last_began, until) if first.last_began and first.tries > first.failed_tries else None
        )
        return Stretch(stretch, bar(since, until), last_try, failures)

    seen, count = Counter[OperationState](), len(operations)

    def is_shown(item: tuple[int, JobOperation]) -> bool:
        number, each = item
        seen[each.state] += 1
        return is_whole or count <= _MAX_ROWS or seen[each.state] <= _SAMPLES or number >= count - _SAMPLES

    rows = []
    for shown, items in groupby(enumerate(operations), is_shown):
        stretch = [each for _, each in items]
        rows += [row([each]) for each in stretch] if shown else [row(stretch)]
    return ProgramChart(rows, start, end)
