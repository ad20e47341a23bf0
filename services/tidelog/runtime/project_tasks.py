"""Loads the tasks and jobs of a Django project for `running`. Their modules may query its database."""

import asyncio
import logging
from enum import Enum, auto
from typing import Final

from tidelog.app import App
from tidelog.settings import ProjectDatabaseFailed, ProjectTasksFailed, current_project
from tidelog.util.clock import Backoff, unless_stopped

_logger: Final = logging.getLogger("tidelog")

_RETRY_SECONDS: Final = (0.5, 5.0)
"""The first and the longest pause before the next try."""


class _Loading(Enum):
    UNTRIED = auto()
    WAITING = auto()
    """The database has failed a query of a module, so `load` tries again."""
    BROKEN = auto()
    """A module has raised another error. Importing it again would only repeat its side effects."""
    LOADED = auto()


class ProjectTasks:
    """The tasks and jobs that the project of this process, if it has one, adds to an application.

    Attributes:
        problem: why some of them are missing, for `health`.
    """

    def __init__(self, app: App) -> None:
        self._app = app
        self._state = _Loading.UNTRIED
        self._backoff = Backoff(*_RETRY_SECONDS)
        self.problem: str | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether some of them are missing until the database answers."""
        return self._state is _Loading.WAITING

    async def load(self) -> None:
        """Try to load them. A failure is only logged, because the application's own handlers still work."""
        project = current_project()
        if project is None or self._state in {_Loading.LOADED, _Loading.BROKEN}:
            return
        try:
            await asyncio.to_thread(project.complete, self._app)
        except ProjectDatabaseFailed as error:
            self._state = _Loading.WAITING
            self.problem = str(error)
            _logger.log(self._backoff.log_level, "%s", error)
        except ProjectTasksFailed as error:
            self._state = _Loading.BROKEN
            self.problem = str(error)
            _logger.exception(self.problem)
        except Exception:
            self._state = _Loading.BROKEN
            self.problem = None  # the module may belong to Celery, and all of Tidelog's jobs may run
            _logger.exception("Tidelog cannot load all tasks and jobs of the project, so some may not run.")
        else:
            self._state = _Loading.LOADED
            self.problem = None

    async def wait_for_database(self, stop: asyncio.Event) -> None:
        """Repeat `load` until the database is no longer what keeps them missing, or `stop` is set."""
        while self.is_waiting and not stop.is_set():
            await self._backoff.pause(stop)
            if not stop.is_set():
                await unless_stopped(stop, self.load())
