"""Creates and upgrades Tidelog's schemas in `manage.py migrate`."""

import asyncio
import sys
from typing import Any, TextIO

from django.core.management import CommandError
from django.db import DEFAULT_DB_ALIAS, connections

from tidelog.app import known_settings
from tidelog.django.configuration import (
    address_of,
    database_name,
    is_in_databases,
    is_testing,
    outbox_aliases,
    table_aliases,
)
from tidelog.log.port import LogError
from tidelog.settings import Settings
from tidelog_events.errors import TidelogError
from tidelog_postgres.errors import ProjectionUnavailable
from tidelog_postgres.unrecorded import unrecorded


def create_schemas(*, using: str, verbosity: int = 1, stdout: TextIO | None = None, **_: object) -> None:
    """Do what `tidelog init` does with the first database, and create the outbox of the one that is migrated.

    A database that can have no outbox gets a table for tasks instead. A migration would come too late for the
    data migrations of other apps, and routers could keep it from a database.

    Tests change only the database that is migrated: the others may not be test databases.
    """
    from tidelog.django.project import project_app
    from tidelog.django.task_table import create_table

    if is_testing():
        _disconnect_before_drop(connections[using].creation)
    settings = None
    try:
        # Not `App.settings`, which would keep the names that databases have before the tests rename them.
        aliases, settings = outbox_aliases(), known_settings(project_app()) or Settings()
        if using in table_aliases() and not is_testing():
            create_table(using)
        is_first = using == (aliases or [DEFAULT_DB_ALIAS])[0]
        is_installed = is_first and (not is_testing() or is_in_databases(settings))
        if is_installed:
            from tidelog.cli.admin import initialise

            result = asyncio.run(initialise(settings))
            if verbosity:
                (stdout or sys.stdout).write(f"Tidelog's schemas are up to date in {result.postgres}\n")
        if using in aliases and not (is_installed and address_of(using) == settings.postgres):
            _create_outbox(using, settings)
    except TidelogError as error:
        is_unreachable = isinstance(error, LogError | ProjectionUnavailable)
        origin = _origin(using, settings) if is_unreachable and settings is not None else ""
        raise CommandError(f"Tidelog: {error}{origin}") from error


def _origin(alias: str, settings: Settings) -> str:
    """A note for a connection error, if the address comes from `DATABASES` and not from a variable."""
    if alias not in outbox_aliases() or address_of(alias) not in (settings.postgres, *settings.outbox):
        return ""
    setting = "POSTGRES" if address_of(alias) == settings.postgres else "OUTBOX"
    return (
        f"\nTidelog opens its own connections to DATABASES[{alias!r}]. Of the ENGINE "
        f"{connections[alias].settings_dict['ENGINE']} it uses only get_connection_params(). If that is not "
        f'enough to connect, set TIDELOG["{setting}"] to an address of this database.'
    )


def _disconnect_before_drop(creation: Any) -> None:
    """Close the client before Django drops a test database, which Postgres refuses while it is connected.

    Django sends no signal before the drop, so this function wraps `destroy_test_db`.
    """
    from tidelog.django.project import project_app

    def destroy_test_db(*args: Any, **options: Any) -> None:
        project_app().sync_client().close()
        type(creation).destroy_test_db(creation, *args, **options)

    creation.destroy_test_db = destroy_test_db


def _create_outbox(alias: str, settings: Settings) -> None:
    from tidelog.log.postgres.outbox import Outbox

    address = address_of(alias)

    async def create(address: str) -> None:
        async with await Outbox.open(address, settings.topics.commands, create=True):
            pass

    if is_testing() or address in settings.outbox:
        asyncio.run(create(address))
        return
    # The settings have another address with the name of this database.
    for other in settings.outbox:
        if database_name(other) == database_name(address):
            asyncio.run(create(other))
    with unrecorded(), connections[alias].cursor() as cursor:
        cursor.execute("SELECT to_regnamespace('tidelog') IS NULL")
        if cursor.fetchone()[0]:
            raise CommandError(
                f"Tidelog: the database {alias!r} has the same name as another one in Tidelog's settings, "
                "and was taken for it. Add its address to TIDELOG_OUTBOX."
            )
