"""The one setting that a harness follows."""

from __future__ import annotations

from typing import Any

from pydantic import ValidationError
from pydantic_settings import BaseSettings

from tidelog.app import App
from tidelog.settings import Duration, Settings
from tidelog_events.instants import Micros, from_seconds


class _RememberOnly(BaseSettings):
    """Tests often run where other settings are wrong, such as the path of a certificate."""

    model_config = Settings.model_config

    remember: Duration = Settings.model_fields["remember"].default

    @classmethod
    def settings_customise_sources(cls, *arguments: Any, **sources: Any) -> Any:
        return Settings.settings_customise_sources(*arguments, **sources)


def remember_of(app: App) -> Micros:
    """`TIDELOG_REMEMBER` of an application. Raises `SettingsError` if it is wrong."""
    settings = app._settings  # noqa: SLF001  the property would read all settings, and keep them
    try:
        return from_seconds((settings or _RememberOnly()).remember)
    except ValidationError:
        return from_seconds(Settings().remember)  # raises the error that names the variable
