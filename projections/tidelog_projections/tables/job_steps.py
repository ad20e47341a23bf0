"""What handlers have recorded with `ctx.step`, `ctx.call` and their waits: the table `job_steps`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import UNSET

from tidelog_events.calls import Child
from tidelog_events.steps import StepKind, StepRecord
from tidelog_events.transitions import JobEvent, JobSignalled, Requeued, StepRecorded
from tidelog_events.wire import decode, derive, encode
from tidelog_projections.postgres.statements import execute_rows, insert, storable, unnest

if TYPE_CHECKING:
    from collections.abc import Iterable

    import asyncpg

    from tidelog_events.identity import JobId
    from tidelog_projections.postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

_COLUMNS: Final = (
    ("job_id", "text"),
    ("position", "integer"),
    ("name", "text"),
    ("kind", "text"),
    ("value", "json"),
    ("attempt", "integer"),
    ("at", "timestamptz"),
    ("child", "json"),
)
# A projector of an earlier release does not delete the steps of a job that it purges. Their id may be reused.
_INSERT: Final = insert(
    "job_steps",
    _COLUMNS,
    "(job_id, position) DO UPDATE SET " + ", ".join(f"{name} = excluded.{name}" for name, _ in _COLUMNS[2:]),
)
_DROP: Final = (
    f"DELETE FROM job_steps s USING {unnest(_COLUMNS[:2])}"
    " WHERE s.job_id = new.job_id AND s.position >= new.position"
)
STEP_FIELDS: Final = "name, kind, value, attempt, at, child"
_READ: Final = f"SELECT {STEP_FIELDS} FROM tidelog.job_steps WHERE job_id = $1 ORDER BY position"


class JobStepChanges:
    """What consecutive events add to the recorded steps of jobs, and drop from them."""

    EVENTS: Final = frozenset({StepRecorded, JobSignalled, Requeued})

    def __init__(self) -> None:
        self._added: dict[JobId, dict[int, StepRecord]] = {}
        self._kept: dict[JobId, int] = {}

    def add(self, event: JobEvent) -> None:
        """Apply one of the `EVENTS` that is newer than the row of its job."""
        if isinstance(event, StepRecorded):
            self._added.setdefault(event.job_id, {})[event.position] = derive(StepRecord, event)
        elif isinstance(event, Requeued) and (kept := event.kept_steps) is not None:
            added = self._added.get(event.job_id, {})
            self._added[event.job_id] = {position: added[position] for position in added if position < kept}
            self._kept[event.job_id] = min(kept, self._kept.get(event.job_id, kept))

    def put(self, job_id: JobId, steps: Iterable[StepRecord]) -> None:
        """Add all steps of a job, for a rebuild."""
        self._added[job_id] = dict(enumerate(steps))

    def forget(self, job_id: JobId) -> None:
        """Write no steps of a job that was purged. Its stored ones are deleted with its row."""
        self._added.pop(job_id, None)

    async def write(self, connection: Connection) -> None:
        """Write the changes, in the caller's transaction."""
        await execute_rows(connection, _DROP, self._kept.items())
        rows = (
            (job_id, position, step.name, step.kind, step.value, step.attempt, step.at, _child_text(step))
            for job_id, steps in self._added.items()
            for position, step in steps.items()
        )
        await execute_rows(connection, _INSERT, rows)


async def job_steps(connection: Connection, job_id: JobId) -> list[StepRecord]:
    """The steps of a job, in the order of recording. Empty if the job does not exist."""
    return list(map(read_step, await connection.fetch(_READ, storable(job_id))))


def read_step(row: asyncpg.Record) -> StepRecord:
    """A step from a row that begins with `STEP_FIELDS`."""
    name, kind, value, attempt, at, text, *_ = row
    child = UNSET if text is None else decode(Child, text)
    return StepRecord(name=name, kind=StepKind(kind), value=value, attempt=attempt, at=at, child=child)


def _child_text(step: StepRecord) -> bytes | None:
    return encode(step.child) if step.child else None
