"""The table `lost_changes`: the commands, steps and ends that a log lacks, saved before a rebuild.

A log that has lost its end shares its events with the tables up to a *fork*. Whatever it has gained since is
later than the last event of the tables. So the fork is the log's last event up to that time, and the changes
after the fork are lost. Comparing rows instead would take expired history and purged jobs for losses.

The changes that an earlier rebuild has saved have a fork of their own. The log has those before it again.
"""

from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.instants import Instant
from tidelog_events.steps import StepMark
from tidelog_postgres.statements import unnest
from tidelog_projections.read.job_traits import Trait
from tidelog_projections.tables.position import LoggedEvent

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection
    from tidelog_projections.tables.position import EventBatch

# ruff: noqa: S608  the statements contain only our own identifiers; values are passed as parameters

REPEATED: Final = "lost-"
"""The id of a repeated command begins with this."""
_ENDS: Final = """
SELECT partition, NULL, last_event_at, sequence FROM tidelog.projection_position WHERE last_event_at NOTNULL
UNION ALL SELECT partition, saved_at, max(at), max(sequence) FROM tidelog.lost_changes GROUP BY 1, 2
"""
_FORGET: Final = """
DELETE FROM tidelog.lost_changes WHERE partition = $1 AND saved_at = $2 AND (at, sequence) <= ($3, $4)
"""
_KEY: Final = "partition, at, sequence, action, target, name"
_FORKS: Final = unnest((("partition", "integer"), ("at", "timestamptz"), ("sequence", "bigint")))
_SAVE: Final = f"""
INSERT INTO tidelog.lost_changes ({_KEY}, value, actor, command_id, enqueued_at)
SELECT old.* FROM (
    SELECT a.partition, a.at, a.sequence, a.action, a.target, coalesce(a.detail ->> 'name', ''), CASE a.action
        WHEN 'signal' THEN j.signal
        WHEN 'signal_job' THEN (
            SELECT s.value FROM tidelog.job_steps s
            WHERE (s.job_id, s.name, s.at) = (a.target, a.detail ->> 'name', a.at) LIMIT 1
        ) ELSE a.detail END, a.actor, a.command_id, j.enqueued_at
    FROM tidelog.audit a LEFT JOIN tidelog.jobs j ON j.job_id = a.target AND j.enqueue_sequence < a.sequence
    UNION ALL
    SELECT j.partition, s.at, -1, CASE
        WHEN s.marks::jsonb ? '{StepMark.CANCELLED}' THEN 'cancel'  -- by a deadline, a handler or a job
        WHEN s.marks::jsonb ? '{StepMark.NO_RETURN}' THEN 'no_return'
        ELSE 'step' END, job_id, s.name, s.value, NULL, NULL, j.enqueued_at
    FROM tidelog.job_steps s JOIN tidelog.jobs j USING (job_id)
    WHERE s.kind IN ('Step', 'Output') AND NOT EXISTS (
        SELECT FROM tidelog.audit a JOIN {_FORKS} USING (partition)  -- the command is saved instead
        WHERE (a.target, a.action) = (job_id, 'cancel') AND (a.at, a.sequence) > (new.at, new.sequence)
            AND a.at BETWEEN j.enqueued_at AND s.at AND s.marks::jsonb ? '{StepMark.CANCELLED}'
    )
    UNION ALL
    SELECT partition, terminal_at, sequence, 'end', job_id, state, NULL, NULL, NULL, enqueued_at
    FROM tidelog.jobs
) AS old JOIN {_FORKS}
    ON old.partition = new.partition AND (old.at, old.sequence) > (new.at, new.sequence)
ON CONFLICT DO NOTHING
"""
_COUNTS: Final = "SELECT action, count(*) FROM tidelog.lost_changes GROUP BY 1 ORDER BY 1"
_CANNOT_UNDO: Final = "(o.action = 'no_return' OR (o.action, o.name) = ('end', 'Succeeded'))"
# A cancellation passes down through the children that have not succeeded. A child whose success was lost
# would have shielded its own children too.
_FINISHED_CHILD: Final = f"""
WITH RECURSIVE below (job_id, enqueue_sequence, is_finished) AS (
    SELECT job_id, enqueue_sequence, false FROM tidelog.jobs WHERE job_id = c.target
    UNION
    SELECT j.job_id, j.enqueue_sequence, b.is_finished OR EXISTS (
        SELECT FROM tidelog.lost_changes o WHERE (o.target, o.enqueued_at) = (j.job_id, j.enqueued_at)
            AND {_CANNOT_UNDO}
    ) FROM below b JOIN tidelog.job_steps s USING (job_id), LATERAL (
        SELECT job_id, enqueue_sequence, enqueued_at, state, caller FROM tidelog.jobs
        WHERE job_id = s.child ->> 'job_id' OFFSET 0
    ) j WHERE j.state NOT IN ('Succeeded', 'Cancelled')
        AND (j.caller ->> 'job_id', (j.caller ->> 'sequence')::bigint) = (b.job_id, b.enqueue_sequence)
)
SELECT min(job_id) FROM below j WHERE is_finished AND {Trait.HAS_UNDOS.value}
"""
_COMMANDS: Final = f"""
SELECT {_KEY}, value, actor, command_id, enqueued_at IS NOT NULL AND NOT EXISTS (
    SELECT FROM tidelog.jobs j WHERE j.job_id = c.target AND j.enqueued_at <> c.enqueued_at
        -- Only until workers start is a newer job known to come from a repeated enqueue.
        AND (j.enqueued_at < c.saved_at OR c.saved_at < (SELECT max(leased_at) FROM tidelog.jobs))
) AS is_same_job, action ~ '^(pause|resume|set)_' AND EXISTS (
    SELECT FROM tidelog.audit a WHERE (a.target, a.partition) = (c.target, c.partition) AND a.at > c.at
        AND replace(a.action, 'resume', 'pause') = replace(c.action, 'resume', 'pause')
        AND coalesce(a.command_id, '') NOT LIKE '{REPEATED}%' AND NOT EXISTS (
            -- The mirror may have had a command without its decision.
            SELECT FROM tidelog.lost_changes o WHERE (o.target, o.command_id) = (a.target, a.command_id)
        )
) AS is_outdated, action = 'cancel' AND EXISTS (
    SELECT FROM tidelog.lost_changes o WHERE (o.target, o.enqueued_at) = (c.target, c.enqueued_at)
        AND {_CANNOT_UNDO}
) AS came_too_late, CASE action WHEN 'cancel' THEN ({_FINISHED_CHILD}) END AS finished_child
FROM tidelog.lost_changes c
WHERE action NOT IN ('step', 'no_return', 'end') AND ({_KEY}) > ($1, $2, $3, $4, $5, $6)
ORDER BY {_KEY} LIMIT 500
"""
_REMOVE: Final = f"DELETE FROM tidelog.lost_changes WHERE ({_KEY}) = ($1, $2, $3, $4, $5, $6)"


