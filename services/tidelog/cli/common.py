"""What commands share: the settings, addresses for messages, the wait for current tables, and `one_call`."""

from typing import TYPE_CHECKING, Literal

from tidelog.cli.console import print_message, print_result
from tidelog.cli.options import ActorOption, JobIdArgument, JsonOption, ScheduleIdArgument, TimeoutOption
from tidelog.runtime.connections import open_client, open_log
from tidelog_events.errors import TidelogError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from tidelog.client.client import Client
    from tidelog.settings import Settings
    from tidelog_events.identity import QueueName
    from tidelog_events.states import JobState
    from tidelog_projections.projection import Projection


def read_settings() -> Settings:
    """The settings from the environment, `tidelog.toml` and a Django project. Raises `SettingsError`."""
    from tidelog.cli.loading import django_project
    from tidelog.settings import Settings, use_project

    use_project(django_project)
    return Settings()


def without_password(address: str) -> str:
    """The address of the log or of Postgres, for messages."""
    from tidelog_postgres.address import shown

    return shown(address)


async def catch_up(settings: Settings, projection: Projection, queue: QueueName | None) -> bool:
    """Wait until Postgres has caught up with the log, for one queue or for all.

    After two seconds, or without the log, it prints that the result may be outdated. Returns whether the log
    can be read.
    """
    from tidelog.inspection.lag import wait_until_fresh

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


async def current_state(settings: Settings, job_id: str) -> JobState | None:
    """The state of a job, to tell why a command had no effect. None too if Postgres cannot be read."""
    from tidelog_events.identity import JobId, queue_of
    from tidelog_projections.projection import Projection

    try:
        async with await Projection.connect(settings.postgres, retry_seconds=0) as projection:
            await catch_up(settings, projection, queue_of(JobId(job_id)))
            job = await projection.job(JobId(job_id))
    except TidelogError, OSError:
        return None
    return None if job is None else job.state


def one_call(
    subject: Literal["job_id", "schedule_id"],
    method: Callable[[Client], Callable[..., Awaitable[object]]],
    result: str,
    description: str,
) -> Callable[..., Coroutine[None, None, None]]:
    """Make a command that passes its only argument, an id, to a method of the client, and prints `result`."""

    async def command(
        target: str, actor: ActorOption, timeout: TimeoutOption = 10.0, as_json: JsonOption = False
    ) -> None:
        async with open_client(read_settings()) as client:
            await method(client)(target, actor=actor, timeout=timeout)
        print_result(result, {subject: target}, as_json=as_json)

    command.__doc__ = description
    command.__annotations__["target"] = JobIdArgument if subject == "job_id" else ScheduleIdArgument
    return command
