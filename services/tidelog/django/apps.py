"""Connects Tidelog with Django when that starts."""

import logging
from contextlib import AbstractContextManager, nullcontext
from importlib import import_module
from typing import TYPE_CHECKING, Any

from django.apps import AppConfig
from django.conf import settings
from django.core.checks import register
from django.db.models.signals import pre_migrate
from django.utils.log import RequireDebugTrue

from tidelog.django.checks import check_settings
from tidelog.django.configuration import DjangoProject
from tidelog.django.migrating import create_schemas
from tidelog.settings import use_project

if TYPE_CHECKING:
    from tidelog.app import App


class TidelogConfig(AppConfig):
    """The app `tidelog.django`."""

    name = "tidelog.django"
    label = "tidelog"
    default_auto_field = "django.db.models.BigAutoField"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        use_project(DjangoProject)  # not in `ready`: other apps may read the settings before that

    def ready(self) -> None:
        register(check_settings)
        pre_migrate.connect(create_schemas, sender=self)  # before, so that data migrations can enqueue
        backends = getattr(settings, "TASKS", {}).values()
        if any(str(backend.get("BACKEND")).startswith(f"{self.name}.") for backend in backends):
            import_module("tidelog.django.task_api")  # registers the checks of the backends

    def complete(self, app: App) -> None:
        """Import the project's handlers and add its tasks, for the command line and the deploy check."""
        from tidelog.django.completion import complete

        complete(app)

    def complete_in_thread(self, app: App) -> None:
        """The same for `running`, which tries again after `ProjectDatabaseFailed`."""
        from tidelog.django.completion import complete_in_thread

        complete_in_thread(app)

    def relaying(self, app: App) -> AbstractContextManager[None]:
        """Send the tasks that were left in the databases, if this application runs the project's tasks."""
        from tidelog.django.completion import has_tasks
        from tidelog.django.forwarding import relaying

        return relaying(app) if has_tasks(app) else nullcontext()

    def import_jobs(self) -> None:
        """Import the modules that declare jobs, so that a wire name finds its declaration."""
        from tidelog.django.discovery import importable_job_modules

        importable_job_modules()

    def project_apps(self) -> list[App]:
        """The project's applications, for the outbox."""
        from tidelog.django.project import project_apps

        return project_apps()

    def print_records_once(self) -> None:
        """Adapt Django's console handler to the logging of Tidelog's own processes."""
        for handler in logging.getLogger("django").handlers:
            if handler.name == "console" and RequireDebugTrue in map(type, handler.filters):
                handler.addFilter(_is_printed_nowhere_else)


def _is_printed_nowhere_else(_: logging.LogRecord) -> bool:
    """A log filter that drops Django's records if a console handler of the root logger will print them.

    With `DEBUG`, Django prints its own records and also propagates them, so they would appear twice.
    """
    is_console = (type(handler) is logging.StreamHandler for handler in logging.root.handlers)
    return not (logging.getLogger("django").propagate and any(is_console))
