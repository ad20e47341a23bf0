"""Keeps the state of a partition on the local disk, so that ended jobs and payloads need no memory.

The store is a copy of `tidelog.state`. It may be deleted while no engine runs: the next engine then reads the
whole topic, not only what is new since the last save. RocksDB verifies a checksum of everything it reads. So
damage raises `StoreFailed`, and never leads to a wrong decision (docs/adr/0012).

Keys, where D is the digest of a job id:

| key | value |
|---|---|
| `l` D | the entry of a job that has not ended, or that `JobIndex.stays_in_memory` |
| `j` D | the entry of an ended job. After its purge: `#`, and `at` and `first` of its `PurgedJobs` |
| `e` state, time, D | the id of a job that ended in this state at this time |
| `m` D of the batch, D | the id of an ended member that did not succeed at once |
| `t` key | any other entry of the changelog |
| `@` | the `StoreCheckpoint` |
"""

import asyncio
import logging
import shutil
import struct
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Final, TypeAlias, cast

import msgspec

from tidelog.core.changelog import Change, JobIndex, decode_index, decode_job
from tidelog.core.entries import ANY_JOB, POSITION_KEY, UnreadableState, is_job_key
from tidelog.core.state.archive import EndScan
from tidelog.core.state.cold import ColdJob
from tidelog.core.state.entities import (
    DIGEST_BYTES,
    PURGED_JOBS,
    UNDOES_AT_DEADLINE,
    Job,
    PurgedJobs,
    id_digest,
)
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.work import Work
from tidelog.log.port import Isolation, Log, TopicPartition
from tidelog.roles.engine import disk
from tidelog.util.private import create_folder, make_private
from tidelog_events.errors import TidelogError
from tidelog_events.identity import NO_SEQUENCE, JobId, QueueName, queue_of
from tidelog_events.instants import Instant
from tidelog_events.states import REQUEUEABLE_STATES, TERMINAL_STATES, JobState
from tidelog_events.wire import decode

try:
    from rocksdict import BlockBasedOptions, Cache, DBCompressionType, Options, Rdict, ReadOptions, WriteBatch
except ModuleNotFoundError as error:
    raise TidelogError(
        "An engine needs the package rocksdict, which comes with Tidelog only on Python 3.14. Run "
        "this command with that version. Clients and workers may use a later Python."
    ) from error

logger = logging.getLogger("tidelog.engine")

Changes: TypeAlias = Mapping[str, bytes | None]
"""Entries of the changelog by key. None deletes one."""

_FORMAT: Final = 2
_SAVE_SECONDS: Final = 1.0
_SAVE_BYTES: Final = 16 * 1024 * 1024
"""Changes are saved after one second, or after transactions of this size, whichever comes first."""
_MAX_UNSAVED_BYTES: Final = 32 * 1024 * 1024
"""Backpressure: after transactions of this size during a save, the engine waits for the disk."""
_SLICE: Final = 25
"""How many entries are written at once. The event loop waits for one slice after each of its system calls,
because this thread then has the interpreter lock."""
_MAX_PASSED: Final = 2_000
"""How many jobs with other retention times a scan passes at once. Commands wait meanwhile."""
_FOLDERS: Final = 8
"""Engines that share a disk each use a folder of their own for a partition."""
_REFRESH_SECONDS: Final = 300.0
"""The store of an idle partition is saved this often, so that it never gets older than the tombstones."""

_STATES: Final = sorted(TERMINAL_STATES)
_STATE_NUMBERS: Final = {state: bytes([number]) for number, state in enumerate(_STATES)}
_TIME: Final = struct.Struct(">Q")
_PURGED: Final = struct.Struct(">cQQ")
_PURGED_PREFIX: Final = PURGED_JOBS.encode()
_CHECKPOINT_KEY: Final = b"@"
_LAST_KEY: Final = b"\xff" * 32
"""Appended to a prefix, it sorts after all keys with that prefix."""
_ENDED: Final = b'"terminal_at":'
"""The entry of every ended job contains this. Searching for it is faster than decoding the entry."""

