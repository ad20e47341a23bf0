"""Finds the project's `App`, and the modules that declare its jobs."""

from __future__ import annotations

from functools import cache
from importlib import import_module
from pkgutil import resolve_name
from types import ModuleType
from typing import Final

from django.apps import apps
from django.utils.module_loading import module_has_submodule

from tidelog.app import App
from tidelog.django.configuration import configured
from tidelog.settings import SettingsError

app: Final = App()
"""The project's application, unless it has created its own."""

_SHARED: Final = "tidelog.django:app"
_MODULES: Final = ("jobs", "tasks")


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


@cache
def _found_apps() -> dict[App, str]:
    found: dict[App, str] = {}
    for module in job_modules():
        for name, value in vars(module).items():
            if issubclass(type(value), App):  # `isinstance` would evaluate Django's lazy objects
                found.setdefault(value, f"{module.__name__}:{name}")
    return found
