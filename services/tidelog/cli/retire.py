"""The command that ends the declarations of an application."""

from typing import Annotated

import typer

from tidelog.cli.common import read_settings
from tidelog.cli.console import print_json, print_line
from tidelog.cli.exits import CommandFailed
from tidelog.cli.options import ActorOption, JsonOption, TimeoutOption
from tidelog.runtime.connections import open_client


async def retire(
    name: Annotated[str, typer.Argument(help="The name of its `App`, or '' for applications without one.")],
    actor: ActorOption,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """End the limits, schedules and job types that an application has declared. Stop its workers first."""
    from tidelog.client.methods.base import send_to_all_partitions
    from tidelog_events.identity import actor_of
    from tidelog_events.replies import RetirementReply
    from tidelog_events.roster_commands import RetireApplication

    async with open_client(read_settings()) as client:
        replies = await send_to_all_partitions(
            client, RetireApplication, timeout, actor=actor, application=actor_of(name or None)
        )
    found = [each for each in replies if isinstance(each, RetirementReply)]
    queues = sorted(queue for each in found for queue in each.queues)
    schedules = sorted(schedule for each in found for schedule in each.schedules)
    job_types = sorted(name for each in found for name in each.job_types)
    changes = [f"Ended its limits of the queue {each}." for each in queues]
    changes += [f"Removed the schedule {each}." for each in schedules]
    changes += [f"Ended its job type {each}." for each in job_types]
    if any(each.may_run for each in found):
        kept = (
            f"The application {name!r} keeps the declarations of its workers that may still run. To end"
            " them, stop these workers, and repeat this command. A killed worker can count for 15 minutes."
        )
        raise CommandFailed("MayRun", " ".join([*changes, kept]))
    if not changes:
        raise CommandFailed("NotFound", f"No application named {name!r} has declared anything.")
    if as_json:
        print_json({"result": "Ok", "queues": queues, "schedules": schedules, "job_types": job_types})
        return
    for change in changes:
        print_line(change)
