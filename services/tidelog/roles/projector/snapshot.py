"""Reads the engines' state of a partition for a rebuild, with its jobs on disk instead of in memory."""

import sqlite3
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import aclosing, asynccontextmanager, closing
from dataclasses import dataclass

from tidelog.core.changelog import decode_job, restore
from tidelog.core.decision import Decision
from tidelog.core.entries import is_job_key
from tidelog.core.rules.roster import publish_roster
from tidelog.core.state.entities import PURGED_JOBS, Job
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog.inspection.state_reader import StateReader
from tidelog_events.errors import TidelogError
from tidelog_events.identity import JobId, Partition
from tidelog_events.roster_commands import PublishRoster
from tidelog_events.transitions import RosterEvent


class SpoolFailed(TidelogError):
    """The temporary file of a rebuild cannot be written or read."""


class SpooledJobs(Mapping[JobId, Job]):
    """The newest entry of each job, in a temporary database. Jobs are decoded when they are read."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.execute("PRAGMA journal_mode = OFF")
        database.execute("PRAGMA cache_size = -32768")  # KiB
        database.execute("CREATE TABLE jobs (job_id TEXT PRIMARY KEY, entry BLOB NOT NULL)")

    def write(self, key: str, value: bytes | None) -> None:
        """Apply a record of the changelog."""
        if value is None:
            self._database.execute("DELETE FROM jobs WHERE job_id = ?", (key,))
        else:
            self._database.execute("INSERT OR REPLACE INTO jobs VALUES (?, ?)", (key, value))

    def all(self) -> Iterator[Job]:
        """All jobs, in the order of the log. Raises `UnreadableState`."""
        return (decode_job(entry) for (entry,) in self._database.execute("SELECT entry FROM jobs"))

    def __getitem__(self, job_id: JobId) -> Job:
        row = self._database.execute("SELECT entry FROM jobs WHERE job_id = ?", (job_id,)).fetchone()
        if row is None:
            raise KeyError(job_id)
        return decode_job(row[0])

    def __iter__(self) -> Iterator[JobId]:
        return (job_id for (job_id,) in self._database.execute("SELECT job_id FROM jobs"))

    def __len__(self) -> int:
        return int(self._database.execute("SELECT count(*) FROM jobs").fetchone()[0])


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of a partition without its jobs, and the jobs."""

    state: PartitionState
    jobs: SpooledJobs

    def roster(self) -> list[RosterEvent]:
        """The events with which an engine would publish this roster. They use up sequences of `state`."""
        decision = Decision(self.state, self.state.now)
        publish_roster(decision, PublishRoster())
        return [output for output in decision.outputs if isinstance(output, RosterEvent)]


@asynccontextmanager
async def read_snapshot(reader: StateReader, partitions: int) -> AsyncIterator[Snapshot]:
    """Read a partition of the state topic up to its end. The jobs can be read within the block.

    Dirty jobs lack their deferred events, or are missing. A rebuild applies all events afterwards anyway.

    Raises:
        SpoolFailed: the temporary folder is full or read-only.
        LogUnavailable, UnreadableState: as `scan` and `restore`.
    """
    try:
        # Without a name, SQLite uses a private file that vanishes even if the process is killed.
        with closing(sqlite3.connect("")) as database:
            jobs = SpooledJobs(database)
            others: dict[str, bytes] = {}
            async with aclosing(reader.entries()) as parts:
                async for entries in parts:
                    for key, value in entries:
                        if is_job_key(key):
                            jobs.write(key, value)
                        elif value is None:
                            others.pop(key, None)
                        elif not key.startswith(PURGED_JOBS):
                            others[key] = value
            restored = restore(others.items(), Partition(reader.state.partition), partitions, Retention())
            yield Snapshot(restored.state, jobs)
    except sqlite3.OperationalError as error:
        raise SpoolFailed(
            f"The rebuild cannot keep the jobs of partition {reader.state.partition} in a temporary file: "
            f"{error}. The old tables stay. Set TMPDIR to a folder with about 1 KB for each job, plus its "
            "payload."
        ) from error
