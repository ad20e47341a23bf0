"""The commands that list, pause and limit queues."""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidelog.cli.common import current_state, lazy_log, open_reads, open_tables, read_settings
from tidelog.cli.console import console, print_json, print_message, print_result, print_table
from tidelog.cli.exits import UsageError
from tidelog.cli.options import (
    ActorOption,
    JsonOption,
    QueueArgument,
    QueueOrJobArgument,
    TimeoutOption,
    duration_option,
)
from tidelog.runtime.connections import open_client
from tidelog.util.formatting import seconds
from tidelog_events.errors import TidelogError
from tidelog_events.fields import InvalidValue, read_fields
from tidelog_events.identity import QueueName
from tidelog_events.instants import SECOND
from tidelog_events.limits import LimitName, LimitValue, Rate
from tidelog_events.spellings import rate_fields, spell_rate

if TYPE_CHECKING:
    from tidelog.admin.views import QueueView
    from tidelog.settings import Settings

_CHECK_SECONDS: Final = 5.0
"""How long a command looks for the workers of its queue. It needs no Postgres otherwise."""
_SWITCH: Final = {"on": True, "true": True, "off": False, "false": False}

PerKeyOption = Annotated[
    bool, typer.Option("--per-key", help="Limit the jobs with the same concurrency key instead.")
]


async def queues(as_json: JsonOption = False) -> None:
    """List queues with the number of jobs in each state, and their declared and overridden limits."""
    from tidelog.admin.limit_texts import limit_texts
    from tidelog.admin.views import QueueView

    settings = read_settings()
    async with open_tables(settings) as projection:
        loads = await projection.queues()
    found = [QueueView.of(queue) for queue in loads]
    if as_json:
        print_json({"queues": found})
        return
    from tidelog_events.states import JobState

    states = [state.value for state in JobState]
    print_table(
        ("queue", "partition", "paused", *states),
        [
            (
                queue.queue,
                str(queue.partition),
                _pause_of(queue) if queue.paused else "",
                *(str(queue.depths[state]) for state in states),
            )
            for queue in found
        ],
        right=("partition", *states),
    )
    limits = [
        (load.settings.queue, text.name.value, text.in_effect, text.declared, text.give_up or "")
        for load in loads
        for text in limit_texts(load.settings)
    ]
    for load in loads:
        if (retention := load.settings.declared.retention_seconds) is not None:
            kept = seconds(retention / SECOND)
            limits.append((load.settings.queue, "retention", kept, kept, ""))
    if limits:
        console().print()
        print_table(("queue", "limit", "in effect", "declared", "to end the override"), limits)


def _pause_of(queue: QueueView) -> str:
    return f"by {queue.paused_by or 'unknown'}{f' until {queue.paused_until}' if queue.paused_until else ''}"


async def check_queue(settings: Settings, queue: str) -> None:
    """Print a message if no worker serves the queue, because its name may be wrong."""
    with suppress(TidelogError, TimeoutError):  # the command itself has succeeded
        async with asyncio.timeout(_CHECK_SECONDS):
            if await _lacks_workers(settings, QueueName(queue)):
                print_message(f"tidelog: no worker serves the queue {queue}. Is the name right?")


async def _lacks_workers(settings: Settings, queue: QueueName) -> bool:
    from tidelog.client.freshness import Writes
    from tidelog.inspection.lag import FRESH_SECONDS
    from tidelog.inspection.roster import verified
    from tidelog.util.clock import wall_clock
    from tidelog_events.identity import partition_of

    async with lazy_log(settings) as lazy, open_reads(settings, lazy, retries=False) as reads:
        stored = await (await reads.showing(Writes.NONE)).roster()
        if stored is None or any(queue in worker.queues for worker in stored.workers):
            return False
        log = await lazy.get()
        partition = partition_of(queue, await log.partitions(settings.topics.commands))
        if partition in (await verified(log, settings.topics, stored, [partition], wall_clock())).unknown:
            return False
        # A worker may have joined just now.
        fresh = await (await reads.showing(Writes.ALL_DECIDED, queue, FRESH_SECONDS)).roster(partition)
        return fresh is not None and fresh.serving(queue, partition) == []


async def _say_if_declared(settings: Settings, queue: str, name: LimitName, value: LimitValue) -> None:
    """Print a message if an operator has set the declared value."""
    from tidelog.client.freshness import Writes
    from tidelog_projections.read.queues import loads

    with suppress(TidelogError):  # the command itself has succeeded
        async with open_reads(settings) as reads:
            found = await (await reads.showing(Writes.NONE)).read(loads, None, QueueName(queue))
        if value and any(load.settings.declared.value_of(name) == value for load in found):
            print_message(
                f"tidelog: that is the declared {name} of {queue}, so it is no override, and changes with "
                "the declaration. To hold it, set another value."
            )


