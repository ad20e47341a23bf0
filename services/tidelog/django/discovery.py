"""Imports the modules `jobs` and `tasks` of the installed apps.

Reusable apps often have a `tasks` module for Celery, which fails to import without it. Only a process that
runs or checks jobs needs all modules. Others look for the `App`, and can do without some.
"""

import asyncio
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Final

from django.apps import apps
from django.conf import settings
from django.db import Error
from django.urls import get_resolver
from django.utils.module_loading import module_has_submodule

from tidelog.django.configuration import excluded_apps
from tidelog.settings import SettingsError
from tidelog.util.redaction import DEFAULT_REDACTOR
from tidelog_events.errors import TidelogError

_MODULES: Final = ("jobs", "tasks")
_PACKAGE_FOLDERS: Final = frozenset({"site-packages", "dist-packages"})
_NAMES_OF_AN_APP: Final = frozenset({"tidelog", "App", "app", "job", "observer", "schedule"})
"""Code that creates an `App`, or declares something with one, has one of these names."""

_first_errors: Final[dict[str, Exception]] = {}
"""The first error of each module. A second import may fail just because the first declared some jobs."""


@dataclass(frozen=True, slots=True)
class FailedImport:
    """A module of an installed app that raised when it was imported."""

    app: str
    module: str
    error: Exception

    @property
    def may_have_app(self) -> bool:
        """Whether the module might define or use the project's `App`.

        This is ruled out only for an installed package whose traceback mentions no `App` in any frame. A
        module of the project itself could obtain the `App` under any name, in a line that was not reached.
        """
        frames = [frame for frame, _ in traceback.walk_tb(self.error.__traceback__)]
        names = {name.partition(".")[0] for frame in frames for name in frame.f_code.co_names}
        files = [
            frame.f_code.co_filename for frame in frames if frame.f_globals.get("__name__") == self.module
        ]
        is_installed = bool(files) and not _PACKAGE_FOLDERS.isdisjoint(Path(files[0]).parts)
        return not is_installed or not names.isdisjoint(_NAMES_OF_AN_APP)

    def __str__(self) -> str:
        frames = traceback.extract_tb(self.error.__traceback__)
        last = next((frame for frame in reversed(frames) if frame.name == "<module>"), None)
        place = "" if last is None else f" ({last.filename}, line {last.lineno})"
        return (
            f"Importing {self.module!r} failed{place}: {type(self.error).__name__}: "
            f"{DEFAULT_REDACTOR(str(self.error))}. If the app has no tasks or jobs for Tidelog, set "
            f'TIDELOG = {{"EXCLUDE_APPS": ["{self.app}"]}}.'
        )


def import_job_modules() -> tuple[list[ModuleType], list[FailedImport]]:
    """The modules that can be imported, and the others."""
    modules, failed, excluded = [], [], excluded_apps()
    for config in apps.get_app_configs():
        for name in () if config.name in excluded else _MODULES:
            if module_has_submodule(config.module, name):
                path = f"{config.name}.{name}"
                try:
                    with _outside_event_loop():
                        modules.append(import_module(path))
                except Exception as error:  # noqa: BLE001  the modules are the project's code
                    failed.append(FailedImport(config.name, path, _cause_of_failure(path, error)))
    return modules, failed


@contextmanager
def _outside_event_loop() -> Iterator[None]:
    """An async enqueue may import a module that queries the database, which Django refuses in a running loop.

    Waiting for a thread instead would deadlock if the caller is one of these modules.
    """
    loop = asyncio._get_running_loop()  # noqa: SLF001
    asyncio._set_running_loop(None)  # noqa: SLF001
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)  # noqa: SLF001


@cache
def importable_job_modules() -> list[ModuleType]:
    """The modules that can be imported. A worker has already checked that all of them can."""
    return import_job_modules()[0]


def _cause_of_failure(module: str, error: Exception) -> Exception:
    """The first error of a module, unless that was a failed query, and the module has now got further."""
    first = _first_errors.setdefault(module, error)
    if database_error(first) is not None and not isinstance(error, TidelogError):
        _first_errors[module] = error
    return _first_errors[module]


def database_error(error: BaseException | None) -> BaseException | None:
    """The error of Django's database that has caused an error, if there is one."""
    while error is not None and not isinstance(error, Error):
        error = error.__cause__
    return error


def import_views() -> None:
    """Import the project's URLs, and so its views, which may declare tasks and jobs."""
    if getattr(settings, "ROOT_URLCONF", None):
        _ = get_resolver().url_patterns


def all_job_modules() -> list[ModuleType]:
    """All modules. Raises `SettingsError` if one cannot be imported, because its jobs would not run."""
    modules, failed = import_job_modules()
    if failed:
        errors = [each.error for each in failed]
        cause = next(filter(database_error, errors), errors[0])  # a failed query is worth another try
        raise SettingsError("\n".join(map(str, failed))) from cause
    return modules
