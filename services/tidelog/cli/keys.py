"""`tidelog keys`: lists the concurrency keys of a queue, and changes the controls of one."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from tidelog.cli.common import open_tables, read_settings
from tidelog.cli.console import format_time, print_json, print_message, print_result, print_table
from tidelog.cli.exits import UsageError
from tidelog.cli.options import ActorOption, JsonOption, TimeoutOption, duration_option
from tidelog.cli.queues import check_queue
from tidelog.runtime.connections import open_client
from tidelog.util.clock import wall_clock
from tidelog.util.formatting import span
from tidelog_events.identity import ALL_QUEUES, QueueName

if TYPE_CHECKING:
    from tidelog.settings import Settings
    from tidelog_events.key_controls import KeyControls
    from tidelog_projections.read.keys import KeyJobs


async def keys(
    actor: ActorOption,
    queue: Annotated[str | None, typer.Argument(metavar="QUEUE", help="Name of the queue.")] = None,
    all_queues: Annotated[
        bool, typer.Option("--all-queues", help="In place of QUEUE, for a pause that applies to all of them.")
    ] = False,
    key: Annotated[str | None, typer.Option("--key", metavar="KEY", help="Show or change this key.")] = None,
    pause: Annotated[bool, typer.Option("--pause", help="Start none of its jobs.")] = False,
    duration: Annotated[
        float | None, duration_option("--for", help="End the pause after this time: 90, 5m, 1h30m.")
    ] = None,
    resume: Annotated[bool, typer.Option("--resume", help="End its pause.")] = False,
    limit: Annotated[
        str | None, typer.Option(metavar="N|none", help="How many of its jobs may run at once.")
    ] = None,
    rate: Annotated[
        str | None, typer.Option(metavar="N/min|none", help="How many of its jobs may start.")
    ] = None,
    burst: Annotated[
        int | None, typer.Option(metavar="N", help="The same as `burst N` after the rate.")
    ] = None,
    weight: Annotated[
        str | None, typer.Option(metavar="N|none", help="Its share of the queue. Others have 1.")
    ] = None,
    top: Annotated[int, typer.Option(min=1, metavar="N", help="List at most so many keys.")] = 50,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """List the concurrency keys of a queue with their jobs and controls, or pause or limit one key.

    With `none`, the key gets the queue's limit or rate for each key again.
    """
    from tidelog.client.building import checking

    if all_queues == (queue is not None):
        raise UsageError("Name either a queue or --all-queues.")
    name = ALL_QUEUES if queue is None else checking.check_queue(queue)
    values = _values(limit, rate, burst, weight)
    if duration is not None and not pause:
        raise UsageError("--for needs --pause.")
    if not (pause or resume or values):
        await _list(read_settings(), name, key, top, as_json=as_json)
        return
    if key is None or (pause and resume):
        raise UsageError("Name the key with --key." if key is None else "Use either --pause or --resume.")
    if values and all_queues:
        raise UsageError("A limit, a rate or a weight applies to one queue. Name it.")
    settings, still = read_settings(), []
    async with open_client(settings) as client:
        if values:
            await client.set_key(name, key, **values, actor=actor, timeout=timeout)
        if pause:
            await client.pause_key(name, key, duration=duration, actor=actor, timeout=timeout)
        if resume:
            still = await client.resume_key(name, key, actor=actor, timeout=timeout)
    print_result(
        "Ok", {"queue": name, "key": key, **({"still_paused": still} if resume else {})}, as_json=as_json
    )
    if still:
        where = "all queues" if ALL_QUEUES in still else ", ".join(still)
        print_message(f"tidelog: the key has another pause, which still holds its jobs in {where}.")
    if not all_queues:
        await check_queue(settings, name)


def _values(limit: str | None, rate: str | None, burst: int | None, weight: str | None) -> dict[str, Any]:
    """The arguments of `set_key`."""
    values: dict[str, Any] = {}
    for name, text in (("limit", limit), ("weight", weight)):
        if text is not None:
            try:
                values[name] = None if text.lower() == "none" else int(text)
            except ValueError:
                raise UsageError(f"The {name} is {text!r}; it must be an integer or none.") from None
    if rate is not None:
        values["rate"] = None if rate.lower() == "none" else rate
    if burst is not None:
        if not values.get("rate"):
            raise UsageError("--burst needs a --rate.")
        values["rate"] += f" burst {burst}"
    return values


async def _list(settings: Settings, queue: QueueName, key: str | None, top: int, *, as_json: bool) -> None:
    from tidelog.admin.views import KeyView
    from tidelog_projections.read.keys import busiest_keys
    from tidelog_projections.read.queues import loads

    async with open_tables(settings, None if queue == ALL_QUEUES else queue) as projection:
        now = wall_clock()
        if queue != ALL_QUEUES and not await projection.read(loads, now, queue):
            raise UsageError(f"There is no queue {queue}. It appears when its first job is enqueued.")
        found = await projection.read(busiest_keys, queue, now, limit=top, key=key)
    if as_json:
        print_json({"keys": [KeyView.of(each) for each in found.keys], "total": found.total})
        return
    numbers = ("waiting", "due", "running", "longest wait")
    print_table(
        ("key", *numbers, "controls"),
        [
            (
                each.load.key,
                *(f"{number:,}" for number in (each.waiting, each.due, each.load.running)),
                "" if each.oldest_due is None else span(each.oldest_due, now),
                _controls(each),
            )
            for each in found.keys
        ],
        right=numbers,
    )
    if found.total > top:
        print_message(f"tidelog: these are {top:,} of {found.total:,} keys. For more, raise --top.")


def _controls(key: KeyJobs) -> str:
    from tidelog.admin.limit_texts import own_limits

    return ", ".join([*map(_pause, key.load.pauses), *own_limits(key.load.own)])


def _pause(pause: KeyControls) -> str:
    where = " in all queues" if pause.queue == ALL_QUEUES else ""
    until = "" if pause.paused_until is None else f" until {format_time(pause.paused_until)}"
    return f"paused{where} by {pause.paused_by or 'unknown'}{until}"
