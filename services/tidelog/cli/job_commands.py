"""The commands that enqueue, list and change jobs."""

from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from tidelog.cli.common import one_call, open_tables, read_settings
from tidelog.cli.console import (
    format_tags,
    format_time,
    print_json,
    print_line,
    print_message,
    print_table,
    truncate,
)
from tidelog.cli.encryption import AppOption, settings_and_encryption
from tidelog.cli.exits import UsageError
from tidelog.cli.filters import given_filters, with_filters
from tidelog.cli.options import (
    ActorOption,
    DelayOption,
    DueOption,
    JsonOption,
    PayloadOption,
    TimeoutOption,
    check_delay,
    duration_option,
    parse_json,
    parse_priority,
    parse_queue,
    parse_retry,
    parse_tag,
    parse_time,
)
from tidelog.cli.queues import check_queue
from tidelog.runtime.connections import open_client
from tidelog.util.formatting import due_after_call
from tidelog_events.identity import DEFAULT_QUEUE, JobId, queue_of
from tidelog_events.options import REMOVABLE_OPTIONS
from tidelog_events.states import DependencyMode

if TYPE_CHECKING:
    from tidelog_events.record import JobRecord
    from tidelog_projections.read.jobs import JobSummary

_COLUMNS: Final = ("job", "wire name", "state", "attempt", "due", "cause", "tags")
_Removable = StrEnum("_Removable", REMOVABLE_OPTIONS)  # type: ignore[misc]  # mypy wants literal members


