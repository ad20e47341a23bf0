"""Compares the tables in Postgres with the log."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import asyncpg
import orjson
from tests.fold import Folded
from tests.torture.history import History

from tidelog_events.bounds import MAX_HISTORY_ROWS
from tidelog_events.identity import JobId
from tidelog_events.instants import Instant, to_datetime
from tidelog_events.record import RECORD_FIELDS
from tidelog_events.states import STATE_ORDINALS, JobState
from tidelog_events.transitions import Enqueued, JobEvent, JobTransition
from tidelog_events.wire import encode

Row: TypeAlias = Mapping[str, Any]
Depths: TypeAlias = Mapping[tuple[str, str], int]
"""The number of jobs by queue and state."""

_TIMES: Final = ("due_time", "lease_expiry", "terminal_at", "enqueued_at", "updated_at", "deadline")
_LISTS: Final = ("steps", "tags", "parents")
_JOBS: Final = """
SELECT *,
  (SELECT json_agg(json_build_array(ordinal, type, sequence) ORDER BY ordinal)
   FROM tidelog.job_transitions WHERE job_id = jobs.job_id) AS steps,
  (SELECT json_agg(json_build_array(key, value) ORDER BY position)
   FROM tidelog.job_tags WHERE job_id = jobs.job_id) AS tags,
  (SELECT json_agg(parent_id ORDER BY position)
   FROM tidelog.job_dependencies WHERE job_id = jobs.job_id) AS parents
FROM tidelog.jobs
"""


@dataclass(frozen=True, slots=True)
class Tables:
    """The jobs in Postgres, and the depths of the queues."""

    rows: Mapping[JobId, Row]
    depths: Depths

    @classmethod
    async def read(cls, dsn: str) -> Tables:
        """Read the tables in one snapshot."""
        connection = await asyncpg.connect(dsn)
        try:
            async with connection.transaction(isolation="repeatable_read", readonly=True):
                jobs = await connection.fetch(_JOBS)
                depths = await connection.fetch("SELECT queue, state, count FROM tidelog.queue_depths")
        finally:
            await connection.close()
        rows = {job["job_id"]: {**job, **{n: orjson.loads(job[n] or "[]") for n in _LISTS}} for job in jobs}
        return cls(rows, {(queue, state): count for queue, state, count in depths})

    def check(self, histories: Mapping[JobId, History]) -> Iterator[str]:
        """Find differences from the histories of all jobs."""
        for job_id in sorted(self.rows.keys() - histories.keys()):
            yield f"{job_id} is in Postgres, but not in the log"
        for job_id, history in histories.items():
            if job_id not in self.rows:
                yield f"{job_id} is in the log, but not in Postgres"
            elif isinstance(history.events[0], Enqueued):
                for column, expected in expected_row(history.events).items():
                    if self.rows[job_id][column] != expected:
                        yield (
                            f"{job_id} in Postgres: {column} is {self.rows[job_id][column]!r}, but"
                            f" {expected!r} in the log"
                        )
        depths = Counter((str(h.events[0].queue), h.state.value) for h in histories.values())
        if self.depths != depths:
            yield f"queue_depths is {dict(self.depths)}, but {dict(depths)} in the log"


def expected_row(events: Sequence[JobEvent]) -> Row:
    """The row of a job with these events."""
    record = Folded.of(events)
    row = {name: getattr(record, name) for name in RECORD_FIELDS}
    row |= {name: None if row[name] is None else to_datetime(Instant(row[name])) for name in _TIMES}
    steps = [
        [event.ordinal, event.TYPE, event.sequence] for event in events if isinstance(event, JobTransition)
    ]
    return {
        **row,
        "state": record.state.value,
        "state_ordinal": STATE_ORDINALS[record.state],
        "mode": record.mode.value,
        "payload": record.payload.decode(),
        "output": record.output.decode() if record.state is JobState.SUCCEEDED else None,
        "retry": encode(record.retry).decode(),
        "batch": None if record.batch is None else encode(record.batch).decode(),
        "caller": None if record.caller is None else encode(record.caller).decode(),
        "steps": steps[-MAX_HISTORY_ROWS:],
        "tags": [[tag, None] if isinstance(tag, str) else [*tag] for tag in record.tags],
        "parents": [*getattr(events[0], "parents", ())],
    }
