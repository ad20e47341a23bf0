"""`tidelog remove-tenant`: shows the plan, asks, removes the tenant, and says what is left of it."""

import asyncio
import sys
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidelog.cli.common import read_settings
from tidelog.cli.console import print_json, print_line, print_message
from tidelog.cli.exits import CommandFailed, UsageError
from tidelog.cli.options import ActorOption, JsonOption, duration_option
from tidelog.cli.progress import ProgressBar
from tidelog.runtime.connections import open_client
from tidelog.util.formatting import first_few, plural
from tidelog.util.shell import suggest

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from tidelog.client.client import Client
    from tidelog.client.removal.outcome import TenantRemoval

_WAITS: Final = {"cancel": "Waiting for handlers to stop", "undo": "Waiting for undos"}


async def remove_tenant(
    key: Annotated[str, typer.Argument(metavar="KEY", help="The tenant's concurrency key.")],
    actor: ActorOption,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be removed.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for a confirmation.")] = False,
    timeout: Annotated[
        float,
        duration_option(
            minimum=0.1, help="Seconds to wait for a reply, for handlers to stop, and for the next undo."
        ),
    ] = 60.0,
    as_json: JsonOption = False,
) -> None:
    """End and delete the jobs, schedules and controls of a concurrency key, in all queues. Safe to repeat.

    It suspends the key, cancels its jobs, lets their undos finish, and purges them, together with what they
    have started without a key. Stop enqueueing for the tenant first. The log and the archive keep the
    payloads: see `tidelog erase`.
    """
    async with open_client(read_settings(), reads=True) as client:
        make_plan = partial(client.remove_tenant, key, dry_run=True, timeout=timeout)
        if not dry_run and not yes:
            await _confirm(await make_plan())
        result = await (make_plan() if dry_run else _remove(client, key, actor, timeout))
    if not result.is_known:
        problem = f"The key {key!r} has no job, schedule, control or usage, and was never removed."
        raise CommandFailed("NotFound", f"{problem} Check its spelling.")
    if as_json:
        print_json({**asdict(result), "found": result.found})
        return
    for line in (*_describe(result), *result.remains):
        print_line(line)


async def _confirm(plan: TenantRemoval) -> None:
    """Show a plan that would remove something, and raise unless the user agrees."""
    if not plan.found:
        return
    for line in _describe(plan):
        print_message(line)
    if not sys.stdin.isatty():
        raise UsageError("Nothing was done. To remove the tenant without a terminal, add --yes.")
    print_message(f"Remove the tenant {plan.key!r}? This cannot be undone. [y/N]")
    if (await _read_line()).strip().lower() not in {"y", "yes"}:
        raise CommandFailed("Aborted", "Nothing was done.")


async def _read_line() -> str:
    """The event loop keeps running meanwhile, since it handles Ctrl-C and serves the connections."""
    loop = asyncio.get_running_loop()
    is_typed = asyncio.Event()
    loop.add_reader(sys.stdin, is_typed.set)
    try:
        await is_typed.wait()
    finally:
        loop.remove_reader(sys.stdin)
    return sys.stdin.readline()


async def _remove(client: Client, key: str, actor: str, timeout: float) -> TenantRemoval:
    """Remove the tenant, and show the progress on a terminal."""

    def show(so_far: TenantRemoval) -> None:
        if so_far.waiting_for:
            bar.show(_WAITS[so_far.phase], so_far.waiting_for, None)
        elif so_far.phase == "cancel":
            bar.show("Cancel", so_far.cancelled, max(so_far.unfinished, so_far.cancelled))
        elif so_far.phase == "purge":
            bar.show("Purge", so_far.purged, max(sum(so_far.jobs.values()), so_far.purged))

    try:
        with ProgressBar("jobs") as bar:
            bar.show("Counting", 0, None)
            return await client.remove_tenant(key, actor=actor, on_progress=show, timeout=timeout)
    except asyncio.CancelledError as error:  # Ctrl-C or SIGTERM
        notes = getattr(error, "__notes__", ["Repeat the removal to continue it."])
        print_message(" ".join(["tidelog: Interrupted.", *notes]))
        raise


def _describe(removal: TenantRemoval) -> Iterator[str]:
    """A plan or a result, in sentences."""
    if not removal.found:
        yield f"The tenant {removal.key!r} has no job, schedule or control left."
    elif removal.phase == "plan":
        yield from _describe_plan(removal)
    else:
        yield (
            f"Removed the tenant {removal.key!r}: {plural(len(removal.schedules), 'schedule')} removed, "
            f"{plural(removal.cancelled, 'job')} cancelled, and {plural(removal.purged, 'job')} purged."
        )
    yield from _describe_others(removal)


def _describe_plan(plan: TenantRemoval) -> Iterator[str]:
    yield f"Removing the tenant {plan.key!r} would:"
    if plan.schedules:
        yield f"- remove {plural(len(plan.schedules), 'schedule')}: {first_few(plan.schedules)}"
    if plan.jobs:
        by_queue = ", ".join(f"{count:,} in {queue}" for queue, count in plan.jobs.items())
        yield f"- end {plural(plan.unfinished, 'unfinished job')}, and run all pending undos"
        yield f"- purge {plural(sum(plan.jobs.values()), 'job')}: {by_queue}"
    if plan.controls:
        queues = ["all queues" if queue == "*" else queue for queue in plan.controls]
        yield f"- end its pauses, limits, rates and weights in: {', '.join(queues)}"


def _describe_others(removal: TenantRemoval) -> Iterator[str]:
    from tidelog.client.removal.tenant import Tenant

    if removal.cancelled_children:
        yield f"Jobs without its key that end with their callers: {_named(removal.cancelled_children)}."
    if removal.released:
        yield f"Jobs without its key that stop waiting for its jobs: {_named(removal.released)}."
    if removal.kept:
        yield f"Jobs that stay until the jobs of others no longer need them: {_named(removal.kept)}."
    if removal.other_keys:
        started, undoing = ("=".join(tag) for tag in Tenant(removal.key).tags)
        yield (
            f"Jobs that it has started with other keys, which stay: {_named(removal.other_keys)}. To remove "
            f"them, run {suggest('cancel', tag=started)}, and after their undos "
            f"{suggest('purge', tag=started)} and {suggest('purge', tag=undoing)}."
        )
    for schedule_id in removal.other_schedules:
        yield f"A schedule that it has put with another key stays: see {suggest('unschedule', schedule_id)}."


def _named(job_ids: Sequence[str]) -> str:
    from tidelog.client.removal.outcome import MAX_NAMED

    return first_few(job_ids) + (" at least" if len(job_ids) >= MAX_NAMED else "")