async def enqueue(
    wire_name: Annotated[
        str, typer.Argument(metavar="WIRE_NAME", help="Job type, as in @app.job(WIRE_NAME).")
    ],
    actor: ActorOption,
    queue: Annotated[
        str | None, typer.Option(help="Queue for the job. A worker must serve it. Default: the declared one.")
    ] = None,
    payload: PayloadOption = "null",
    delay: DelayOption = None,
    due: DueOption = None,
    key: Annotated[
        str | None, typer.Option(help="Unique key in the queue. A second enqueue with it has no effect.")
    ] = None,
    parent: Annotated[
        list[str] | None,
        typer.Option(metavar="ID", help="Run after this job. Can be repeated, up to 16 times."),
    ] = None,
    mode: Annotated[
        DependencyMode,
        typer.Option(
            help="Run after all parents have succeeded, after all have ended, or after one has failed."
        ),
    ] = DependencyMode.ON_SUCCESS,
    tag: Annotated[
        list[str] | None,
        typer.Option(metavar="LABEL|KEY=VALUE", help="Tag. Can be repeated, up to 32 times."),
    ] = None,
    priority: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|N",
            help="Priority: lowest, low, normal, high or critical, or 0 to 4. Default: as declared.",
        ),
    ] = None,
    max_attempts: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Maximum number of attempts, 1 to 1000. Default: the handler's policy, or 10 with --delays.",
        ),
    ] = None,
    delays: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION,…",
            help="Delays before the 2nd, 3rd … attempt; the last one repeats. Default: 2, 4, 8 … up to 300.",
        ),
    ] = None,
    concurrency_key: Annotated[
        str | None, typer.Option(metavar="KEY", help="Tenant or the like, for fair turns and limits by key.")
    ] = None,
    order_key: Annotated[
        str | None, typer.Option(metavar="KEY", help="Run after the earlier jobs of the queue with this key.")
    ] = None,
    expires_in: Annotated[
        float | None, duration_option(help="Cancel the job if it has not started this long after it is due.")
    ] = None,
    deadline: Annotated[
        str | None, typer.Option(metavar="TIME", help="Cancel the job if it has not started by this time.")
    ] = None,
    cancel_at_deadline: Annotated[
        bool,
        typer.Option(
            "--cancel-at-deadline", help="Cancel the job at its deadline even if it has recorded steps."
        ),
    ] = False,
    without: Annotated[
        list[_Removable] | None,
        typer.Option(help="Leave out a key that the job type declares. Can be repeated."),
    ] = None,
    app: AppOption = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Enqueue a job and print its id.

    The job gets the queue, the keys and the tags that its workers declare. An encrypted type needs `--app`.

    If a job with the same key exists, its id is printed and the result is Duplicate. The exit code is 0, so
    that scripts can safely repeat the command.
    """
    from tidelog.client.errors import Duplicate

    check_delay(delay, due)
    retry = parse_retry(max_attempts, delays)
    queue_name = None if queue is None else parse_queue(queue)
    settings, encryption = settings_and_encryption(app)
    keys: dict[str, Any] = {"key": key, "concurrency_key": concurrency_key, "order_key": order_key}
    keys |= {each.value: False for each in without or () if keys.get(each.value) is None}
    value = parse_json("--payload", payload)
    due_time = None if due is None else parse_time("--due", due)
    result = "Ok"
    async with open_client(settings, reads=True, encryption=encryption) as client:
        try:
            job_id = await client.enqueue(
                wire_name,
                value,
                queue=queue_name,
                delay=delay,
                due=due_time,
                parents=parent or (),
                mode=mode,
                tags=[parse_tag(text) for text in tag or ()],
                retry=retry,
                priority=None if priority is None else parse_priority(priority),
                expires_in=expires_in,
                deadline=None if deadline is None else parse_time("--deadline", deadline),
                cancel_at_deadline=cancel_at_deadline,
                actor=actor,
                on_duplicate="raise",
                timeout=timeout,
                **keys,
            )
        except Duplicate as duplicate:
            job_id, result = duplicate.job_id, duplicate.result.value
            print_message(f"tidelog: {result}: {duplicate}")
    if as_json:
        print_json({"result": result, "job_id": job_id})
    else:
        print_line(job_id)
    await check_queue(settings, queue_of(JobId(job_id)))


@with_filters
async def jobs(
    *,
    arguments: Annotated[
        str | None,
        typer.Option(metavar="TEXT", help="Search the arguments for words or NAME=VALUE, unless encrypted."),
    ] = None,
    archived: Annotated[
        bool,
        typer.Option(
            "--archived", help="List jobs that were purged after their retention. Needs TIDELOG_ARCHIVE=on."
        ),
    ] = False,
    limit: Annotated[int, typer.Option(help="Maximum number of jobs, up to 500.")] = 50,
    after: Annotated[
        str | None, typer.Option(metavar="CURSOR", help="Show the next page. Use the same filters.")
    ] = None,
    as_json: JsonOption = False,
    **selection: object,
) -> None:
    """List jobs, latest first: by the time when they are due, were started or ended.

    Archived jobs are sorted by the time when they were purged.
    """
    from tidelog.admin.views import archived_job_view
    from tidelog.client.invalid import InvalidCommand
    from tidelog.client.lists.job_query import read_filters
    from tidelog.client.lists.payload_search import payload_test
    from tidelog_events.wire import to_wire
    from tidelog_projections.read import archive
    from tidelog_projections.read.job_traits import job_tries
    from tidelog_projections.read.queries import page_with_records

    settings = read_settings()
    given = given_filters(selection)
    if arguments and archived:
        raise UsageError("--arguments cannot search archived jobs.")
    filters = read_filters(**given)
    try:
        test = payload_test(arguments) if arguments else None
    except InvalidCommand as error:
        raise UsageError(f"--{error.field}: {error.message}.") from None
    async with open_tables(settings, filters.queue) as projection:
        if archived:
            purged = await projection.read(archive.page, filters, limit=limit, after=after)
            views = [archived_job_view(job) for job in purged.jobs]
            rows = [
                [*_row(job.record, job.record.terminal_cause), format_time(job.purged_at)]
                for job in purged.jobs
            ]
            next_page = purged.after
        elif as_json:
            page, records = await projection.read(page_with_records, filters, test, limit=limit, after=after)
            views, rows = [to_wire(job) | to_wire(records[job.job_id]) for job in page.jobs], []
            next_page = page.after
        else:
            page = await projection.page(filters, test, limit=limit, after=after)
            views = []
            tries = await projection.read(job_tries, [job.job_id for job in page.jobs if job.attempt])
            failing = {
                job_id: f"step {each.step}: {each.error}" for job_id, each in tries.items() if each.step
            }
            rows = [
                _row(job, failing.get(job.job_id) or job.last_error or job.terminal_cause)
                for job in page.jobs
            ]
            next_page = page.after
    if as_json:
        print_json({"jobs": views, "after": next_page})
        return
    print_table((*_COLUMNS, *["purged"] * archived), rows, right=("attempt",))
    if next_page is not None:
        print_message(f"There may be more jobs. To show them, repeat the command with --after {next_page}")
    elif arguments and not rows and after is None:
        print_message("No job has all these words. Encrypted jobs are not searched.")


def _row(job: JobRecord | JobSummary, cause: str | None) -> list[str]:
    return [
        job.job_id,
        job.wire_name,
        job.state.value,
        str(job.attempt),
        due_after_call(job.due_time, job.attempt) or format_time(job.due_time),
        truncate(cause or ""),
        format_tags(job.tags),
    ]


skip = one_call(
    "job_id",
    lambda client: client.skip,
    "Skipped",
    "Let the later jobs with the same order key run, although this one is dead-lettered or quarantined.",
)


async def signal(
    key: Annotated[
        str, typer.Argument(metavar="KEY", help="Key of the signal, or id of the job that waits.")
    ],
    actor: ActorOption,
    queue: Annotated[str, typer.Option(help="Queue of the jobs that wait.")] = DEFAULT_QUEUE,
    payload: PayloadOption = "null",
    app: AppOption = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Send a signal to the jobs that wait for it, and print how many it has reached.

    A payload for a job with a data key needs `--app`.
    """
    value = parse_json("--payload", payload)
    settings, encryption = settings_and_encryption(app)
    async with open_client(settings, reads=encryption is not None, encryption=encryption) as client:
        count = await client.signal(key, value, queue=parse_queue(queue), actor=actor, timeout=timeout)
    if as_json:
        print_json({"result": "Ok", "count": count})
    else:
        print_line(str(count))
