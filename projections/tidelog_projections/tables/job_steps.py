"""What handlers have recorded with `ctx.step`, `ctx.call` and their waits: the table `job_steps`."""

from bisect import bisect
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import UNSET

from tidelog_events.calls import Child
from tidelog_events.steps import StepKind, StepRecord
from tidelog_events.transitions import JobEvent, JobSignalled, Requeued, StepRecorded, StepsDropped
from tidelog_events.wire import decode, derive, encode
from tidelog_postgres.lookups import joined
from tidelog_postgres.statements import execute_rows, insert, storable, unnest

if TYPE_CHECKING:
    from collections.abc import Iterable

    import asyncpg

    from tidelog_events.identity import JobId
    from tidelog_postgres.connection import Connection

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
    ("handler_version", "integer"),
    ("marks", "json"),
)
# A projector of an earlier release does not delete the steps of a job that it purges. Their id may be reused.
_INSERT: Final = insert(
    "job_steps",
    _COLUMNS,
    "(job_id, position) DO UPDATE SET " + ", ".join(f"{name} = excluded.{name}" for name, _ in _COLUMNS[2:]),
)
_DROP_OF_JOB: Final = (
    f"DELETE FROM job_steps s USING {unnest(_COLUMNS[:2])} WHERE {joined('s.job_id', 'new.job_id')}"
)
_DROP: Final = f"{_DROP_OF_JOB} AND s.position >= new.position"
_DROP_SINGLE: Final = f"{_DROP_OF_JOB} AND s.position = new.position"
# Postgres checks the primary key after each row, so rows move up by way of negative positions.
_MOVE_ASIDE: Final = (
    "UPDATE job_steps s SET position = -moved.number FROM ("
    "  SELECT job_id, position, row_number() OVER (PARTITION BY job_id ORDER BY position) AS number"
    "  FROM job_steps WHERE job_id = ANY($1::text[])"
    f") moved WHERE {joined('s.job_id', 'moved.job_id')}"
    " AND s.position = moved.position AND s.position >= moved.number"
)
_MOVE_BACK: Final = (
    "UPDATE job_steps SET position = -position - 1 WHERE job_id = ANY($1::text[]) AND position < 0"
)
STEP_FIELDS: Final = "name, kind, value, attempt, at, child, handler_version, marks"
_READ: Final = f"SELECT {STEP_FIELDS} FROM tidelog.job_steps WHERE job_id = $1 ORDER BY position"


class JobStepChanges:
    """What consecutive events add to the recorded steps of jobs, and drop from them."""

    EVENTS: Final = frozenset({StepRecorded, JobSignalled, Requeued, StepsDropped})

    def __init__(self) -> None:
        self._added: dict[JobId, dict[int, StepRecord]] = {}
        # The positions in `_kept` and `_dropped` refer to the stored rows, before any row has moved up.
        self._kept: dict[JobId, int] = {}
        self._dropped: dict[JobId, list[int]] = {}

    def add(self, event: JobEvent) -> None:
        """Apply one of the `EVENTS` that is newer than the row of its job."""
        if isinstance(event, StepRecorded):
            self._added.setdefault(event.job_id, {})[event.position] = derive(StepRecord, event)
        elif isinstance(event, Requeued) and (kept := event.kept_steps) is not None:
            added = self._added.get(event.job_id, {})
            self._added[event.job_id] = {position: added[position] for position in added if position < kept}
            kept = self._stored_position(event.job_id, kept)
            self._kept[event.job_id] = min(kept, self._kept.get(event.job_id, kept))
        elif isinstance(event, Requeued | StepsDropped) and (dropped := event.dropped_steps):
            self._added[event.job_id] = {
                position - bisect(dropped, position): step
                for position, step in self._added.get(event.job_id, {}).items()
                if position not in dropped
            }
            stored = [self._stored_position(event.job_id, position) for position in dropped]
            self._dropped[event.job_id] = sorted(self._dropped.get(event.job_id, []) + stored)

    def _stored_position(self, job_id: JobId, position: int) -> int:
        for dropped in self._dropped.get(job_id, ()):
            if dropped <= position:
                position += 1
        return position

    def put(self, job_id: JobId, steps: Iterable[StepRecord]) -> None:
        """Add all steps of a job, for a rebuild."""
        self._added[job_id] = dict(enumerate(steps))

    def forget(self, job_id: JobId) -> None:
        """Write no steps of a job that was purged. Its stored ones are deleted with its row."""
        self._added.pop(job_id, None)

    async def write(self, connection: Connection) -> None:
        """Write the changes, in the caller's transaction."""
        await execute_rows(connection, _DROP, self._kept.items())
        if self._dropped:
            dropped = ((job_id, each) for job_id, positions in self._dropped.items() for each in positions)
            await execute_rows(connection, _DROP_SINGLE, dropped)
            await connection.execute(_MOVE_ASIDE, list(self._dropped))
            await connection.execute(_MOVE_BACK, list(self._dropped))
        rows = (
            (
                job_id,
                position,
                step.name,
                step.kind,
                step.value,
                step.attempt,
                step.at,
                _child_text(step),
                step.handler_version or None,
                encode(step.marks) if step.marks else None,
            )
            for job_id, steps in self._added.items()
            for position, step in steps.items()
        )
        await execute_rows(connection, _INSERT, rows)


async def job_steps(connection: Connection, job_id: JobId) -> list[StepRecord]:
    """The steps of a job, in the order of recording. Empty if the job does not exist."""
    return list(map(read_step, await connection.fetch(_READ, storable(job_id))))


def read_step(row: asyncpg.Record) -> StepRecord:
    """A step from a row that begins with `STEP_FIELDS`."""
    name, kind, value, attempt, at, text, version, marks, *_ = row
    child = UNSET if text is None else decode(Child, text)
    return StepRecord(
        name=name,
        kind=StepKind(kind),
        value=value,
        attempt=attempt,
        at=at,
        child=child,
        handler_version=version or UNSET,
        marks=UNSET if marks is None else msgspec.json.decode(marks, type=tuple[str, ...]),
    )


def _child_text(step: StepRecord) -> bytes | None:
    return encode(step.child) if step.child else None
