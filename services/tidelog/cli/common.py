"""What commands share: the settings, addresses for messages, and the wait for current tables."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidelog.cli.console import print_message
from tidelog.runtime.connections import open_log
from tidelog_events.errors import TidelogError

if TYPE_CHECKING:
    from tidelog.settings import Settings
    from tidelog_events.identity import QueueName
    from tidelog_projections.projection import Projection


def read_settings() -> Settings:
    """The settings from the environment, `tidelog.toml` and a Django project. Raises `SettingsError`."""
    from tidelog.cli.loading import django_project
    from tidelog.settings import Settings, use_project

    use_project(django_project)
    return Settings()


def without_password(address: str) -> str:
    """The address of the log or of Postgres, for messages."""
    from tidelog_projections.postgres.address import shown

    return shown(address)


async def catch_up(settings: Settings, projection: Projection, queue: QueueName | None) -> bool:
    """Wait until Postgres has caught up with the log, for one queue or for all.

    After two seconds, or without the log, it prints that the result may be outdated. Returns whether the log
    can be read.
    """
    from tidelog.inspection.lag import wait_until_fresh

    try:
        async with open_log(settings) as log:
            behind = await wait_until_fresh(log, settings.topics.transitions, projection, queue)
    except TidelogError as error:
        print_message(f"tidelog: the result may be outdated, because the log cannot be read: {error}")
        return False
    if behind:
        print_message(
            "tidelog: the result may be outdated: Postgres is behind the log "
            f"{without_password(settings.log)} (partitions: {', '.join(map(str, behind))}). Check that "
            "`tidelog projector` runs."
        )
    return True
