"""Stands in for RocksDB below the engine's real store, with as much of rocksdict as that uses.

It keeps the promises that the store relies on: a batch is written completely or not at all, a crash loses
only the newest batches, a folder has one user, and damage is noticed by the read that meets it.
"""

from collections import Counter, defaultdict
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from zlib import crc32

from tests.simulation.conditions import Fault

from tidelog.roles.engine.disk import DiskSpace


@dataclass(slots=True)
class _Folder:
    """`batches` are all writes so far, and `fault` is what happens to it before it is opened next."""

    rows: dict[bytes, bytes] = field(default_factory=dict)
    batches: list[_Batch] = field(default_factory=list)
    user: object = None
    fault: Fault | None = None
    damage: int | None = None

    def write(self, batch):
        self.batches.append(batch)
        for key, value in batch.items():
            if value is None:
                self.rows.pop(key, None)
            else:
                self.rows[key] = value

    def keep_batches(self, count):
        kept, self.rows, self.batches = self.batches[:count], {}, []
        for batch in kept:
            self.write(batch)


class Disks:
    """The folders of all hosts, by path."""

    def __init__(self, scheduler, conditions):
        self.scheduler = scheduler
        self.conditions = conditions
        self.folders = defaultdict(_Folder)
        self.is_inspected = False  # the invariants read past damage, so that they repair nothing

    def replacements(self):
        """The names to replace in `tidelog.roles.engine.store`."""
        database = partial(_Database, self)
        database.destroy = self._destroy
        return {
            "Rdict": database,
            "WriteBatch": lambda **_: _Batch(),
            "ReadOptions": _ReadOptions,
            "shutil": SimpleNamespace(rmtree=lambda path, **_: self.folders.pop(str(path), None)),
            "create_folder": lambda _: None,
            "make_private": lambda _: None,
            "_options": lambda: None,
        }

    def replacements_of_folder(self):
        """The names to replace in `tidelog.roles.engine.disk`. Each store has a size of one byte."""

        def store_sizes(folder, prefix):
            names = [Path(path).name for path in self.folders if Path(path).parent == folder]
            return Counter({int(name.removeprefix(prefix).split("-")[1]): 1 for name in names})

        def room(_folder):
            is_full = self.conditions.seconds_left(Fault.DISK_FULL, self.scheduler.process.host.name)
            return DiskSpace(0 if is_full else 2**40, 2**40)

        return {"store_sizes": store_sizes, "room": room, "stores_in": lambda *_: [], "locked": nullcontext}

    def spoil(self, fault):
        """Let each store be lost, old or damaged when it is opened next."""
        for folder in self.folders.values():
            folder.fault = fault

    def lock(self, path):
        folder, rng = self.folders[path], self.conditions.rng
        if folder.user is not None and folder.user.is_alive:
            raise OSError(f"IO error: While lock file: {path}/LOCK: Resource temporarily unavailable")
        fault, folder.fault = folder.fault, None
        if fault is not None:
            self.conditions.occurred.add(fault)
            if fault is Fault.STORE_DAMAGED:
                folder.damage = rng.randrange(8)
            else:
                folder.keep_batches(0 if fault is Fault.STORE_LOST else rng.randint(0, len(folder.batches)))
        folder.user = self.scheduler.process
        return folder

    def _destroy(self, path, _options):
        if self.scheduler.process.is_alive:
            self.lock(path)
            del self.folders[path]


class _Batch(dict):
    put = dict.__setitem__

    def delete(self, key):
        self[key] = None


class _ReadOptions:
    def set_iterate_upper_bound(self, key):
        self.upper_bound = key


class _Database:
    def __init__(self, disks, path, _options, **_):
        self._disks = disks
        self._process = disks.scheduler.process
        self._folder = disks.lock(path)
        self._is_closed = False

    def close(self):
        if not self._is_closed:
            self._is_closed, self._folder.user = True, None

    def get(self, key):
        if isinstance(key, list):
            return list(map(self.get, key))
        value = self._rows().get(key)
        return None if value is None else self.verified(key, value)

    def iter(self, options):
        return _Cursor(self, self._rows(), options.upper_bound)

    def latest_sequence_number(self):
        return len(self._rows())

    def put(self, key, value):
        self.write({key: value})

    def write(self, batch):
        self._rows()
        if self._disks.conditions.seconds_left(Fault.DISK_FULL, self._process.host.name):
            raise OSError("IO error: No space left on device")
        if self._process.is_alive:  # it may have crashed at the last batch of this call
            self._folder.write(batch)
            self._process.count_step()

    def verified(self, key, value):
        if self._folder.damage == crc32(key) % 8 and not self._disks.is_inspected:
            raise OSError("Corruption: block checksum mismatch")
        return value

    def _rows(self):
        if self._is_closed:
            raise OSError("The database is closed")
        return self._folder.rows


class _Cursor:
    def __init__(self, database, rows, end):
        self._database, self._rows, self._end = database, rows, end

    def seek(self, start):
        found = [row for row in self._rows.items() if start <= row[0] < self._end]
        self._left = sorted(found, reverse=True)

    def valid(self):
        return bool(self._left)

    def key(self):
        return self._left[-1][0]

    def value(self):
        return self._database.verified(*self._left[-1])

    def next(self):
        self._left.pop()

    def status(self):
        """Damage was raised by `value`."""
