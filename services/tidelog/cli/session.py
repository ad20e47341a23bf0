"""The settings, and connections to the log, to Postgres and to the engines."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from tidelog.cli.console import print_message
from tidelog_events.errors import TidelogError

if TYPE_CHECKING:
    from tidelog.client.client import Client
    from tidelog.log.port import Log
    from tidelog.settings import Settings
    from tidelog_events.identity import QueueName
    from tidelog_projections.projection import Projection


def read_settings() -> Settings:
    """The settings from the environment and `tidelog.toml`. Raises `SettingsError`."""
    from tidelog.settings import Settings

    return Settings()


def without_password(address: str) -> str:
    """The address of the log or of Postgres, for messages."""
    from tidelog_projections.address import shown

    return shown(address)


@asynccontextmanager
async def open_log(settings: Settings, *, create: bool = False) -> AsyncIterator[Log]:
    """Open the log. With `create`, a missing log in Postgres is created.

    Raises:
        LogNotFound: there is no log at the address.
        LogError: it cannot be opened.
    """
    from tidelog.log.address import open_log as open_address

    async with await open_address(settings.log, kafka=settings.kafka, create=create) as log:
        yield log


@asynccontextmanager
async def open_projection(settings: Settings, *, create: bool = False) -> AsyncIterator[Projection]:
    """Connect to Postgres. With `create`, a missing embedded server and the schema are created.

    Raises:
        ProjectionError, EmbeddedPostgresError: Postgres cannot be used.
    """
    from tidelog_projections.projection import Projection

    async with await Projection.connect(
        settings.postgres, migrate=create, history=settings.history, archive=settings.archive
    ) as projection:
        yield projection


@asynccontextmanager
async def open_client(settings: Settings, *, reads: bool = False) -> AsyncIterator[Client]:
    """Open a client. With `reads`, it can also read from Postgres. Errors include the address of the log."""
    from tidelog.client.client import Client
    from tidelog.client.errors import CommandRefused
    from tidelog_projections.projection import Projection

    projection = partial(Projection.connect, settings.postgres) if reads else None
    async with open_log(settings) as log:
        try:
            async with Client.open(log, settings.topics, projection=projection) as client:
                yield client
        except CommandRefused:
            raise
        except TidelogError as error:
            error.add_note(f"The log is {log.address}.")
            raise


async def catch_up(settings: Settings, projection: Projection, queue: QueueName | None) -> bool:
    """Wait until Postgres has caught up with the log, for one queue or for all.

    After two seconds, or without the log, it prints that the result may be outdated. Returns whether the log
    can be read.
    """
    from tidelog.inspection import wait_until_fresh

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
