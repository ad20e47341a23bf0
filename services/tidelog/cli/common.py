"""What commands share: the settings, addresses for messages, the wait for current tables, and `one_call`."""

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Literal

from tidelog.cli.console import print_message, print_result
from tidelog.cli.options import ActorOption, JobIdArgument, JsonOption, ScheduleIdArgument, TimeoutOption
from tidelog.runtime.connections import open_client, open_log
from tidelog.util.lazy import Lazy
from tidelog_events.errors import TidelogError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine

    from tidelog.client.client import Client
    from tidelog.client.freshness import Subject
    from tidelog.client.reading import Reads
    from tidelog.log.port import Log
    from tidelog.settings import Settings
    from tidelog_events.identity import JobId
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


def lazy_log(settings: Settings) -> Lazy[Log]:
    """The log for a command that reads the tables too. Use it in `async with`, and pass it to their door."""
    return Lazy(partial(open_log, settings))


@asynccontextmanager
async def open_reads(
    settings: Settings, log: Lazy[Log] | None = None, *, retries: bool = True
) -> AsyncIterator[Reads[Projection]]:
    """The door through which commands read the tables. It connects to the log when a read needs that.

    A command that reads the log too passes its `lazy_log`, and so connects to the log only once.
    """
    from tidelog.client.freshness import Freshness
    from tidelog.client.lazy_projection import LazyProjection
    from tidelog.client.reading import Reads
    from tidelog_projections.projection import Projection

    connect = partial(Projection.connect, settings.postgres)
    postgres = LazyProjection(connect if retries else partial(connect, retry_seconds=0))
    async with AsyncExitStack() as stack:
        stack.push_async_callback(postgres.close)
        if log is None:
            log = await stack.enter_async_context(lazy_log(settings))
        catch_up = Freshness(postgres.open, log.get, settings.topics, settings.outboxes)
        stack.push_async_callback(catch_up.close)
        yield Reads(postgres.open, catch_up)


@asynccontextmanager
async def open_tables(
    settings: Settings,
    about: Subject = None,
    *,
    log: Lazy[Log] | None = None,
    with_subject: Callable[[Projection], Awaitable[object]] | None = None,
    retries: bool = True,
) -> AsyncIterator[Projection]:
    """The tables, once they show all that engines have decided about one job, one queue, or all.

    After two seconds, or without the log, it prints that the result may be outdated. But if the tables then
    lack the command's subject, it waits or raises, as `Reads.find` does. `with_subject` looks that subject
    up, unless it is the job that the command is `about`. `log` is as in `open_reads`.
    """
    from tidelog.client.errors import ProjectionBehind
    from tidelog.client.freshness import Writes
    from tidelog.inspection import lag
    from tidelog_events.identity import JobId

    if about is not None and "/" in about:
        with_subject = partial(_job_or_archived, job_id=JobId(about))
    async with open_reads(settings, log, retries=retries) as reads:
        projection = await reads.showing(Writes.NONE)
        try:
            await reads.showing(Writes.ALL_DECIDED, about, lag.FRESH_SECONDS)
        except ProjectionBehind as error:
            print_message(
                "tidelog: the result may be outdated: Postgres is behind the log "
                f"{without_password(settings.log)} (partition {error.partition}). Check that "
                "`tidelog projector` runs."
            )
        except TidelogError as error:
            print_message(f"tidelog: the result may be outdated, because the log cannot be read: {error}")
        if with_subject is not None:
            await reads.find(Writes.NONE, about, with_subject, lag.SEARCH_SECONDS)
        yield projection


async def _job_or_archived(projection: Projection, job_id: JobId) -> object:
    from tidelog_projections.read.archive import newest_archived

    return await projection.job(job_id) or await projection.read(newest_archived, job_id)


async def current_state(settings: Settings, job_id: str) -> JobState | None:
    """The state of a job, to tell why a command had no effect. None too if Postgres cannot be read."""
    from tidelog_events.identity import JobId, queue_of

    try:
        async with open_tables(settings, queue_of(JobId(job_id)), retries=False) as projection:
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
