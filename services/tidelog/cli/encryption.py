"""`erase`, `rewrap`, and the option that gives a command the keys of an application."""

from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, TypeAlias

import typer

from tidelog.cli.common import read_settings
from tidelog.cli.console import print_json, print_line, print_message, print_result
from tidelog.cli.exits import CommandFailed, ExitCode, UsageError
from tidelog.cli.loading import load_app
from tidelog.cli.options import ActorOption, AppArgument, JsonOption, TimeoutOption
from tidelog.runtime.connections import open_projection  # noqa: TID251
from tidelog.util.formatting import plural

if TYPE_CHECKING:
    from tidelog.app import App
    from tidelog.encryption import Encryption
    from tidelog.settings import Settings
    from tidelog.values.errors import ValueUnreadable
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
    """The settings and the encryption of the application that `--app` names. Without one, no encryption."""
    app = None if target is None else load_app(target, needs_jobs=False)
    return (read_settings(), None) if app is None else (app.settings, app.encryption)


async def decrypted(
    found: JobDiagnostics, encryption: Encryption | None, settings: Settings
) -> tuple[JobDiagnostics, list[ValueUnreadable]]:
    """Decrypt a job as far as the application has the keys. Also returns the errors for the rest."""
    from tidelog.client.sending.encoding import open_codec

    async with open_codec(encryption, settings) as codec:
        if codec.key is None:
            return found, []
        if found.archived is not None:
            record, errors = await codec.decode(found.archived.record, loads=False)
            return replace(found, archived=replace(found.archived, record=record)), [*errors.values()]
        if found.job is None:
            return found, []
        job, errors = await codec.decode(found.job, loads=False)
        if found.last_error is not None:
            last_error, of_traceback = await codec.decode(found.last_error, job)
            found, errors = replace(found, last_error=last_error), errors | of_traceback
        return replace(found, job=job), [*errors.values()]


async def erase(
    data_key: Annotated[str, typer.Argument(metavar="DATA_KEY", help="Name of the key, such as user-42.")],
    *,
    actor: ActorOption,
    app: AppOption = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Delete a data key, so that nobody can read what was encrypted with it. This cannot be undone.

    The audit records it, even if there is no such key: a lost key then counts as erased.
    --app is only needed if the application has its own store for data keys.
    """
    from tidelog.client.building.checking import check_actor, check_data_key
    from tidelog.client.sending.encoding import open_codec

    settings, encryption = settings_and_encryption(app)
    async with open_codec(encryption, settings) as codec:
        if not await codec.erase(check_data_key(data_key), check_actor(actor), timeout):
            hint = "" if app else " If the application has its own store for data keys, add --app MODULE:APP."
            raise CommandFailed(
                "NotFound",
                f"There is no data key {data_key!r}, or it is erased already. The erasure is recorded.{hint}",
            )
    print_result("Erased", {"data_key": data_key}, as_json=as_json)


async def rewrap(
    target: AppArgument,
    as_json: JsonOption = False,
    allow_unused_key: Annotated[
        bool,
        typer.Option(
            "--allow-unused-key",
            help="Go on even if nothing is encrypted with the current key yet, so that it cannot be checked. "
            "Back up the data keys first: a wrong key makes them unreadable.",
        ),
    ] = False,
) -> None:
    """Wrap all data keys with the application's current key, so that they no longer need an older one.

    Safe to repeat, even while jobs run. If the current key cannot decrypt what the installation has stored
    under its id, nothing changes. The exit code is 1 in that case, or if a data key cannot be unwrapped.
    """
    from tidelog.values.rotation import KeyNotProved, rewrap_all

    app = load_app(target)
    if app.encryption is None:
        raise UsageError(f"{target} has no encryption, so it has no keys to wrap with.")
    if app.encryption.store is not None:
        raise UsageError(f"{target} has its own store for data keys. Pass each of them through Keys.rewrap.")
    async with open_projection(app.settings) as projection:
        try:
            done = await rewrap_all(projection, app.encryption.keys, allow_unused_key=allow_unused_key)
        except KeyNotProved as error:
            raise CommandFailed("KeyNotProved", str(error)) from None
    if as_json:
        print_json(done)
    else:
        count = plural(done.rewrapped, "data key")
        print_line(f"Rewrapped {count} with key {done.key}; {done.unchanged:,} had it already.")
    if done.failed:
        print_message(f"tidelog: {plural(done.failed, 'data key')} cannot be unwrapped: {done.error}.")
        raise typer.Exit(ExitCode.FAILED)
