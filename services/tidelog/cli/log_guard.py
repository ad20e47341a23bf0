"""Keeps the failures of a role visible, although the application may configure logging at any time.

`dictConfig` and `fileConfig` disable all loggers that they do not name. Few who call them intend that, and
some never see the call, as in Alembic's `env.py`. So Tidelog's loggers are exempt. Any other setting that
hides errors is the application's choice, so it is reported but not undone.
"""

import asyncio
import logging
import logging.config
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import cache, wraps
from typing import Final

from tidelog.cli.console import print_message

_PACKAGES: Final = ("tidelog", "tidelog_projections")
_CHECK_SECONDS: Final = 1.0
_watchers: Final[set[asyncio.Task[None]]] = set()


def guard_logging() -> None:
    """Call this before the application is loaded. It watches until the running event loop ends."""
    _exempt_our_loggers()
    for name, logger in list(logging.root.manager.loggerDict.items()):
        if _is_ours(name) and isinstance(logger, logging.Logger):
            logger.disabled = False  # `manage.py` has applied Django's LOGGING already
    watcher = asyncio.create_task(_watch(), name="tidelog logging")
    _watchers.add(watcher)
    watcher.add_done_callback(_watchers.discard)


def _is_ours(name: str) -> bool:
    return name.partition(".")[0] in _PACKAGES


@cache
def _exempt_our_loggers() -> None:
    """Wrap the private helper of `dictConfig` and `fileConfig`, which may have been imported already."""
    handle = vars(logging.config).get("_handle_existing_loggers")
    if handle is None:
        # A later Python may remove the helper. A test detects that, but roles must still start.
        return

    @wraps(handle)
    def handle_others(existing: Iterable[str], children: Collection[str], disable: bool) -> None:
        handle([name for name in existing if name in children or not _is_ours(name)], children, disable)

    vars(logging.config)["_handle_existing_loggers"] = handle_others


async def _watch() -> None:
    """Report each change that hides errors. `logging` has no hook for changes."""
    ours = logging.getLogger("tidelog")
    checked: object = None
    reported = set[str]()

    def check() -> None:
        nonlocal checked
        handlers = [*ours.handlers, *logging.root.handlers]
        state = ours.isEnabledFor(logging.ERROR), [(each, each.level, *each.filters) for each in handlers]
        if state == checked:  # filters are the application's code, and may count their calls
            return
        checked = state
        if (reason := _why_errors_are_hidden(ours, handlers)) is not None and reason not in reported:
            reported.add(reason)
            print_message(
                f"tidelog: failures of jobs and of this process are not logged, because {reason}. Change "
                "the application's logging. If you want no lines from Tidelog, set the level of the logger "
                "'tidelog' to CRITICAL.",
                level=logging.ERROR,
            )

    try:
        while True:
            check()
            await asyncio.sleep(_CHECK_SECONDS)
    finally:
        check()


def _why_errors_are_hidden(ours: logging.Logger, handlers: list[logging.Handler]) -> str | None:
    """The reason, or None if errors are logged or the application has silenced our logger on purpose."""
    is_silenced = not ours.propagate and not any(map(_takes_errors, ours.handlers))
    if is_silenced or ours.level > logging.ERROR:
        return None
    if logging.root.manager.disable >= logging.ERROR:
        return "logging.disable() was called"
    if ours.getEffectiveLevel() > logging.ERROR:
        return "the level of the root logger is above ERROR"
    # If there are no handlers at all, Python writes errors to standard error.
    if handlers and not any(map(_takes_errors, handlers)):
        return "no handler of the root logger takes them"
    return None


def _takes_errors(handler: logging.Handler) -> bool:
    if isinstance(handler, logging.NullHandler) or handler.level > logging.ERROR:
        return False
    record = logging.LogRecord("tidelog.worker", logging.ERROR, __file__, 0, "A job failed.", (), None)
    with suppress(Exception):
        return bool(handler.filter(record))
    return False
