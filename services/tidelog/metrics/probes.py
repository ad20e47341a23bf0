"""What `/healthz` and `/readyz` answer at the address of `--metrics` (docs/how-to/metrics-and-traces.md).

Each role runs a `Probe` on the event loop that does its own work, never on one that runs handlers. Liveness
is only that this loop turns, so no outage can fail it. Readiness is checked in the background, so a
request reads two values and is answered at once, however slow the log is.
"""

import asyncio
import os
import struct
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Final, TypeAlias

from tidelog.log.port import Log
from tidelog.log.topics import Topics
from tidelog_events.errors import TidelogError

HUNG_SECONDS: Final = 60.0
"""A loop hangs if it has not turned for this long. By then its partitions or leases have gone to others."""
_BEAT_SECONDS: Final = 1.0
_CHECK_SECONDS: Final = 5.0
"""The time between two checks of a ready role, and the timeout of each."""
_RETRY_SECONDS: Final = 0.5
_SUFFIX: Final = ".probe"
_REPORT: Final = struct.Struct("d?")
"""What a child process writes for its parent: `turned_at` and `is_ready`. They share the monotonic clock."""

Check: TypeAlias = Callable[[], Awaitable[bool]]
"""Whether a role can do its work. It may raise the error of a service that it needs."""


@dataclass(eq=False, slots=True)
class Probe:
    """The state of one role. Any thread may read it.

    Attributes:
        turned_at: when its loop last turned, by the monotonic clock. Infinite while it does not run.
        error: why its last check has failed, if a service was the cause.
    """

    name: str
    turned_at: float = inf
    is_ready: bool = False
    error: str = ""

    @property
    def hangs(self) -> bool:
        """Whether the role's loop has stopped turning."""
        return time.monotonic() - self.turned_at > HUNG_SECONDS

    @property
    def problem(self) -> str:
        """Why the role cannot work, or an empty string."""
        if self.hangs:
            return "Its event loop hangs."
        return "" if self.is_ready else self.error or "It is starting or stopping."

    async def run(self, check: Check) -> None:
        """Keep the state up to date until cancelled. Call this on the role's loop."""
        checking = asyncio.create_task(self._keep_checking(check), name="tidelog readiness")
        try:
            while True:
                self.turned_at = time.monotonic()
                await asyncio.sleep(_BEAT_SECONDS)
        finally:
            checking.cancel()
            self.turned_at, self.is_ready = inf, False

    async def _keep_checking(self, check: Check) -> None:
        while True:
            try:
                async with asyncio.timeout(_CHECK_SECONDS):
                    self.is_ready, self.error = await check(), ""
            except Exception as error:  # noqa: BLE001  the role meets the same error, and logs it
                self.error = str(error) if isinstance(error, TidelogError) else "The log does not respond."
                self.is_ready = False
            await asyncio.sleep(_CHECK_SECONDS if self.is_ready else _RETRY_SECONDS)


_PROBES: Final[list[Probe]] = []
_GUESTS: Final[list[Callable[[], Iterable[str]]]] = []


@contextmanager
def answering_for(failing_roles: Callable[[], Iterable[str]]) -> Iterator[None]:
    """During the block, also answer for the roles of `running`, which fail without ending the process."""
    _GUESTS.append(failing_roles)
    try:
        yield
    finally:
        _GUESTS.remove(failing_roles)


def unready_guests() -> list[str]:
    """The reasons from `answering_for`. They also fail the `/readyz` of a dashboard in this process."""
    return [f"{name} is not ready" for failing_roles in tuple(_GUESTS) for name in failing_roles()]


@contextmanager
def expected(probe: Probe) -> Iterator[Probe]:
    """Count a role as part of this process during the block. It is not ready before its probe runs."""
    _PROBES.append(probe)
    try:
        yield probe
    finally:
        _PROBES.remove(probe)


@asynccontextmanager
async def probed(name: str, check: Check) -> AsyncIterator[None]:
    """Answer for a role that works on this event loop, during the block."""
    with expected(Probe(name)) as probe:
        running = asyncio.create_task(probe.run(check), name="tidelog liveness")
        try:
            yield
        finally:
            running.cancel()


async def log_responds(log: Log, topics: Topics) -> bool:
    """Return True if the log can be used, and otherwise raise its error."""
    await log.partitions(topics.commands)
    # This second call is needed because the log in Postgres answers `partitions` from a cache.
    await log.check_not_moved()
    return True


def hanging(processes: Path | None) -> list[str]:
    """The reasons why `/healthz` fails. `processes` is the folder of the child processes, if any."""
    return [f"{probe.name} hangs" for probe in _read(processes) if probe.hangs]


def unready(processes: Path | None) -> list[str]:
    """The reasons why `/readyz` fails.

    One ready child process is enough, because child processes retire and restart in turn.
    """
    probes = _read(processes)
    waiting = [f"{probe.name} is not ready" for probe in probes if probe.hangs or not probe.is_ready]
    if processes is not None and len(waiting) < len(probes):
        return []
    return unready_guests() or (waiting if probes else ["no role runs"])


def report_to_parent(file: Path) -> None:
    """Write the state of this process for its parent, until it ends. `file` is as for `count_for_parent`."""
    descriptor = os.open(file.with_suffix(_SUFFIX), os.O_WRONLY | os.O_CREAT, 0o600)

    def report() -> None:
        while True:
            turned_at = min((probe.turned_at for probe in _read(None)), default=inf)
            with suppress(OSError):  # if the disk stays full, the parent reports a hang
                os.pwrite(descriptor, _REPORT.pack(turned_at, not unready(None)), 0)
            time.sleep(_BEAT_SECONDS)

    threading.Thread(target=report, name="tidelog-probe", daemon=True).start()


def forget_report(file: Path) -> None:
    """Remove the state of a child process that has ended."""
    file.with_suffix(_SUFFIX).unlink(missing_ok=True)


def _read(processes: Path | None) -> list[Probe]:
    if processes is None:
        return list(_PROBES)
    probes = []
    for file in sorted(processes.glob(f"*{_SUFFIX}")):
        with suppress(OSError, struct.error):  # the process has just ended or started
            probes.append(Probe(f"worker process {file.stem}", *_REPORT.unpack(file.read_bytes())))
    return probes
