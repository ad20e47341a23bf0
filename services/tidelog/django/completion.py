"""Completes an `App` with the project's handlers and tasks, before it runs jobs."""

from __future__ import annotations

import logging
from typing import Final

from django.conf import global_settings, settings
from django.utils.module_loading import import_string

from tidelog.app import App
from tidelog.django.project import job_modules, project_app

logger = logging.getLogger("tidelog.django")

_TASK_MODULES: Final = ("django.tasks.base", "django_tasks.base")


def complete(loaded: App) -> None:
    """Import all handlers. If this is the project's application, add the tasks of `django.tasks` to it."""
    job_modules()
    if (path := _task_without_setting()) is not None:
        logger.warning(
            "Tasks such as %s run at once in the process that enqueues them, because TASKS is not set. To "
            'run them as jobs, set TASKS = {"default": {"BACKEND": "tidelog.django.Backend"}}.',
            path,
        )
    if (aliases := _backend_aliases()) and loaded is project_app():
        from tidelog.django.task_jobs import add_tasks

        add_tasks(loaded, aliases)


def _task_without_setting() -> str | None:
    """The path of a task, if the project has not set `TASKS`. django-tasks need not be installed."""
    default = getattr(global_settings, "TASKS", None)
    if getattr(settings, "TASKS", default) is not default:
        return None
    values = (value for module in job_modules() for value in vars(module).values())
    tasks = (
        value
        for value in values
        if any(cls.__name__ == "Task" and cls.__module__ in _TASK_MODULES for cls in type(value).__mro__)
    )
    return next((task.module_path for task in tasks), None)


def _backend_aliases() -> list[str]:
    """Those of Tidelog's backend and its subclasses. Without one, django-tasks need not be installed."""
    return [
        alias
        for alias, backend in getattr(settings, "TASKS", {}).items()
        if any(
            cls.__module__ == "tidelog.django.backend" for cls in import_string(backend["BACKEND"]).__mro__
        )
    ]
