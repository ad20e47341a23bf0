"""Completes an `App` with the project's handlers and tasks, before it runs jobs."""

import logging
from contextlib import suppress
from types import ModuleType
from typing import Final

from django.conf import global_settings, settings
from django.db import connections
from django.utils.module_loading import import_string

from tidelog.app import App
from tidelog.django.discovery import all_job_modules, database_error, import_views
from tidelog.django.project import project_app
from tidelog.settings import ProjectDatabaseFailed, ProjectTasksFailed
from tidelog.util.redaction import DEFAULT_REDACTOR

logger = logging.getLogger("tidelog.django")

_TASK_MODULES: Final = ("django.tasks.base", "django_tasks.base")


def complete_in_thread(loaded: App) -> None:
    """As `complete`, but the type of an error says whether a query has failed, or tasks are missing."""
    try:
        complete(loaded, can_retry=True)
    except Exception as error:
        if (failure := database_error(error)) is None:
            if has_tasks(loaded):
                message = f"Tidelog cannot load the project's tasks, so none runs: {error}"
                raise ProjectTasksFailed(DEFAULT_REDACTOR(message)) from error
            raise
        cause = DEFAULT_REDACTOR(f"{type(failure).__name__}: {failure}")
        raise ProjectDatabaseFailed(
            "Some tasks and jobs of the project wait for its database, which a module queries when it is"
            f" imported. If they still wait once the database works, restart this process. {cause}"
        ) from error
    finally:
        connections.close_all()  # no request ends in this thread, and the next try must not get a broken one


def has_tasks(loaded: App) -> bool:
    """Whether tasks are meant for this application. The error that the caller raises may recur here."""
    has_backend = False
    with suppress(Exception):
        has_backend = bool(_backend_aliases())
        if has_backend and loaded is not project_app():
            return False
    return has_backend


def complete(loaded: App, *, can_retry: bool = False) -> None:
    """Import all handlers. If this is the project's application, add the tasks of `django.tasks` to it."""
    if (path := _task_without_setting(all_job_modules())) is not None:
        logger.warning(
            "Tasks such as %s run at once in the process that enqueues them, because TASKS is not set. To "
            'run them as jobs, set TASKS = {"default": {"BACKEND": "tidelog.django.Backend"}}.',
            path,
        )
    if (aliases := _backend_aliases()) and loaded is project_app():
        from tidelog.django.task_jobs import add_tasks

        add_tasks(loaded, aliases)
        return
    try:
        import_views()
    except Exception as error:  # a worker without tasks may lack the packages of the views
        if can_retry and database_error(error) is not None:
            raise
        cause = DEFAULT_REDACTOR(f"{type(error).__name__}: {error}")
        logger.warning("Jobs that only views import have no handler, because ROOT_URLCONF failed: %s", cause)


def _task_without_setting(modules: list[ModuleType]) -> str | None:
    """The path of a task, if the project has not set `TASKS`. django-tasks need not be installed."""
    default = getattr(global_settings, "TASKS", None)
    if getattr(settings, "TASKS", default) is not default:
        return None
    values = (value for module in modules for value in vars(module).values())
    tasks = (
        value
        for value in values
        if any(cls.__name__ == "Task" and cls.__module__ in _TASK_MODULES for cls in type(value).__mro__)
    )
    return next((task.module_path for task in tasks), None)


def _backend_aliases() -> list[str]:
    """The aliases in `TASKS` that use Tidelog's backend or a subclass. django-tasks need not be installed."""
    aliases = []
    for alias, backend in getattr(settings, "TASKS", {}).items():
        try:
            classes = import_string(backend["BACKEND"]).__mro__
        except ImportError as error:
            # No task is lost, because Django refuses to declare or enqueue tasks with this backend.
            cause = DEFAULT_REDACTOR(str(error))
            logger.warning("TASKS[%r] is ignored, because its backend cannot be imported: %s", alias, cause)
            continue
        if any(cls.__module__ == "tidelog.django.backend" for cls in classes):
            aliases.append(alias)
    return aliases
