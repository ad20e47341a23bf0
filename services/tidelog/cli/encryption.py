"""`erase`, `rewrap`, and the option that gives a command the keys of an application."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, TypeAlias

import typer

from tidelog.cli.common import read_settings
from tidelog.cli.console import print_json, print_line, print_message, print_result
from tidelog.cli.exits import CommandFailed, ExitCode, UsageError
from tidelog.cli.loading import load_app
from tidelog.cli.options import AppArgument, JsonOption, TimeoutOption
from tidelog.formatting import plural
from tidelog.runtime.connections import open_projection

if TYPE_CHECKING:
    from tidelog.app import App
    from tidelog.encryption import Encryption
    from tidelog.settings import Settings
    from tidelog_projections.read.diagnostics import JobDiagnostics

AppOption: TypeAlias = Annotated[
    str | None,
    typer.Option("--app", metavar="MODULE:APP", help="Use the keys and the settings of this application."),
]


def settings_and_app(target: str | None) -> tuple[Settings, App | None]:
    """The application that `--app` names, if any, and the settings to use."""
    app = None if target is None else load_app(target)
    return read_settings() if app is None else app.settings, app


def settings_and_encryption(target: str | None) -> tuple[Settings, Encryption | None]:
    """Those of the application that `--app` names. Without it, there is no encryption."""
    settings, app = settings_and_app(target)
    return settings, None if app is None else app.encryption


async def decrypted(
    found: JobDiagnostics, encryption: Encryption | None, settings: Settings
) -> JobDiagnostics:
    """A job with its values and its traceback decrypted, as far as the application has the keys."""
    from tidelog.client.encrypting import open_cipher

    async with open_cipher(encryption, settings.postgres) as cipher:
        if cipher is None:
            return found
        readable = cipher.readable
        if found.archived is not None:
            return replace(
                found, archived=replace(found.archived, record=await readable(found.archived.record))
            )
        return replace(
            found, job=await readable(found.job), last_error=await readable(found.last_error, found.job)
        )


async def erase(
    data_key: Annotated[str, typer.Argument(metavar="DATA_KEY", help="Name of the key, such as user-42.")],
    app: AppOption = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Delete a data key, so that nobody can read what was encrypted with it. This cannot be undone.

    --app is only needed if the application has its own store for data keys.
    """
    from tidelog.client.checking import check_data_key
    from tidelog.client.encrypting import open_key_store
    from tidelog.encryption import cipher

    settings, encryption = settings_and_encryption(app)
    async with open_key_store(encryption, settings.postgres) as store:
        if not await cipher.erase(store, check_data_key(data_key), timeout):
            hint = "" if app else " If the application has its own store for data keys, add --app MODULE:APP."
            raise CommandFailed(
                "NotFound", f"There is no data key {data_key!r}, or it is erased already.{hint}"
            )
    print_result("Erased", {"data_key": data_key}, as_json=as_json)


async def rewrap(target: AppArgument, as_json: JsonOption = False) -> None:
    """Wrap all data keys with the application's current key, so that they no longer need an older one.

    Safe to repeat, also while jobs run. Exits with 1 if the application lacks the key of a data key.
    """
    from tidelog.encryption.rotation import rewrap_all

    app = load_app(target)
    if app.encryption is None:
        raise UsageError(f"{target} has no encryption, so it has no keys to wrap with.")
    if app.encryption.store is not None:
        raise UsageError(f"{target} has its own store for data keys. Pass each of them through Keys.rewrap.")
    async with open_projection(app.settings) as projection:
        done = await rewrap_all(projection, app.encryption.keys)
    if as_json:
        print_json(done)
    else:
        count = plural(done.rewrapped, "data key")
        print_line(f"Rewrapped {count} with key {done.key}; {done.unchanged:,} had it already.")
    if done.failed:
        print_message(f"tidelog: {plural(done.failed, 'data key')} cannot be unwrapped: {done.error}.")
        raise typer.Exit(ExitCode.FAILED)
