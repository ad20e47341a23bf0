"""Journals of what handlers and observers did. Their processes append to them, and the audit reads them."""

import asyncio
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, TypeAlias

import orjson

from tidelog import JobContext
from tidelog_events.identity import JobId

Line: TypeAlias = dict[str, Any]


class Ending(StrEnum):
    """How a handler ended."""

    RETURNED = "returned"
    RAISED = "raised"
    STOPPED = "stopped"
    """The worker asked it to stop."""


@dataclass(frozen=True, slots=True)
class Run:
    """A handler that was called. `ending` is None if its process was killed."""

    job_id: JobId
    attempt: int
    pid: int
    ending: Ending | None


class Journal:
    """A file to which several processes append lines."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._read_to = 0

    def write(self, **line: object) -> None:
        """Append a line in one write, so that it is complete even if the process is killed."""
        with self._path.open("ab", buffering=0) as file:
            file.write(orjson.dumps(line, option=orjson.OPT_APPEND_NEWLINE))

    def read(self) -> list[Line]:
        """The lines since the last call."""
        if not self._path.exists():
            return []
        with self._path.open("rb") as file:
            file.seek(self._read_to)
            text = file.read()
        text = text[: text.rfind(b"\n") + 1]
        self._read_to += len(text)
        return [orjson.loads(line) for line in text.splitlines()]


@contextmanager
def recorded(journal: Journal, ctx: JobContext) -> Iterator[None]:
    """Write to the journal that a handler was called, and how it ended."""
    run = {"job_id": ctx.job_id, "attempt": ctx.attempt, "lease": ctx.lease, "pid": os.getpid()}
    journal.write(**run)
    ending = Ending.RETURNED
    try:
        yield
    except asyncio.CancelledError:
        ending = Ending.STOPPED
        raise
    except BaseException:
        ending = Ending.RAISED
        raise
    finally:
        journal.write(**run, ending=ending)


def record_step(journal: Journal, ctx: JobContext, name: str) -> None:
    """Write to the journal that the function of a step was called."""
    journal.write(job_id=ctx.job_id, attempt=ctx.attempt, lease=ctx.lease, step=name)


def runs_of(lines: Iterable[Line]) -> list[Run]:
    """The calls of handlers, from two lines each: one without an ending, and one with it."""
    called: list[tuple[JobId, int, int]] = []
    endings: dict[tuple[JobId, int, int], Ending] = {}
    for line in lines:
        if "step" in line:
            continue
        run = (JobId(line["job_id"]), line["attempt"], line["pid"])
        if "ending" in line:
            endings[run] = Ending(line["ending"])
        else:
            called.append(run)
    return [Run(*run, endings.get(run)) for run in called]
