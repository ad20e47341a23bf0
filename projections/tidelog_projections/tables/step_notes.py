"""The times, races and current errors of steps: the table `step_notes`."""

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidelog_events.identity import JobId
from tidelog_events.instants import Instant
from tidelog_events.step_notes import OperationKind, StepNote
from tidelog_events.steps import FAILURE_NAME, WaitKind
from tidelog_events.transitions import (
    Cancelled,
    DeadLettered,
    JobEvent,
    LeaseExpired,
    LeaseRenewed,
    Quarantined,
    Returned,
    StepRecorded,
)
from tidelog_postgres.lookups import joined
from tidelog_postgres.statements import execute_rows, insert, storable, unnest
from tidelog_projections.tables.failures import STEP_GROUP, error_key, group_of

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters


class StoredNote(NamedTuple):
    """A row of `step_notes`. Its migration explains the columns."""

    job_id: JobId
    name: str
    kind: str
    attempt: int
    race: str | None = None
    began: Instant | None = None
    last_began: Instant | None = None
    ran: int | None = None
    number: int | None = None
    is_lost: bool | None = None
    winner: str | None = None
    is_undone: bool | None = None
    error: str | None = None
    failure_group: str | None = None
    failed_at: Instant | None = None

    def then(self, later: StoredNote) -> StoredNote:
        """Merge a later note, as `_PUT` does."""
        merged: list[Any] = [old if new is None else new for old, new in zip(self, later, strict=True)]
        last_began = max(self.last_began or 0, later.last_began or 0) or None
        return StoredNote(*merged)._replace(began=self.began or later.began, last_began=last_began)  # type: ignore[arg-type]


_TYPES: Final = {"attempt": "integer", "number": "integer", "ran": "bigint"}
_FLAGS: Final = dict.fromkeys(("is_lost", "is_undone"), "boolean")
_TIMES: Final = dict.fromkeys(("began", "last_began", "failed_at"), "timestamptz")
_COLUMNS: Final = tuple((name, (_TYPES | _FLAGS | _TIMES).get(name, "text")) for name in StoredNote._fields)
_MERGED: Final = {
    name: f"coalesce(excluded.{name}, step_notes.{name})" for name in StoredNote._fields[2:]
} | {
    # After a requeue, the time begins anew.
    "began": "CASE step_notes.attempt WHEN 0 THEN excluded.began"
    " ELSE coalesce(step_notes.began, excluded.began) END",
    "last_began": "greatest(excluded.last_began, step_notes.last_began)",
}
_PUT: Final = insert(
    "step_notes",
    _COLUMNS,
    f"(job_id, name) DO UPDATE SET {', '.join(f'{name} = {value}' for name, value in _MERGED.items())}",
)
_SETTLE: Final = f"""
UPDATE step_notes n SET error = NULL, attempt = CASE WHEN has_ended THEN 0 ELSE attempt END,
    is_undone = n.name = undone
FROM {unnest((("job_id", "text"), ("has_ended", "boolean"), ("undone", "text")))}
WHERE {joined("n.job_id", "new.job_id")} AND (has_ended OR error <> '')
"""
_READ: Final = f"SELECT {', '.join(StoredNote._fields)} FROM tidelog.step_notes WHERE job_id = $1"


class _Round(NamedTuple):
    """Some notes, and the jobs whose steps have stopped failing after them."""

    notes: dict[JobId, dict[str, StoredNote]]
    settled: dict[JobId, tuple[JobId, bool, str | None]]


class StepNoteChanges:
    """What consecutive events change in `step_notes`."""

    EVENTS: Final = frozenset(
        {StepRecorded, LeaseRenewed, Returned, Cancelled, DeadLettered, Quarantined, LeaseExpired}
    )
    """A success is left out, because most jobs have no notes. So readers of `error` check the job's state."""

    def __init__(self) -> None:
        self._rounds = [_Round({}, {})]

    def add(self, event: JobEvent) -> None:
        """Apply one of the `EVENTS`."""
        job_id, waits = event.job_id, event.wait.named if type(event) is Returned and event.wait else ()
        for note in getattr(event, "notes", ()):
            self._put(event, note)
        for wait in waits:  # other handlers than strict ones send no notes
            if wait.kind is not WaitKind.CALL and not FAILURE_NAME.fullmatch(wait.name):
                self._put(event, StepNote(name=wait.name, kind=OperationKind(wait.kind.lower()), age=0))
        if event.state.is_terminal:
            undone = event.cleaned_up_after if type(event) is DeadLettered else None
            self._rounds[-1].settled[job_id] = job_id, True, undone
        elif waits and not any(FAILURE_NAME.fullmatch(wait.name) for wait in waits):
            self._rounds[-1].settled.setdefault(job_id, (job_id, False, None))  # a deploy may remove a step

    def _put(self, event: JobEvent, note: StepNote) -> None:
        if event.job_id in self._rounds[-1].settled:
            self._rounds.append(_Round({}, {}))
        began, error = None if note.age is None else Instant(event.at - note.age), storable(note.error)
        row = StoredNote(
            *(event.job_id, note.name, note.kind, event.attempt, note.race, began, began, note.ran),
            number=None if note.ran is None else note.number or 1,
            is_lost=note.is_lost,
            winner=storable(note.winner),
            error=error,
        )
        if error:
            group = STEP_GROUP + group_of(event.wire_name, error_key(error))
            row = row._replace(failure_group=group, failed_at=event.at)
        notes = self._rounds[-1].notes.setdefault(event.job_id, {})
        notes[note.name] = notes[note.name].then(row) if note.name in notes else row

    def forget(self, job_id: JobId) -> None:
        """Write no notes of a job that was purged. Its stored ones are deleted with its row."""
        for notes, _ in self._rounds:
            notes.pop(job_id, None)

    async def write(self, connection: Connection) -> None:
        """Write the changes, in the caller's transaction."""
        for notes, settled in self._rounds:
            await execute_rows(connection, _PUT, (row for rows in notes.values() for row in rows.values()))
            await execute_rows(connection, _SETTLE, settled.values())


async def step_notes(connection: Connection, job_id: JobId) -> list[StoredNote]:
    """The notes of a job."""
    return [StoredNote(*row) for row in await connection.fetch(_READ, storable(job_id))]
