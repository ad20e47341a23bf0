"""Runs a command in a child process that kills or freezes itself just before a given call."""

import asyncio
import multiprocessing
import os
import pkgutil
import signal
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from multiprocessing import forkserver, resource_tracker
from pathlib import Path
from uuid import uuid4

import typer.main

from tidelog.cli.commands import app

PHASES = {
    "topics": ("tidelog.log.kafka.log:KafkaLog", "create_topics", 1),
    "first events": ("tidelog.log.kafka.producer:KafkaProducer", "append", 1),
    "more events": ("tidelog.log.kafka.producer:KafkaProducer", "append", 2),
    "pause": ("tidelog.log.postgres.moving:MovingLog", "pause", 1),
    "fence": ("tidelog.log.kafka.log:KafkaLog", "writer", 1),
    "commands": ("tidelog.log.kafka.writer:KafkaWriter", "append", 1),
    "first state": ("tidelog.admin.move.target:CopyTarget", "write_state", 1),
    "last state": ("tidelog.admin.move.target:CopyTarget", "write_state", 2),
    "switch": ("tidelog.log.postgres.moving:MovingLog", "leave", 1),
    "replies": ("tidelog.log.kafka.log:KafkaLog", "create_topics", 2),
    "close": ("tidelog.log.postgres.moving:MovingLog", "close_commands", 1),
    "save": ("tidelog_projections.read.lost_jobs", "save", 1),
    "fill": ("tidelog_projections.rebuild", "write_changes", 1),
    "finish": ("tidelog_projections.rebuild:Rebuild", "finish", 1),
    "swap": ("tidelog_projections.rebuild", "swap", 1),
}
"""The owner and the name of a function, and which of its calls begins the phase."""

_CONTEXT = multiprocessing.get_context("forkserver")
# Most of a short run is its start. So the fork server does that once, for all children.
_COMMAND = typer.main.get_command(app)
_LAZY = (
    *("admin.move.restore", "admin.doctor.examine", "client.client", "encryption.rows", "log.address"),
    *("monitor.security.access", "roles.projector.snapshot", "roles.worker.driver.driver", "settings"),
)
_CONTEXT.set_forkserver_preload(
    [__name__, "pytest", "rich.table", *(f"tidelog.{name}" for name in _LAZY)]
    + [owner.partition(":")[0] for owner, _, _ in PHASES.values()]
)


@contextmanager
def running_fork_server() -> Iterator[None]:
    """Start the two helper processes of `multiprocessing`, which has no public way to stop them."""
    forkserver.ensure_running()
    yield
    forkserver._forkserver._stop()  # noqa: SLF001
    resource_tracker._resource_tracker._stop()  # noqa: SLF001


def _main(arguments, variables, output, phase, number, silent_seconds) -> None:
    os.environ.update(variables)
    with output.open("w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    if silent_seconds:
        pkgutil.resolve_name("tidelog_postgres.exclusive").SILENT_SECONDS = silent_seconds
    if phase:
        path, name, nth = PHASES[phase]
        owner, calls = pkgutil.resolve_name(path), count(1)
        original = getattr(owner, name)

        async def interrupt(*positional, **named):
            if next(calls) == nth:
                os.kill(os.getpid(), number)
            return await original(*positional, **named)

        setattr(owner, name, interrupt)
    _COMMAND(list(arguments))


@dataclass
class Run:
    """One run of a command."""

    process: multiprocessing.process.BaseProcess
    file: Path

    @classmethod
    def start(
        cls,
        arguments: Sequence[str],
        variables: Mapping[str, str],
        folder: Path,
        phase: str | None = None,
        number: int = signal.SIGKILL,
        silent_seconds: int | None = None,
    ) -> Run:
        file = folder / f"{uuid4().hex}.txt"
        file.touch()
        values = (arguments, dict(variables), file, phase, number, silent_seconds)
        process = _CONTEXT.Process(target=_main, args=values)
        process.start()
        return cls(process, file)

    @property
    def output(self) -> str:
        return " ".join(self.file.read_text(encoding="utf-8").split())

    def is_frozen(self) -> bool:
        assert self.process.is_alive(), self.output
        stat = Path(f"/proc/{self.process.pid}/stat").read_text(encoding="utf-8")
        return stat.rpartition(")")[2].split()[0] == "T"

    async def end(self) -> int:
        await asyncio.to_thread(self.process.join, 90)
        assert self.process.exitcode is not None, self.output
        assert "unexpected" not in self.output, self.output
        assert "Traceback" not in self.output, self.output
        return self.process.exitcode
