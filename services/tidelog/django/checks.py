"""The system checks of the settings. They do not connect."""

from django.apps import apps
from django.core import checks

from tidelog.django.configuration import excluded_apps
from tidelog.handler.queue_limits import LimitRegistry
from tidelog.handler.signature import DefinitionError
from tidelog.settings import Settings, SettingsError


def check_settings(**_: object) -> list[checks.CheckMessage]:
    """Report settings that are wrong."""
    try:
        Settings()
        excluded = excluded_apps()
        LimitRegistry().with_project()
    except DefinitionError as error:
        return [checks.Error(f'TIDELOG["QUEUES"] is wrong. {error}', id="tidelog.E001")]
    except SettingsError as error:
        return [checks.Error(str(error), id="tidelog.E001")]
    return [
        checks.Warning(
            f'TIDELOG["EXCLUDE_APPS"] has {name!r}, which is not the module of an installed app.',
            id="tidelog.W002",
        )
        for name in excluded
        if not apps.is_installed(name)
    ]
