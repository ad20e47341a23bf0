"""Loads the application that `MODULE:APP` names, or explains why it cannot be loaded."""

import logging
import os
import sys
import traceback
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, TracebackType
from typing import TYPE_CHECKING, Final

from tidelog.cli.exits import UsageError
from tidelog.util.redaction import DEFAULT_REDACTOR
from tidelog_events.errors import TidelogError

if TYPE_CHECKING:
    from tidelog.app import App
    from tidelog.settings import Project

logger = logging.getLogger("tidelog.cli")

_DJANGO_APP: Final = "tidelog.django"
_DJANGO_VARIABLE: Final = "DJANGO_SETTINGS_MODULE"
_TIDELOG: Final = str(Path(__file__).parents[1])


def load_app(target: str, *, needs_jobs: bool = True) -> App:
    """Import an application; the working directory is searched too.

    With `needs_jobs`, it gets the handlers and tasks of the Django project, if there is one.

    Raises:
        UsageError: there is no such module or name, it is not an `App`, or its import failed.
    """
    from tidelog.app import App
    from tidelog.settings import use_project

    module_name, colon, attribute = target.partition(":")
    if not (module_name and colon and attribute):
        raise UsageError(f"{target!r} must have the form MODULE:APP, for example shop.jobs:app.")
    if module_name.endswith(".py") or "/" in module_name:
        raise UsageError(
            f"{module_name!r} is a file. Use the module name instead, for example shop.jobs:app."
        )
    working_directory = _search_working_directory()
    use_project(django_project)
    try:
        found: object = _import(module_name)
    except ModuleNotFoundError as error:
        if error.name is not None and f"{module_name}.".startswith(f"{error.name}."):
            raise UsageError(
                f"There is no module {error.name!r} in {working_directory} or among the installed packages. "
                "Check the name and the working directory."
            ) from error
        raise UsageError(_import_failed(module_name, error)) from error
    except Exception as error:
        failed = UsageError(_import_failed(module_name, error))
        note_unread_project(failed)
        raise failed from error
    for name in attribute.split("."):
        if not hasattr(found, name):
            raise UsageError(
                f"The module {module_name!r} has no {attribute!r}.{_suggestion(module_name, App)}"
            )
        found = getattr(found, name)
    if not isinstance(found, App):
        raise UsageError(
            f"{target} is of type {type(found).__name__}, not a tidelog.App.{_suggestion(module_name, App)}"
        )
    if django_project() is not None:
        _set_up_django(found if needs_jobs else None)
    return found


def refuse_gevent() -> None:
    """Raise `UsageError` if threads are greenlets, which cannot each run an event loop."""
    from tidelog.util.threads import patching_gevent

    if (gevent := patching_gevent()) is not None and gevent.monkey.is_module_patched("threading"):
        raise UsageError(
            "Workers and observers need real threads, so move gevent's `monkey.patch_all()` into a module "
            "that only your web server imports."
        )


def django_project() -> Project | None:
    """The project that `DJANGO_SETTINGS_MODULE` names, if it has Tidelog's app.

    It is only called when the settings are needed: an application may prepare the environment before.
    """
    name = os.environ.get(_DJANGO_VARIABLE)
    loaded = getattr(sys.modules.get("django.conf"), "settings", None)
    is_loaded = loaded is not None and loaded.configured
    if name == "" or not (is_loaded or (name and find_spec("django") and _load_django_settings(name))):
        return None
    if not any(app.startswith(_DJANGO_APP) for app in sys.modules["django.conf"].settings.INSTALLED_APPS):
        return None
    project: Project = import_module(f"{_DJANGO_APP}.configuration").DjangoProject()
    return project


def note_unread_project(error: TidelogError) -> None:
    """Add a note if the working directory has a Django project, whose settings this command did not read."""
    try:
        script = Path("manage.py").read_bytes()
    except OSError:
        return
    if _DJANGO_VARIABLE not in os.environ and _DJANGO_VARIABLE.encode() in script:
        error.add_note(
            "The settings of the Django project in this folder were not read. If it has the app "
            f"{_DJANGO_APP}, run `python manage.py tidelog …`, or set {_DJANGO_VARIABLE}."
        )


def ignore_django_project() -> None:
    """Hide the Django project from this process and its children.

    Otherwise a demonstration would take the jobs from the project's outbox.
    """
    from tidelog.settings import use_project

    if _DJANGO_VARIABLE in os.environ:
        os.environ[_DJANGO_VARIABLE] = ""
        use_project(django_project)


@cache
def _load_django_settings(name: str) -> bool:
    """A failure is only logged: commands that need no project have always ignored the variable."""
    _search_working_directory()
    try:
        _ = import_module("django.conf").settings.INSTALLED_APPS
    except Exception as error:  # noqa: BLE001  the settings are the application's code
        logger.warning("%s is ignored. %s", _DJANGO_VARIABLE, _import_failed(name, error))
        return False
    return True


def _set_up_django(app: App | None) -> None:
    try:
        apps = import_module("django.apps").apps
        if not apps.ready:
            import_module("django").setup()
        if app is not None:
            config = apps.get_app_config("tidelog")
            config.complete(app)
            config.print_records_once()
    except TidelogError:
        raise
    except Exception as error:
        raise UsageError(_import_failed("the Django project", error)) from error


def _search_working_directory() -> str:
    working_directory = str(Path.cwd())
    if working_directory not in sys.path:
        sys.path.insert(0, working_directory)
    return working_directory


def _import(module_name: str) -> ModuleType:
    """Import a module. If it needs Django's models, and has not set Django up itself, do that first."""
    try:
        return import_module(module_name)
    except Exception as error:
        exceptions = sys.modules.get("django.core.exceptions")
        if exceptions is None or not isinstance(error, exceptions.AppRegistryNotReady):
            raise
    import_module("django").setup()
    return import_module(module_name)


def _import_failed(module_name: str, error: Exception) -> str:
    where = _place(error.__traceback__)
    return f"Importing {module_name!r} failed{where}: {type(error).__name__}: {DEFAULT_REDACTOR(str(error))}"


def _place(trace: TracebackType | None) -> str:
    """The line that caused the error: the last one outside of Tidelog, if there is one."""
    frames = [
        frame
        for frame in traceback.extract_tb(trace)
        if not frame.filename.startswith(("<frozen ", __file__))
    ]
    frames = [frame for frame in frames if not frame.filename.startswith(_TIDELOG)] or frames
    return f" ({frames[-1].filename}, line {frames[-1].lineno})" if frames else ""


def _suggestion(module_name: str, wanted: type) -> str:
    module = sys.modules.get(module_name)
    apps = [name for name, value in vars(module).items() if isinstance(value, wanted)] if module else []
    return f" Did you mean {' or '.join(f'{module_name}:{name}' for name in apps)}?" if apps else ""
