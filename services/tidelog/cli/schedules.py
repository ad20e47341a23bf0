"""The commands that list, trigger, pause and remove schedules."""

import time
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidelog.cli.common import one_call, open_tables, read_settings
from tidelog.cli.console import format_time, print_json, print_line, print_record, print_table
from tidelog.cli.exits import CommandFailed
from tidelog.cli.options import ActorOption, JsonOption, ScheduleIdArgument, TimeoutOption, parse_queue
from tidelog.runtime.connections import open_client

if TYPE_CHECKING:
    from tidelog_events.schedule_record import ScheduleView

_OVERDUE_SECONDS: Final = 60.0
"""An engine enqueues the job of a schedule within seconds of its due time."""


async def schedules(
    queue: Annotated[str | None, typer.Option(help="Only schedules of this queue.")] = None,
    as_json: JsonOption = False,
) -> None:
    """List schedules with their next due time, last job and errors."""
    from tidelog_events.wire import to_wire

    settings = read_settings()
    queue_name = None if queue is None else parse_queue(queue)
    async with open_tables(settings, queue_name) as projection:
        found = await projection.schedules(queue_name)
    if as_json:
        print_json({"schedules": [to_wire(schedule) for schedule in found]})
        return
    columns = (
        "schedule",
        "cron",
        "zone",
        "next due",
        "next due (UTC)",
        "last job",
        "state",
        "skipped",
        "error",
    )
    print_table(columns, map(_row, found), right=("skipped",))


def _row(schedule: ScheduleView) -> tuple[str, ...]:
    state = ""
    if schedule.last_job_id is not None:
        state = "purged" if schedule.last_job_state is None else schedule.last_job_state.value
    return (
        schedule.schedule_id,
        schedule.cron,
        schedule.time_zone,
        "paused" if schedule.paused else _due_in_its_zone(schedule),
        "" if schedule.paused else format_time(schedule.next_due),
        schedule.last_job_id or "",
        state,
        str(schedule.skipped_count),
        schedule.error or _overdue(schedule),
    )


def _due_in_its_zone(schedule: ScheduleView) -> str:
    from tidelog_events.instants import to_datetime
    from tidelog_events.zones import BUNDLED, UnknownZone

    if schedule.next_due is None:
        return ""
    try:
        zone = BUNDLED.zone(schedule.time_zone)
    except UnknownZone:  # this host has other zone data than the engine
        return ""
    return to_datetime(schedule.next_due).astimezone(zone.info).isoformat()


def _overdue(schedule: ScheduleView) -> str:
    from tidelog_events.instants import SECOND

    if schedule.next_due is None or time.time() - schedule.next_due / SECOND <= _OVERDUE_SECONDS:
        return ""
    return "overdue: check that an engine runs"


async def schedule(schedule_id: ScheduleIdArgument, as_json: JsonOption = False) -> None:
    """Show a schedule and the last 64 ticks that it skipped."""
    from tidelog.admin.views import schedule_view
    from tidelog.client.building.checking import check_schedule_id
    from tidelog_events.identity import queue_of

    settings = read_settings()
    valid_id = check_schedule_id(schedule_id)
    async with open_tables(
        settings, queue_of(valid_id), with_subject=lambda tables: tables.schedule(valid_id)
    ) as projection:
        found = await projection.schedule(valid_id)
        skips = await projection.schedule_skips(valid_id)
    if found is None:
        message = f"There is no schedule {valid_id}. To list all schedules: `tidelog schedules`."
        raise CommandFailed("ScheduleNotFound", message)
    if as_json:
        print_json(schedule_view(found, skips))
        return
    print_record(found)
    if skips:
        print_line("")
        rows = [(format_time(skip.tick), format_time(skip.at)) for skip in skips]
        print_table(("skipped tick", "skipped at"), rows)


async def trigger(
    schedule_id: ScheduleIdArgument,
    actor: ActorOption,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Enqueue the job of a schedule now, and print its id. The next tick is not affected."""
    async with open_client(read_settings()) as client:
        job_id = await client.trigger_schedule(schedule_id, actor=actor, timeout=timeout)
    if as_json:
        print_json({"result": "Triggered", "schedule_id": schedule_id, "job_id": job_id})
    else:
        print_line(job_id)


pause_schedule = one_call(
    "schedule_id",
    lambda client: client.pause_schedule,
    "Ok",
    "Skip the ticks of a schedule until it is resumed. It can still be triggered.",
)
resume_schedule = one_call(
    "schedule_id",
    lambda client: client.resume_schedule,
    "Ok",
    "Resume a paused schedule. The skipped ticks are not made up for.",
)
unschedule = one_call(
    "schedule_id",
    lambda client: client.remove_schedule,
    "Ok",
    "Delete a schedule. Jobs that it has enqueued remain.",
)
