"""The geometry of charts. Templates draw it as SVG, which stretches to the width of the page."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from tidelog_projections.read.audit import AuditEntry
    from tidelog_projections.read.queries import TransitionRow
    from tidelog_projections.tables.statistics import Activity

_WIDTH: Final = 1_000.0
_HEIGHT: Final = 100.0


# --- What happened over time


@dataclass(frozen=True, slots=True)
class Outcomes:
    """How many jobs were enqueued in a period, and how attempts ended.

    Attributes:
        retried: the attempt failed, but the job gets another one.
        failed: the job was dead-lettered or quarantined.
    """

    enqueued: int = 0
    succeeded: int = 0
    retried: int = 0
    failed: int = 0

    @property
    def ended(self) -> int:
        """All attempts."""
        return self.succeeded + self.retried + self.failed


@dataclass(frozen=True, slots=True)
class Column:
    """One period of the chart. Each of its `bars` is an outcome, a distance from the top, and a height."""

    start: Instant
    end: Instant
    x: float
    width: float
    outcomes: Outcomes
    bars: list[tuple[str, float, float]]


@dataclass(frozen=True, slots=True)
class ActivityChart:
    """Attempts by outcome as bars, and enqueued jobs as a line.

    Attributes:
        columns: all periods in order, including empty ones.
        line: the points of the line.
        top: the number of jobs at the upper edge. It is round, and so is its half.
        total: the sum of all columns.
    """

    columns: list[Column]
    line: str
    top: int
    total: Outcomes

    def flags(self, changes: Sequence[AuditEntry]) -> list[tuple[float, list[AuditEntry]]]:
        """The changes in each column that has any, with the column's middle in percent of the width."""
        return [
            (100 * (column.x + column.width / 2) / _WIDTH, within)
            for column in self.columns
            if (within := [change for change in changes if column.start <= change.at < column.end])
        ]


def activity_chart(windows: Iterable[Activity], *, since: Instant, seconds: int, count: int) -> ActivityChart:
    """Draw what `statistics.activity` has read.

    Args:
        windows: the statistics of each period. Empty periods may be missing.
        since: when the first column begins.
        seconds: the period of each column.
        count: the number of columns.
    """
    found = {window.start: _outcomes(window) for window in windows}
    starts = [Instant(since + number * seconds * SECOND) for number in range(count)]
    outcomes = [found.get(start, Outcomes()) for start in starts]
    top = _round_up(max(max(each.ended, each.enqueued) for each in outcomes))
    width = _WIDTH / count
    columns = []
    for number, (start, each) in enumerate(zip(starts, outcomes, strict=True)):
        bars, y = [], _HEIGHT
        for kind in ("succeeded", "retried", "failed"):
            height = _HEIGHT * getattr(each, kind) / top
            y -= height
            if height:
                bars.append((kind, y, height))
        end = Instant(start + seconds * SECOND)
        columns.append(Column(start, end, number * width, width * 0.8, each, bars))
    points = (
        f"{(number + 0.4) * width:.1f},{_HEIGHT * (1 - each.enqueued / top):.1f}"
        for number, each in enumerate(outcomes)
    )
    total = Outcomes(*(sum(getattr(each, name) for each in outcomes) for name in Outcomes.__slots__))
    return ActivityChart(columns, " ".join(points), top, total)


def _round_up(number: int) -> int:
    """The smallest round, even number that is at least this one: the end of a scale."""
    power = 10 ** (len(str(number)) - 1)
    ends: list[int] = [power * tenths // 10 for tenths in (10, 20, 30, 40, 60, 80, 100)]
    return next(end for end in ends if end >= number and end % 2 == 0)


def _outcomes(window: Activity) -> Outcomes:
    return Outcomes(
        window.enqueued,
        window.succeeded,
        max(window.failed - window.dead_lettered, 0),  # a job may be dead-lettered without an attempt
        window.dead_lettered + window.quarantined,
    )


# --- The attempts of a job


@dataclass(frozen=True, slots=True)
class AttemptBars:
    """An attempt, as three bars on an axis for the whole life of the job.

    Attributes:
        number: None for one that has not begun.
        outcome: the type of the event that ended it, or `running`.
        delayed, waited, ran: the positions of the bars: until it was due, until it began, until it ended.
        due, start, end: when it was due, began and ended.
        ended_by: None while it runs.
    """

    number: int | None
    outcome: str
    delayed: tuple[float, float]
    waited: tuple[float, float]
    ran: tuple[float, float]
    due: Instant
    start: Instant
    end: Instant
    worker_id: str | None
    ended_by: TransitionRow | None

    @property
    def began_wait(self) -> bool:
        """Whether the attempt ended in a sleep or wait. Any other return is due at once, or has a reason."""
        end = self.ended_by
        return end is not None and end.type == "returned" and not end.error and (end.due_time or 0) > end.at


def attempts(history: Sequence[TransitionRow], now: Instant) -> list[AttemptBars]:
    """The attempts in a job's history, and the wait for the next one."""
    if not history:
        return []
    begin, is_over = history[0].at, history[-1].state.is_terminal
    length = max((history[-1].at if is_over else now) - begin, 1)

    def bar(start: Instant, end: Instant, least: float = 0.0) -> tuple[float, float]:
        width = min(max(_WIDTH * (end - start) / length, least), _WIDTH)
        return min(_WIDTH * (start - begin) / length, _WIDTH - width), width

    found = []
    since = due = begin
    for transition, following in zip(history, [*history[1:], None], strict=True):
        if following is not None and following.is_unstarted:
            continue  # the job's wait goes on
        if transition.is_unstarted and (transition.due_time or 0) <= transition.at:
            continue
        if transition.state is JobState.LEASED:
            due, end = min(due, transition.at), now if following is None else following.at
            found.append(
                AttemptBars(
                    number=transition.attempt,
                    outcome="running" if following is None else following.type,
                    delayed=bar(since, due),
                    waited=bar(due, transition.at),
                    ran=bar(transition.at, end, least=4.0),
                    due=due,
                    start=transition.at,
                    end=end,
                    worker_id=transition.worker_id,
                    ended_by=following,
                )
            )
        since, due = transition.at, max(transition.at, transition.due_time or transition.at)
    if not is_over and history[-1].state is not JobState.LEASED:
        delayed, waited = bar(since, min(due, now)), bar(min(due, now), now)
        found.append(AttemptBars(None, "waiting", delayed, waited, (0.0, 0.0), due, now, now, None, None))
    return found