class LostCommand(NamedTuple):
    """A saved command. `is_same_job` is false if its target may be another job's id by now.

    `finished_child` is a job below the target whose undos a cancellation would run only because a success or
    a point of no return was lost.
    """

    partition: int
    at: Instant
    sequence: int
    action: str
    target: str
    name: str
    value: bytes | None
    actor: str | None
    command_id: str | None
    is_same_job: bool
    is_outdated: bool
    came_too_late: bool
    finished_child: str | None


class _End(NamedTuple):
    """The newest change of a partition in the tables, or among the changes with this `saved_at`."""

    partition: int
    saved_at: Instant | None
    at: Instant
    sequence: int


class Forks:
    """Finds the time and the sequence of each fork while a rebuild reads the log."""

    def __init__(self) -> None:
        self._forks: dict[_End, tuple[int, int]] = {}

    async def read_ends(self, connection: Connection, timeout: float) -> None:
        """Call this before the log is read, since projectors may go on."""
        self._forks = {_End(*row): (0, -1) for row in await connection.fetch(_ENDS, timeout=timeout)}

    def add_expired(self, partition: int, at: int, sequence: int) -> None:
        """Count expired events as shared, as far as the state of the engine reaches."""
        for end in self._forks:
            if end.partition == partition:
                self._forks[end] = min((at, sequence), (end.at, end.sequence))

    def add(self, batch: EventBatch) -> None:
        """Take the next events of a partition."""
        for end in self._forks:
            for entry in reversed(batch.entries) if end.partition == batch.partition else ():
                if isinstance(entry, LoggedEvent) and entry.event.at <= end.at:
                    self._forks[end] = entry.event.at, entry.event.sequence
                    break

    def lost_periods(self) -> dict[int, tuple[int, int]]:
        """For each partition that has lost its end, the times of the fork and of the tables' last event."""
        return {
            end.partition: (fork[0], end.at)
            for end, fork in self._forks.items()
            if end.saved_at is None and fork < (end.at, end.sequence)
        }

    async def save(self, connection: Connection, timeout: float) -> dict[str, int]:
        """Save the lost changes, and drop the saved ones that are back. Returns the counts by action."""
        lost = []
        for end, fork in self._forks.items():
            if end.saved_at is not None:
                await connection.execute(_FORGET, end.partition, end.saved_at, *fork, timeout=timeout)
            elif fork < (end.at, end.sequence):
                lost.append((end.partition, *fork))
        if lost:
            await connection.execute(_SAVE, *map(list, zip(*lost, strict=True)), timeout=timeout)
        return {row[0]: row[1] for row in await connection.fetch(_COUNTS, timeout=timeout)}


async def commands(connection: Connection, after: LostCommand | None) -> list[LostCommand]:
    """The next saved commands, in their old order."""
    rows = await connection.fetch(_COMMANDS, *((-1, 0, 0, "", "", "") if after is None else after[:6]))
    return [LostCommand(*row) for row in rows]


async def remove(connection: Connection, command: LostCommand) -> None:
    """Remove a command that was repeated."""
    await connection.execute(_REMOVE, *command[:6])
