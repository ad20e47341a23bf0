"""Finds the project's `App`."""

import logging
from functools import cache
from pkgutil import resolve_name
from typing import Final

from tidelog.app import App
from tidelog.django.configuration import configured
from tidelog.django.discovery import import_job_modules
from tidelog.settings import SettingsError
from tidelog.util.redaction import DEFAULT_REDACTOR

_logger = logging.getLogger("tidelog.django")

app: Final = App()
"""The project's application, unless it has created its own."""

_SHARED: Final = "tidelog.django:app"


def project_target() -> str:
    """The project's application, as `MODULE:APP`: `TIDELOG["APP"]`, or the one in the modules of its apps.

    Raises:
        SettingsError: they use several, or one that may have it cannot be imported.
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
        cause = DEFAULT_REDACTOR(str(error))
        raise SettingsError(f'TIDELOG["APP"] is {target!r}, which cannot be imported: {cause}.') from error
    if not isinstance(found, App):
        raise SettingsError(f'TIDELOG["APP"] is {target!r}, which is not a tidelog.App.')
    return found


def project_apps() -> list[App]:
    """The one that `TIDELOG["APP"]` names, or else all in the project's modules. Raises `SettingsError`."""
    return [project_app()] if "app" in configured() else list(_found_apps())


@cache
def _found_apps() -> dict[App, str]:
    found: dict[App, str] = {}
    modules, failed = import_job_modules()
    for module in modules:
        for name, value in vars(module).items():
            if issubclass(type(value), App):  # `isinstance` would evaluate Django's lazy objects
                found.setdefault(value, f"{module.__name__}:{name}")
    for each in failed:
        # Falling back to the shared `App` could leave payloads unencrypted.
        if not found and each.may_have_app:
            raise SettingsError(
                f"{each} This process needs the module because it may have the project's App, with its "
                "settings and encryption."
            ) from each.error
    for each in failed:
        _logger.warning("%s Until then, workers do not start.", each)
    return found
