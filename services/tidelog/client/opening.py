"""Opens the clients of an application, with the log and the tables that its settings name."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from math import inf
from typing import NoReturn

from tidelog.client.building.catalog import Catalog
from tidelog.client.client import Client
from tidelog.client.methods.base import use_catalog
from tidelog.client.sending.connecting import Connecting
from tidelog.client.sending.exchange import Exchange
from tidelog.encryption import Encryption
from tidelog.log.address import open_log
from tidelog.log.port import Log, LogUnavailable
from tidelog.settings import Settings, current_project
from tidelog.util.together import meanwhile
from tidelog.values.data_keys import MemoryDataKeys
from tidelog_postgres.embedded import embedded_folder
from tidelog_postgres.errors import is_full
from tidelog_projections.projection import Projection


@asynccontextmanager
async def open_client(
    settings: Settings, catalog: Catalog, encryption: Encryption | None, *, require_log: bool
) -> AsyncIterator[Client]:
    """The client of `App.client`, which explains `require_log` and the errors."""
    log = None
    try:
        log = await open_log(settings.log, kafka=settings.kafka, create=False) if require_log else None
    except LogUnavailable as error:
        if not is_full(error):
            raise
    if log is None:
        async with connecting_client(settings, catalog, encryption, checks=True) as client:
            yield client
        return
    async with (
        log,
        Client.open(
            log,
            settings.topics,
            projection=lambda: Projection.connect(settings.postgres),
            encryption=encryption,
            large_values=settings,
            outboxes=settings.outboxes,
        ) as client,
    ):
        use_catalog(client, catalog)
        yield client


@asynccontextmanager
async def connecting_client(
    settings: Settings, catalog: Catalog, encryption: Encryption | None, *, checks: bool
) -> AsyncIterator[Client]:
    """A client that connects in the background. With `checks`, the refusal of its first try is raised."""

    @asynccontextmanager
    async def opened_log() -> AsyncIterator[Log]:
        async with await open_log(settings.log, kafka=settings.kafka, create=False) as log:
            yield log

    connecting = Connecting(exchange := Exchange(opened_log, settings.topics))
    async with (
        Client.using(
            exchange,
            connecting,
            projection=lambda: Projection.connect(settings.postgres),
            encryption=encryption,
            large_values=settings,
            outboxes=settings.outboxes,
        ) as client,
        meanwhile(connecting.run()),
    ):
        use_catalog(client, catalog)
        if checks:
            await connecting.check(answer_seconds(settings))
        yield client


def client_without_log(
    settings: Settings, encryption: Encryption | None
) -> AbstractAsyncContextManager[Client]:
    """A client for data keys. An application that uses an outbox need not be able to reach the log."""
    project = current_project()
    is_off_limits = project is not None and project.is_off_limits(settings.postgres)
    has_own_store = encryption is not None and encryption.store is not None
    return Client.using(
        Exchange(_no_log, settings.topics),
        settings.partitions,
        projection=lambda: Projection.connect(settings.postgres),
        encryption=encryption,
        key_store=MemoryDataKeys() if is_off_limits and not has_own_store else None,
    )


def answer_seconds(settings: Settings) -> float:
    """How long a start waits for a silent log before it continues. An embedded server is only slow."""
    return inf if embedded_folder(settings.log) else 3.0


def _no_log() -> NoReturn:
    raise RuntimeError("this client sends no commands")