_cache: Final = Cache(16 * 1024 * 1024)
"""Caches the data blocks of all partitions. Indexes and filters are in memory outside it: 3 MB for a million
jobs. Most are larger than a shard of the cache, so each look-up would read them from the disk."""


class StoreFailed(TidelogError):
    """The store cannot be read or written. It is deleted, and the partition taken over again."""


class StoreCheckpoint(msgspec.Struct):
    """How far a store is complete: it has every entry of `tidelog.state` before `offset`.

    Attributes:
        format: the version of the store's layout.
        source: the log's address, the topic and the partition.
        offset: entries after it may be missing.
        saved_at: when `offset` was the end of the log, in seconds since 1970. The save may be much later.
        kept_at: when the log last agreed to keep the tombstones that the store lacks, as if they were new.
        knows_deadlines: false if an engine of 0.12.0 or earlier has written it. See `_index_undo_deadlines`.
    """

    format: int
    source: str
    offset: int
    saved_at: float
    kept_at: float = 0.0
    knows_deadlines: bool = False


class Store:
    """An open store. `save` and `close` use a thread. The other methods block for a moment.

    Attributes:
        checkpoint: the last one that was written; None if the store has none.
    """

    def __init__(self, folder: Path) -> None:
        self.checkpoint: StoreCheckpoint | None = None
        self._folder = folder
        self._db = _open_database(folder)
        self._is_temporary = self._is_damaged = False
        self._first_ends: dict[EndScan, Instant] = {}
        self._scans: dict[EndScan, bytes] = {}
        """The key at which each scan continues."""
        self._taken_purges = dict.fromkeys("01", "")
        """Where to go on among the ids of purged jobs, by the first digit of their keys."""
        self._last_purged: PurgedJobs | None = None
        """The entry that `purged_work` has read last. A repeated list of jobs needs it thousands of times."""
        self._begun = self._committed = 0  # transactions
        self._in_flight: dict[str, bytes | None] = {}
        self._unsaved: dict[str, bytes | None] = {}
        self._saving: dict[str, bytes | None] = {}
        self._new_bytes = 0
        """The size of the transactions since the last save began."""
        self._proposal: StoreCheckpoint | None = None
        """The next checkpoint. It waits for a commit."""
        self._begun_before_proposal = 0
        self._saved_at = self._proposed_at = time.monotonic()
        self._is_saving = False
        self._has_failed = False
        try:
            raw = self._get(_CHECKPOINT_KEY)
            if raw is not None:
                self.checkpoint = msgspec.json.decode(raw, type=StoreCheckpoint)
                if not self.checkpoint.knows_deadlines:
                    self._index_undo_deadlines()
        except Exception:
            self._db.close()  # releases the lock
            raise

    def _index_undo_deadlines(self) -> None:
        """Let a takeover load the dead letters with timers, which 0.12.0 has copied like any ended job."""
        for state in REQUEUEABLE_STATES:
            for key, job_id in self._scan(b"e" + _STATE_NUMBERS[state]):
                entry = self._get(b"j" + key[-DIGEST_BYTES:]) or b""
                if UNDOES_AT_DEADLINE.encode() in entry and decode_index(entry).undoes_at_deadline:
                    self.write({job_id.decode(): entry})
                    self._db.delete(key)

    @classmethod
    def open(cls, folder: Path | None) -> Store:
        """Open the store in a folder. If it is damaged, start a new one. Raises `StoreFailed`.

        Without a folder, it uses a temporary one until the store is closed.
        """
        if folder is None:
            store = cls(Path(mkdtemp(prefix="tidelog-store-")))
            store._is_temporary = True
            return store
        with disk.locked(folder.parent):
            stores = disk.stores_in(folder.parent, folder.name.rpartition("-")[0])
            for found in stores:
                make_private(found.path)  # earlier releases left them open
            return cls._open_newest_free(folder, {found.path: found.written_at for found in stores})

    @classmethod
    def _open_newest_free(cls, folder: Path, written_at: Mapping[Path, float]) -> Store:
        error: Exception | None = None
        paths = [folder, *(folder.with_name(f"{folder.name}-{number}") for number in range(1, _FOLDERS))]
        for path in sorted(paths, key=lambda path: -written_at.get(path, 0)):
            try:
                create_folder(path)
                make_private(path)
                try:
                    return cls(path)
                except Exception as reason:
                    if _is_locked(reason):
                        raise
                    _destroy(path)
                    create_folder(path)
                    return cls(path)
            except Exception as reason:  # noqa: BLE001  RocksDB has no class for its errors
                error = reason
        raise StoreFailed(
            f"Cannot write to {folder}: {error}. Set TIDELOG_STORE to a folder on a local disk that the"
            " engine may write to."
        )

    def clear(self) -> None:
        """Delete everything. Raises `StoreFailed`."""
        with disk.locked(self._folder.parent), self._failing():
            if not self._is_damaged and self._db.latest_sequence_number() == 0:
                return  # nothing was ever written
            self._close_database()
            _destroy(self._folder)
            create_folder(self._folder)
            self._db = _open_database(self._folder)
            self.checkpoint, self._is_damaged = None, False

    async def close(self, *, delete: bool = False) -> None:
        """Close it. A store that is damaged or temporary is always deleted."""
        await asyncio.to_thread(self._close_database)
        if delete or self._is_temporary or self._is_damaged:
            await asyncio.to_thread(_delete_unless_open, self._folder)

    # What the engine commits

    def begin(self, changes: Iterable[Change], size: int = 0) -> None:
        """Note the changes of a transaction that begins now. `size` includes the jobs that it has read."""
        self._in_flight = dict(changes)
        self._new_bytes += size
        self._begun += 1

    def commit(self) -> None:
        """Note that the transaction in flight was committed."""
        self._unsaved.update(self._in_flight)
        self._in_flight = {}
        self._committed += 1

    @property
    def needs_commit(self) -> bool:
        """Whether an idle partition should commit a transaction, so that the next checkpoint is written."""
        is_idle = self._begun == self._begun_before_proposal
        return is_idle and time.monotonic() - self._proposed_at >= _REFRESH_SECONDS / 2

    def is_due(self, state: PartitionState) -> bool:
        """Whether committed changes should be saved now, once the last `save` has ended."""
        if self._is_saving:
            return self._new_bytes >= _MAX_UNSAVED_BYTES
        # The claims of idle workers change only the position. So do duplicates, but they also read jobs into
        # memory, which a save evicts again.
        is_idle = (
            self._unsaved.keys() <= {POSITION_KEY}
            and not state.jobs.evictable
            and not state.jobs.purged.purged_at
        )
        longest = _REFRESH_SECONDS if is_idle else _SAVE_SECONDS
        is_full = self._new_bytes >= _SAVE_BYTES and not self._has_failed
        return is_full or time.monotonic() - self._saved_at >= longest

    async def save(self, log: Log, source: TopicPartition, state: PartitionState) -> None:
        """Save what was committed, and evict its jobs from memory.

        If the disk is full, they stay in memory, and the next call tries again. Raises `LogError`, or
        `StoreFailed` for a damaged store, to which RocksDB never writes again.
        """
        self._is_saving = True
        try:
            checkpoint = await self._next_checkpoint(log, source)
            self._saving, self._unsaved, self._new_bytes = self._unsaved, {}, 0
            await asyncio.to_thread(self.write, self._saving, checkpoint)
        except StoreFailed as error:
            self._saving.update(self._unsaved)
            self._unsaved, self._saving = self._saving, {}
            if self._is_damaged:
                raise
            if not self._has_failed:
                logger.warning("Jobs stay whole in memory until the store can be written again: %s", error)
            self._has_failed = True
        else:
            saved, self._saving = self._saving, {}
            self._has_failed = False
            state.retained.evict([JobId(key) for key in saved if is_job_key(key)], state.now, state.dirty)
        finally:
            self._saved_at = time.monotonic()
            self._is_saving = False

    async def _next_checkpoint(self, log: Log, source: TopicPartition) -> StoreCheckpoint | None:
        """The checkpoint to write with this save; None if it must wait. Raises `LogError`.

        The end offset may lie past records that the store lacks, written by the transaction in flight or by a
        newer owner. So the checkpoint is only proposed now. A later save writes it, once a transaction that
        began after the proposal has committed. That commit has passed the fence, so there was no newer owner.
        """
        if self._committed <= self._begun_before_proposal and self._proposal is not None:
            return None
        confirmed, self._proposal = self._proposal, await checkpoint_at_end(log, source)
        self._begun_before_proposal, self._proposed_at = self._begun, time.monotonic()
        return confirmed

    def write(self, changes: Changes, checkpoint: StoreCheckpoint | None = None) -> None:
        """Write entries of the changelog, then the checkpoint. Raises `StoreFailed` or `UnreadableState`."""
        jobs: list[str] = []
        purges: list[str] = []
        others: list[str] = []
        for key in changes:
            (jobs if is_job_key(key) else purges if key.startswith(PURGED_JOBS) else others).append(key)
        with self._failing():
            # A purge deletes the job's entry, then writes its id.
            for keys, add in ((others, _write_entries), (jobs, _write_jobs), (purges, _write_entries)):
                for start in range(0, len(keys), _SLICE):
                    batch = WriteBatch(raw_mode=True)
                    add(batch, self._db, keys[start : start + _SLICE], changes)
                    self._db.write(batch)
                    time.sleep(0)
            if checkpoint is not None:
                self._db.put(_CHECKPOINT_KEY, msgspec.json.encode(checkpoint))
                self.checkpoint = checkpoint
            self._find_first_ends()

    # What a takeover reads

    def position(self) -> bytes | None:
        """The position entry. Raises `StoreFailed`."""
        return self._get(b"t" + POSITION_KEY.encode())

    def estimate_backlog(self) -> int:
        """About how many jobs `entries` has. Each 10 KB count as a further job. Raises `StoreFailed`."""
        # Digests are spread evenly, so those with one first byte are a fair sample.
        return 256 * sum(1 + len(value) // 10_000 for _, value in self._scan(b"l\0"))

    def entries(self) -> Iterator[tuple[str, bytes]]:
        """All entries except those that stay in the archive. Raises `StoreFailed`."""
        # The ids of purged jobs sort before all other entries.
        for key, value in self._scan(b"t", b"t" + _PURGED_PREFIX + _LAST_KEY):
            yield key[1:].decode(), value
        for _, value in self._scan(b"l"):
            yield ANY_JOB, value

    # `tidelog.core.state.archive.Archive`. These methods may raise `StoreFailed`

    def read(self, job: ColdJob) -> Job:
        # An ended parent may become cold before its entry is saved.
        found = self.find(job.job_id) if job.state.is_terminal else self._get(b"l" + id_digest(job.job_id))
        if isinstance(found, bytes):
            return decode_job(found)
        if not isinstance(found, Job):
            raise self._failure(LookupError(f"corruption: the entry of {job.job_id} is missing"))
        return found

    def find(self, job_id: JobId) -> Job | Instant | None:
        for changes in (self._in_flight, self._unsaved, self._saving):
            if job_id in changes:
                raw = changes[job_id]
                return None if raw is None else decode_job(raw)
        raw = self._get(b"j" + id_digest(job_id))
        if raw is None:
            return None
        if raw.startswith(_PURGED_PREFIX):
            return Instant(_PURGED.unpack(raw)[1])
        return decode_job(raw)

    def purged_work(self, job_id: JobId) -> Work | None:
        digest = id_digest(job_id)
        row = self._get(b"j" + digest)
        if row is None or not row.startswith(_PURGED_PREFIX):
            return None
        _, at, first = _PURGED.unpack(row)
        purged = self._last_purged
        if purged is None or purged.first != first or purged.position_of(digest) is None:
            key = PurgedJobs(first=first, at=at, digests=b"").key
            if (raw := self._get(b"t" + _PURGED_PREFIX + key.encode())) is None:
                return None
            purged = self._last_purged = decode(PurgedJobs, raw)
        return purged.work_of(digest)

    def members(self, batch_id: JobId) -> Iterator[Job]:
        prefix = b"m" + id_digest(batch_id)
        for key, _ in self._scan(prefix):
            raw = self._get(b"j" + key[len(prefix) :])
            if raw is not None and not raw.startswith(_PURGED_PREFIX):
                job = decode_job(raw)
                if self.is_saved(job.job_id):
                    yield job

    def begin_scans(self, scans: Iterable[EndScan]) -> None:
        self._scans = dict.fromkeys(scans, b"")
        self._find_first_ends()

    def first_ends(self) -> Mapping[EndScan, Instant]:
        return self._first_ends

    def take_ended(
        self, scan: EndScan, until: Instant, limit: int, is_wanted: Callable[[JobId, Instant], bool]
    ) -> list[JobId]:
        prefix = b"e" + _STATE_NUMBERS[scan.state]
        found: list[JobId] = []
        for number, (key, value) in enumerate(self._scan(prefix, self._scans[scan])):
            (ended,) = _TIME.unpack_from(key, len(prefix))
            if len(found) == limit or ended > until or number - len(found) == _MAX_PASSED:
                break
            self._scans[scan] = key + b"\0"
            if is_wanted(job_id := JobId(value.decode()), ended):
                found.append(job_id)
        # Only this scan, since one with a longer time would pass all the keys that this one has deleted.
        others = {each: end for each, end in self._first_ends.items() if each != scan}
        self._first_ends = others | self._first_end(scan, self._scans[scan])
        return found

    def count_failed(self) -> Mapping[tuple[QueueName, JobState], int]:
        return Counter(
            (queue_of(JobId(job_id.decode())), state)
            for state in REQUEUEABLE_STATES
            for _, job_id in self._scan(b"e" + _STATE_NUMBERS[state])
        )

    def is_saved(self, key: str) -> bool:
        return key not in self._in_flight and key not in self._unsaved and key not in self._saving

    def take_purges(self, until: Instant, limit: int) -> list[str]:
        prefix = b"t" + _PURGED_PREFIX
        found: list[str] = []
        for digit, taken in self._taken_purges.items():
            for key, raw in self._scan(prefix + digit.encode(), prefix + taken.encode()):
                if len(found) == limit or decode(PurgedJobs, raw).at > until:
                    break
                found.append(key[len(prefix) :].decode())
                self._taken_purges[digit] = f"{found[-1]}\0"
        return found

    # RocksDB

    def _close_database(self) -> None:
        # RocksDB closes, and then repeats an earlier error in other words, which would hide the cause.
        with suppress(StoreFailed), self._failing():
            self._db.close()

    @contextmanager
    def _failing(self) -> Iterator[None]:
        try:
            yield
        except UnreadableState:
            raise
        except Exception as error:  # noqa: BLE001  RocksDB has no class for its errors
            raise self._failure(error) from None

    def _failure(self, error: Exception) -> StoreFailed:
        self._is_damaged |= _is_damage(error)
        if _is_full(error):
            return StoreFailed(
                f"The disk of the store in {self._folder} is full ({error}). Make room on it, or set"
                " TIDELOG_STORE to a folder on a larger disk."
            )
        return StoreFailed(f"The store in {self._folder} failed: {error}")

    def _get(self, key: bytes) -> bytes | None:
        try:
            found: bytes | None = self._db.get(key)
        except Exception as error:  # noqa: BLE001  without `_failing`, which would take as long as the read
            raise self._failure(error) from None
        return found

    def _scan(self, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """The keys with a prefix, and their values."""
        # Without a bound, RocksDB would pass over all deleted keys after the prefix, to find one that exists.
        options = ReadOptions()
        options.set_iterate_upper_bound(prefix + _LAST_KEY)
        with self._failing():
            entries = self._db.iter(options)
            entries.seek(max(prefix, start))
            while entries.valid():
                yield entries.key(), entries.value()
                entries.next()
            entries.status()  # raises if a block was damaged

    def _first_end(self, scan: EndScan, start: bytes) -> dict[EndScan, Instant]:
        """The entry of a scan in `first_ends`, if it has a job ahead."""
        for key, _ in self._scan(b"e" + _STATE_NUMBERS[scan.state], start):
            return {scan: Instant(_TIME.unpack_from(key, 2)[0])}
        return {}

    def _find_first_ends(self) -> None:
        scans = self._scans
        ends: dict[EndScan, Instant] = {}
        for scan, start in scans.items():
            ends |= self._first_end(scan, start)
        if scans is self._scans:  # the engine may begin other scans while a save runs this in its thread
            self._first_ends = ends


def _write_entries(batch: WriteBatch, db: Rdict, keys: Sequence[str], changes: Changes) -> None:
    """Write or delete entries that are not jobs."""
    for key in keys:
        row, value = b"t" + key.encode(), changes[key]
        if key.startswith(PURGED_JOBS):
            _write_purged(batch, db, row, value)
        if value is None:
            batch.delete(row)
        else:
            batch.put(row, value)


def _write_jobs(batch: WriteBatch, db: Rdict, keys: Sequence[str], changes: Changes) -> None:
    """Write or delete jobs. Also deletes the keys of old entries, even of earlier jobs with these ids."""
    digests = [id_digest(JobId(key)) for key in keys]
    ended_rows = _look_up(db, b"j", digests)
    live_rows = _look_up(db, b"l", digests)
    for key, digest, old_ended, old_live in zip(keys, digests, ended_rows, live_rows, strict=True):
        if old_ended is not None:
            _delete_ended(batch, digest, old_ended)
        value = changes[key]
        ended_job = _decode_if_ended(value)
        if value is not None and (ended_job is None or ended_job.stays_in_memory):
            batch.put(b"l" + digest, value)
        elif old_live is not None:  # a takeover has to pass over each deleted key, even if it never existed
            batch.delete(b"l" + digest)
        if ended_job is not None:
            batch.put(b"j" + digest, value)
            for row in _index(digest, ended_job):
                batch.put(row, key.encode())


def _delete_ended(batch: WriteBatch, digest: bytes, stored: bytes) -> None:
    """Delete the entry of an ended job with the keys that lead to it, or the mark of its purge."""
    batch.delete(b"j" + digest)
    if not stored.startswith(_PURGED_PREFIX):
        for row in _index(digest, decode_index(stored)):
            batch.delete(row)


def _decode_if_ended(entry: bytes | None) -> JobIndex | None:
    """The indexed fields of an ended job. None if the job has not ended, or its entry is deleted."""
    if entry is None or _ENDED not in entry:
        return None
    job = decode_index(entry)
    return None if job.terminal_at is None else job


def _look_up(db: Rdict, prefix: bytes, digests: Sequence[bytes]) -> list[bytes | None]:
    """The values of the keys of several jobs, in one call."""
    return cast("list[bytes | None]", db.get([prefix + digest for digest in digests]))


def _index(digest: bytes, job: JobIndex) -> list[bytes]:
    """The keys that lead to an ended job, besides its own."""
    keys = []
    if job.terminal_at is not None and not job.stays_in_memory:
        keys.append(_end_key(digest, job.state, job.terminal_at))
    if job.member_of is not None and (job.state is not JobState.SUCCEEDED or job.last_end != NO_SEQUENCE):
        keys.append(b"m" + id_digest(job.member_of) + digest)
    return keys


def _end_key(digest: bytes, state: JobState, ended: Instant) -> bytes:
    return b"e" + _STATE_NUMBERS[state] + _TIME.pack(ended) + digest


def _write_purged(batch: WriteBatch, db: Rdict, key: bytes, value: bytes | None) -> None:
    """Write or delete the ids of purged jobs. Skips ids that a later job has."""
    raw = db.get(key) if value is None else value
    if raw is None:
        return
    purged = decode(PurgedJobs, raw)
    row = _PURGED.pack(_PURGED_PREFIX, purged.at, purged.first)
    digests = purged.split()
    for digest, old in zip(digests, _look_up(db, b"j", digests), strict=True):
        if value is None and old == row:
            batch.delete(b"j" + digest)
        elif value is not None and (old is None or old.startswith(_PURGED_PREFIX)):
            batch.put(b"j" + digest, row)


async def checkpoint_at_end(log: Log, source: TopicPartition) -> StoreCheckpoint:
    """The checkpoint of a store that has the entries of all transactions so far. Raises `LogError`."""
    now = time.time()  # before the request: the process may be suspended during it
    end = await log.end_offset(source, Isolation.UNCOMMITTED)
    address = f"{log.address} {source.topic} {source.partition}"
    return StoreCheckpoint(_FORMAT, address, end, now, knows_deadlines=True)


def delete_unused(folder: Path, prefix: str, seconds: float, spared: Collection[int]) -> None:
    """Delete the closed stores that were not written for some seconds, unless their partition is spared."""
    for found in disk.stores_in(folder, prefix):
        if found.partition not in spared and time.time() - found.written_at >= seconds:
            _delete_unless_open(found.path)


def _delete_unless_open(path: Path) -> None:
    with disk.locked(path.parent), suppress(Exception):
        _destroy(path)


def _destroy(path: Path) -> None:
    """Delete a store, while its folder is `disk.locked`. Fails if another engine has opened it meanwhile."""
    Rdict.destroy(str(path), _options())
    shutil.rmtree(path, ignore_errors=True)  # the files that RocksDB does not know


# rocksdict raises a plain `Exception` for every error, so only RocksDB's status string tells them apart.


def _is_locked(error: Exception) -> bool:
    return "/LOCK:" in str(error)


def _is_damage(error: Exception) -> bool:
    return any(sign in str(error).lower() for sign in ("corruption", "input/output error", "no such file"))


def _is_full(error: Exception) -> bool:
    return any(sign in str(error).lower() for sign in ("no space left", "quota exceeded"))


def _open_database(folder: Path) -> Rdict:
    # Without `column_families`, rocksdict reopens a database with options from its folder. Those have no
    # Bloom filter, so each look-up of a new id would read from the disk.
    options = _options()
    return Rdict(str(folder), options, column_families={"default": options})


def _options() -> Any:
    blocks = BlockBasedOptions()
    blocks.set_block_cache(_cache)
    blocks.set_block_size(16 * 1024)
    blocks.set_bloom_filter(10, False)
    options = Options(raw_mode=True)
    options.set_block_based_table_factory(blocks)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_write_buffer_size(8 * 1024 * 1024)
    options.set_max_write_buffer_number(2)
    # Each enqueue looks for its id. With a Bloom filter, it need not search the write buffers.
    options.set_memtable_prefix_bloom_ratio(0.02)
    options.set_memtable_whole_key_filtering(True)
    # A file has 64 MB. Looking for an id in a closed one takes four times as long.
    options.set_max_open_files(512)
    options.set_max_file_opening_threads(1)  # starting the default's 16 takes as long as all the rest
    options.set_stats_dump_period_sec(0)
    options.set_keep_log_file_num(1)
    options.set_max_log_file_size(1024 * 1024)
    return options