async def pause(
    target: QueueOrJobArgument,
    actor: ActorOption,
    duration: Annotated[
        float | None, duration_option("--for", help="Resume the queue after this time: 90, 5m, 1h30m.")
    ] = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Do not start a job, or any job of a queue, until it is resumed. Running jobs continue."""
    if duration is not None and "/" in target:
        raise UsageError("--for applies to queues. To delay a job, use `tidelog reschedule`.")
    settings = read_settings()
    async with open_client(settings) as client:
        if "/" in target:
            await client.pause_job(target, actor=actor, timeout=timeout)
            print_result("Paused", {"job_id": target}, as_json=as_json)
        else:
            await client.pause_queue(target, duration=duration, actor=actor, timeout=timeout)
            print_result("Ok", {"queue": target}, as_json=as_json)
    if "/" not in target:
        await check_queue(settings, target)


async def resume(
    target: QueueOrJobArgument, actor: ActorOption, timeout: TimeoutOption = 10.0, as_json: JsonOption = False
) -> None:
    """Resume a paused queue or job."""
    from tidelog.client.errors import NotPaused

    settings = read_settings()
    if "/" not in target:
        async with open_client(settings) as client:
            await client.resume_queue(target, actor=actor, timeout=timeout)
        print_result("Ok", {"queue": target}, as_json=as_json)
        return
    try:
        async with open_client(settings) as client:
            await client.resume_job(target, actor=actor, timeout=timeout)
    except NotPaused as refusal:
        if await current_state(settings, target) is None:
            raise
        print_result(refusal.result.value, {"job_id": target, "message": str(refusal)}, as_json=as_json)
    else:
        print_result("Resumed", {"job_id": target}, as_json=as_json)


async def limit(
    queue: QueueArgument,
    maximum: Annotated[
        str, typer.Argument(metavar="N|none", help="Maximum number of running jobs, or none for no limit.")
    ],
    actor: ActorOption,
    per_key: PerKeyOption = False,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Limit how many jobs of a queue run at the same time.

    Any value but the declared one is an override, which outlasts deploys.
    """
    try:
        number = None if maximum.lower() == "none" else int(maximum)
    except ValueError:
        raise UsageError(f"The limit is {maximum!r}; it must be an integer or none.") from None
    settings = read_settings()
    async with open_client(settings) as client:
        change = client.set_key_limit if per_key else client.set_concurrency_limit
        await change(queue, number, actor=actor, timeout=timeout)
    print_result("Ok", {"queue": queue, "limit": number}, as_json=as_json)
    await _say_if_declared(settings, queue, LimitName.KEY_LIMIT if per_key else LimitName.LIMIT, number)
    await check_queue(settings, queue)


def _parse_rate(text: str, burst: int | None) -> Rate | None:
    """The rate of `100/min`, `100/min burst 10` or `none`."""
    if text.lower() == "none":
        return None
    text = text if burst is None else f"{text} burst {burst}"
    try:
        return read_fields(Rate, rate_fields(text))
    except InvalidValue as error:
        raise UsageError(f"The rate is {text!r}; {error.path.removeprefix('.')} {error.message}.") from None
    except ValueError:
        raise UsageError(f"The rate is {text!r}; write for example 100/min, 20/10s, or none.") from None


async def rate(
    queue: QueueArgument,
    maximum: Annotated[
        str,
        typer.Argument(
            metavar="N/s|N/min|N/h|N/d|none", help="How many jobs may start, or none for no limit."
        ),
    ],
    actor: ActorOption,
    burst: Annotated[
        int | None, typer.Option(metavar="N", help="The same as `burst N` after the rate.")
    ] = None,
    per_key: PerKeyOption = False,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Limit how many jobs of a queue start in a second, minute, hour or day.

    Any value but the declared one is an override, which outlasts deploys.
    """
    value = _parse_rate(maximum, burst)
    settings = read_settings()
    async with open_client(settings) as client:
        await client.set_rate_limit(
            queue, None if value is None else spell_rate(value), per_key=per_key, actor=actor, timeout=timeout
        )
    print_result("Ok", {"queue": queue, "limit": value and value.limit}, as_json=as_json)
    await _say_if_declared(settings, queue, LimitName.KEY_RATE if per_key else LimitName.RATE, value)
    await check_queue(settings, queue)


async def fair(
    queue: QueueArgument,
    switch: Annotated[str, typer.Argument(metavar="on|off", help="Whether the keys take turns.")],
    actor: ActorOption,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Let the concurrency keys of a queue take turns, so that no tenant makes the others wait."""
    is_fair = _SWITCH.get(switch.lower())
    if is_fair is None:
        raise UsageError(f"Fair turns cannot be {switch!r}; write on or off.")
    settings = read_settings()
    async with open_client(settings) as client:
        await client.set_fairness(queue, is_fair, actor=actor, timeout=timeout)
    print_result("Ok", {"queue": queue, "fair": is_fair}, as_json=as_json)
    await _say_if_declared(settings, queue, LimitName.FAIR, is_fair)
    await check_queue(settings, queue)
