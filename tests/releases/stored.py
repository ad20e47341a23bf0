"""What was recorded of each release, and how a test restores its installation."""

import gzip
import hashlib
import json
import sqlite3
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import asyncpg
from rocksdict import Options, Rdict

FOLDER = Path(__file__).parent

KEEP_EVERYTHING = {
    f"TIDELOG_{name}": "1000000000s"
    for name in (
        "RETENTION_SUCCEEDED",
        "RETENTION_CANCELLED",
        "RETENTION_DEAD_LETTERED",
        "RETENTION_QUARANTINED",
        "REMEMBER",
    )
}
"""Without these settings, an engine purges the ended jobs of a stored installation, which is years old."""


def migrations(source: Path) -> dict[str, str]:
    """The SHA-256 of each numbered migration in a source tree."""
    files = sorted(
        file for part in ("projections", "services") for file in (source / part).rglob("schema/[0-9]*.sql")
    )
    return {str(file.relative_to(source)): hashlib.sha256(file.read_bytes()).hexdigest() for file in files}


@dataclass(frozen=True)
class Release:
    version: str

    def __str__(self) -> str:
        return self.version

    @property
    def commit(self) -> str:
        return self.json("release.json")["commit"]

    def is_before(self, version: str) -> bool:
        return _numbers(self.version) < _numbers(version)

    def text(self, name: str) -> str:
        content = (FOLDER / self.version / name).read_bytes()
        return (gzip.decompress(content) if name.endswith(".gz") else content).decode()

    def json(self, name: str):
        return json.loads(self.text(name))

    def has(self, name: str) -> bool:
        return (FOLDER / self.version / name).exists()

    async def restore(self, dsn: str, folder: Path) -> None:
        """Restore tables and log into an empty database. The SQLite log of 0.1.0 goes to `folder/.tidelog`.

        The newest record of the log is dated now, or retention would delete commands that wait.
        """
        now = time.time_ns() // 1_000_000
        connection = await asyncpg.connect(dsn)
        try:
            await connection.execute(self.text("postgres.sql.gz"))
            if not self.has("sqlite.sql.gz"):
                has_blocks = await connection.fetchval("SELECT to_regclass('tidelog_log.blocks')::text")
                tables = (
                    ["tidelog_log.records", "tidelog_log.blocks"] if has_blocks else ["tidelog_log.records"]
                )
                newest = max([await connection.fetchval(_newest(table)) or 0 for table in tables])
                for table in tables:
                    await connection.execute(_redate(table, now - newest))
        finally:
            await connection.close()
        if self.has("sqlite.sql.gz"):
            (folder / ".tidelog").mkdir(parents=True, exist_ok=True)
            with closing(sqlite3.connect(folder / ".tidelog/log.db")) as log:
                log.executescript(self.text("sqlite.sql.gz"))
                log.executescript(_redate("records", now - log.execute(_newest("records")).fetchone()[0]))

    async def restore_on_kafka(self, dsn: str, folder: Path) -> None:
        """Restore the tables of the installation on Kafka, and its folders `kafka/data` and `values`."""
        files = {name: bytes.fromhex(content) for name, content in self.json("kafka.json.gz").items()}
        connection = await asyncpg.connect(dsn)
        try:
            await connection.execute(files.pop("postgres.sql").decode())
        finally:
            await connection.close()
        for name, content in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)

    def restore_stores(self, log_address: str, folder: Path, file: str = "stores.json.gz") -> None:
        """Restore the engine's stores as if they were saved now, from this log. Older ones are not used."""
        for name, entries in self.json(file).items():
            path = folder / ".tidelog/store" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            with closing(Rdict(str(path), Options(raw_mode=True))) as store:
                for key, value in entries.items():
                    store[bytes.fromhex(key)] = bytes.fromhex(value)
                mark = json.loads(store[b"@"])
                mark |= {"source": mark["source"].format(log=log_address), "saved_at": time.time()}
                store[b"@"] = json.dumps(mark).encode()


def _newest(table: str) -> str:
    return f"SELECT max(appended_at) FROM {table}"  # noqa: S608


def _redate(table: str, milliseconds: int) -> str:
    return f"UPDATE {table} SET appended_at = appended_at + {milliseconds}"  # noqa: S608


def _numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]


RELEASES = [
    Release(version)
    for version in sorted((file.parent.name for file in FOLDER.glob("*/release.json")), key=_numbers)
]
LAST_RELEASE = RELEASES[-1]
"""The direct predecessor of this tree."""
REMOVALS = FOLDER / "removals.txt"
"""What this tree has deliberately removed from the surface of the last release. `make release` empties it."""
