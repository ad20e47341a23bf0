"""The records that an observer or a sink remembers: the last used ones in memory, the others in a file."""

import sqlite3
from collections import OrderedDict
from collections.abc import Iterator, MutableMapping
from itertools import chain
from typing import Final

from tidelog_events.identity import JobId
from tidelog_events.record import JobRecord
from tidelog_events.wire import decode, encode

_MEMORY_BYTES: Final = 8 * 1024 * 1024
"""For each partition."""
_RECORD_BYTES: Final = 1_024
"""About what a record takes in memory, besides its payload and output."""


class KnownJobs(MutableMapping[JobId, JobRecord]):
    """Records by job id. A record that was looked up may be changed in place, until the next look-up.

    After a `sqlite3.Error`, which every method may raise, it must not be used again.
    """

    def __init__(self, *, may_use_file: bool) -> None:
        self._recent: OrderedDict[JobId, tuple[JobRecord, int]] = OrderedDict()
        self._size = 0
        self._file: sqlite3.Connection | None = None
        self._may_use_file = may_use_file

    def __getitem__(self, job_id: JobId) -> JobRecord:
        if job_id in self._recent:
            self._recent.move_to_end(job_id)
            return self._recent[job_id][0]
        query = "SELECT record FROM jobs WHERE id = ?"
        if self._file is None or (row := self._file.execute(query, (job_id,)).fetchone()) is None:
            raise KeyError(job_id)
        record = self[job_id] = decode(JobRecord, row[0])
        return record

    def __setitem__(self, job_id: JobId, record: JobRecord) -> None:
        """The file may keep an older record of the job, which the one in memory hides."""
        size = _RECORD_BYTES + len(record.payload) + len(record.output)
        self._size += size - self._recent.pop(job_id, (None, 0))[1]
        while self._size > _MEMORY_BYTES and self._recent and self._may_use_file:
            self._move_oldest()
        self._recent[job_id] = record, size

    def __delitem__(self, job_id: JobId) -> None:
        """The job need not be known."""
        self._size -= self._recent.pop(job_id, (None, 0))[1]
        if self._file is not None:
            self._file.execute("DELETE FROM jobs WHERE id = ?", (job_id,))

    def __iter__(self) -> Iterator[JobId]:
        rows = () if self._file is None else self._file.execute("SELECT id FROM jobs")
        return iter(dict.fromkeys(chain((job_id for (job_id,) in rows), self._recent)))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def close(self) -> None:
        """Delete the file."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _move_oldest(self) -> None:
        if self._file is None:
            # Without a name, SQLite uses a private file that vanishes even if the process is killed.
            self._file = sqlite3.connect("", isolation_level=None)
            self._file.execute("PRAGMA journal_mode = OFF")
            self._file.execute("CREATE TABLE jobs (id TEXT PRIMARY KEY, record BLOB NOT NULL)")
        job_id, (record, size) = self._recent.popitem(last=False)
        self._size -= size
        self._file.execute("INSERT OR REPLACE INTO jobs VALUES (?, ?)", (job_id, encode(record)))
