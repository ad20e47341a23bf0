"""`--reload`: runs a role in a child process, and replaces that process when the code changes.

This process never imports the application, so it survives any error in it.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from watchfiles import Change, awatch

from tidelog.runtime.supervisor import EXIT_RETIRED, KILL_SECONDS, RoleProcess
from tidelog.util.clock import unless_stopped
from tidelog.util.formatting import first_few
from tidelog_events.errors import TidelogError

logger = logging.getLogger("tidelog.cli")

_SKIPPED_FOLDERS: Final = frozenset({"site-packages", "node_modules"})


class CannotWatch(TidelogError):
    """The system does not report changes of files."""


async def run_and_reload(arguments: Sequence[str], folder: Path, stop: asyncio.Event) -> None:
    """Run a role until `stop` is set. If its process ends, wait for the next change in the folder.

    Raises:
        CannotWatch: the folder cannot be watched, for example because it has too many subfolders.
    """
    changed = asyncio.Event()
    # It starts before the first process, so no change is missed.
    watching = asyncio.create_task(_watch(folder, changed, stop), name="tidelog reload")
    watching.add_done_callback(lambda _: changed.set())
    try:
        while not watching.done():
            changed.clear()
            code = await _run_until(changed, arguments)
            if not changed.is_set() and code != EXIT_RETIRED:
                logger.error(
                    "%s ended with exit code %d. It starts again when a file changes.", arguments[0], code
                )
                await changed.wait()
        watching.result()
    finally:
        watching.cancel()


async def _run_until(changed: asyncio.Event, arguments: Sequence[str]) -> int:
    """Run a process until it ends or the event is set. Returns its exit code."""
    role = await RoleProcess.start(arguments)
    try:
        await unless_stopped(changed, role.wait())
        role.request_stop()
        with suppress(TimeoutError):
            await asyncio.wait_for(role.wait(), KILL_SECONDS)
    finally:
        role.request_stop(now=True)  # unlike SIGKILL, it lets `up` stop the embedded Postgres
        code = await role.end(timeout=KILL_SECONDS)
    return code


async def _watch(folder: Path, changed: asyncio.Event, stop: asyncio.Event) -> None:
    def matters(_: Change, path: str) -> bool:
        parts = Path(path.removeprefix(str(folder))).parts
        is_skipped = any(part.startswith(".") or part in _SKIPPED_FOLDERS for part in parts)
        return not is_skipped and (path.endswith(".py") or Path(path).name == "tidelog.toml")

    logging.getLogger("watchfiles").setLevel(logging.ERROR)  # it logs each write of the embedded Postgres
    logger.info("Watching %s for changes.", folder)
    try:
        async for changes in awatch(
            folder, watch_filter=matters, stop_event=stop, ignore_permission_denied=True
        ):
            names = sorted({Path(path).name for _, path in changes})
            logger.info("%s changed. Restarting.", first_few(names))
            changed.set()
    except OSError as error:
        raise CannotWatch(
            f"Cannot watch {folder} for changes: {error}. Start in a smaller folder, or set "
            "WATCHFILES_FORCE_POLLING=true."
        ) from error
