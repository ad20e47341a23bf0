"""Finds the project's `App`, its handlers and its tasks."""

from __future__ import annotations

import logging
from functools import cache
from importlib import import_module
from pkgutil import resolve_name
from types import ModuleType
from typing import Final

from django.apps import apps
from django.conf import global_settings, settings
from django.urls import get_resolver
from django.utils.module_loading import import_string, module_has_submodule

from tidelog.app import App
from tidelog.django.configuration import configured
from tidelog.settings import SettingsError

logger = logging.getLogger("tidelog.django")

app: Final = App()
"""The project's application, unless it has created its own."""

_SHARED: Final = "tidelog.django:app"
_MODULES: Final = ("jobs", "tasks")
_TASK_MODULES: Final = ("django.tasks.base", "django_tasks.base")


@cache
def job_modules() -> list[ModuleType]:
    """Import the modules `jobs` and `tasks` of all installed apps."""
    return [
        import_module(f"{config.name}.{name}")
        for config in apps.get_app_configs()
        for name in _MODULES
        if module_has_submodule(config.module, name)
    ]


def project_target() -> str:
    """The project's application, as `MODULE:APP`: `TIDELOG["APP"]`, or the one that these modules use.

    Raises:
        SettingsError: they use several.
    """
    if (named := configured().get("app")) is not None:
        return named if ":" in named else ":".join(named.rsplit(".", 1))
    found = _found_apps()
    if len(found) > 1:
        raise SettingsError(
            f"The project has several applications: {', '.join(found.values())}. Use one everywhere, or "
            f'name the one that runs tasks and is the default of commands: TIDELOG = {{"APP": "MODULE:APP"}}.'
        )
    return next(iter(found.values()), _SHARED)


def project_app() -> App:
    """The application of `project_target`. Raises `SettingsError`."""
    target = project_target()
    try:
        found = resolve_name(target)
    except (ImportError, AttributeError, ValueError) as error:
        raise SettingsError(f'TIDELOG["APP"] is {target!r}, which cannot be imported: {error}.') from error
    if not isinstance(found, App):
        raise SettingsError(f'TIDELOG["APP"] is {target!r}, which is not a tidelog.App.')
    return found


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


def import_tasks() -> list[ModuleType]:
    """Import the modules that may declare tasks. Returns those of the apps; the others are views."""
    if getattr(settings, "ROOT_URLCONF", None):
        _ = get_resolver().url_patterns
    return job_modules()


@cache
def _found_apps() -> dict[App, str]:
    found: dict[App, str] = {}
    for module in job_modules():
        for name, value in vars(module).items():
            if issubclass(type(value), App):  # `isinstance` would evaluate Django's lazy objects
                found.setdefault(value, f"{module.__name__}:{name}")
    return found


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
