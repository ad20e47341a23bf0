"""Commands about one job: `job`, `batch`, `history` and `why`."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from tidelog.cli.common import lazy_log, open_reads, open_tables, read_settings
from tidelog.cli.console import (
    console,
    format_time,
    print_json,
    print_line,
    print_message,
    print_record,
    print_result,
    print_table,
    truncate,
)
from tidelog.cli.encryption import AppOption, decrypted, settings_and_encryption
from tidelog.cli.exits import CommandFailed, ExitCode, Unreachable, UsageError
from tidelog.cli.filters import given_filters, with_period_filters
from tidelog.cli.options import ActorOption, JobIdArgument, JsonOption, TimeoutOption
from tidelog.runtime.connections import open_client, open_log
from tidelog.util.formatting import AFTER_CALL, due_after_call, first_few
from tidelog.util.shell import suggest
from tidelog_events.instants import LAST_INSTANT

if TYPE_CHECKING:
    from tidelog.settings import Settings
    from tidelog_events.identity import JobId
    from tidelog_events.jsontext import Json
    from tidelog_events.record import JobRecord
    from tidelog_projections.read.diagnostics import JobDiagnostics

_COLUMNS: Final = ("#", "at", "event", "state", "attempt", "by", "detail")
_NUMBERS: Final = ("#", "attempt")


async def job(job_id: JobIdArgument, app: AppOption = None, as_json: JsonOption = False) -> None:
    """Show a job with its parents, its last error and the traceback. With --app, it is decrypted."""
    from tidelog.admin.views import job_view
    from tidelog.client.building.checking import check_job_id

    settings, encryption = settings_and_encryption(app)
    valid_id = check_job_id(job_id)
    async with open_tables(settings, valid_id) as projection:
        found = await projection.diagnose(valid_id, with_steps=False)
    found, undecryptable = await decrypted(found, encryption, settings)
    view = job_view(found)
    if view is None:
        raise job_not_found(valid_id)
    if found.archived is not None:
        purged_at = format_time(found.archived.purged_at)
        print_message(f"tidelog: {valid_id} was purged at {purged_at}. This is its record in the archive.")
    if as_json:
        print_json(view)
    else:
        _print_job(found, has_keys=encryption is not None)
        for error in undecryptable:
            print_message(f"tidelog: {error}.")


async def batch(
    job_id: JobIdArgument,
    actor: ActorOption,
    close: Annotated[bool, typer.Option("--close", help="Accept no more members.")] = False,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Show the progress of a batch: its members, and how they ended."""
    from tidelog.client.building.checking import check_job_id
    from tidelog_events.wire import to_wire

    settings = read_settings()
    valid_id = check_job_id(job_id)
    if close:
        async with open_client(settings) as client:
            await client.close_batch(valid_id, actor=actor, timeout=timeout)
        print_result("Closed", {"job_id": valid_id}, as_json=as_json)
        return
    async with open_tables(settings, valid_id) as projection:
        found = await projection.diagnose(valid_id, with_steps=False)
    if found.job is None or found.job.batch is None:
        raise CommandFailed("NotFound", f"There is no batch {valid_id!r}.")
    counts = found.job.batch
    left = 0 if found.members is None else found.members.count
    # Joining a batch writes no event, so a batch without ended members has no count of them yet.
    members = max(counts.members, counts.ended + left)
    shown = {"job_id": valid_id, "state": found.job.state.value, **to_wire(counts), "members": members}
    if as_json:
        print_json(shown)
    else:
        for name, value in shown.items():
            print_line(f"{name:<10} {str(value).lower() if isinstance(value, bool) else value}")


def _print_job(found: JobDiagnostics, *, has_keys: bool) -> None:
    from tidelog.explain.why.ending import expiry_hint
    from tidelog.values.envelope import Envelope

    if found.job is not None:
        error = found.last_error
        last_error = (
            "" if error is None else f"attempt {error.attempt} at {format_time(error.at)}: {error.error}"
        )
        parents = " ".join(f"{parent.job_id} ({parent.state or 'unknown'})" for parent in found.parents)
        more = {"parents": parents, "children": str(found.children), "last_error": last_error}
        print_record(found.job, _call_fields(found.job) | more)
        if hint := expiry_hint(found.job):
            print_message(f"tidelog:{hint}")
        if error is not None and (envelope := Envelope.parse(error.traceback or "")) is not None:
            if not has_keys:
                print_message(
                    f"tidelog: the traceback is encrypted with {envelope.key_name}. To see it, pass an "
                    "application that has this key: --app MODULE:APP."
                )
        elif error is not None and error.traceback is not None:
            print_line("")
            for line in error.traceback.splitlines():
                print_line(line)
    elif found.archived is not None:
        archived = found.archived
        more = {"parents": " ".join(archived.parents), "purged_at": format_time(archived.purged_at)}
        print_record(archived.record, _call_fields(archived.record) | more)


def _call_fields(job: JobRecord) -> dict[str, str]:
    """Describe the due time and the wait of a job in words, where a call would show the year 9999."""
    fields = {"due_time": due_after_call(job.due_time, job.attempt) or format_time(job.due_time)}
    if job.wait and any(wait.until == LAST_INSTANT for wait in job.wait.named):
        fields["wait"] = first_few([f"{wait.kind.lower()} {wait.name}" for wait in job.wait.named])
    return fields


def job_not_found(job_id: JobId) -> CommandFailed:
    """The error for an id that Postgres does not have."""
    return CommandFailed(
        "NotFound",
        f"There is no job {job_id!r}. It was never enqueued, an engine has refused it, or it was purged "
        f"after it ended. To search the log: {suggest('history', job_id, from_log=True)}.",
    )


async def why(job_id: JobIdArgument, as_json: JsonOption = False) -> None:
    """Explain why a job is not running. If it has started or ended, also where its time went."""
    from tidelog.client.building.checking import check_job_id
    from tidelog.client.reading import tables_to_explain
    from tidelog.explain.why import ReasonCode
    from tidelog.explain.why.asking import ask_why_and_timeline
    from tidelog.util.together import meanwhile

    settings = read_settings()
    valid_id = check_job_id(job_id)
    async with (
        lazy_log(settings) as lazy,
        open_reads(settings, lazy) as reads,
        meanwhile(tables_to_explain(reads, valid_id)) as opening,
    ):
        log = await lazy.get()
        projection, behind = await opening
        answer, timeline = await ask_why_and_timeline(
            log, settings.topics, projection, valid_id, behind=behind
        )
    may_arrive = answer.has(ReasonCode.MAY_ARRIVE)
    exists = answer.state is not None or answer.has(ReasonCode.PURGED)
    if as_json:
        print_json({**answer.to_json(), "timeline": None if timeline is None else timeline.to_json()})
        if not exists:
            raise typer.Exit(ExitCode.UNREACHABLE if may_arrive else ExitCode.FAILED)
        return
    if not exists:
        sentences = " ".join(reason.sentence for reason in answer.reasons)
        raise Unreachable(sentences) if may_arrive else CommandFailed("NotFound", sentences)
    if answer.state is not None:
        print_line(f"{answer.job_id} is {answer.state}.")
    for reason in answer.reasons:
        print_line(f"- {reason.sentence}")
    for heading, parts in () if timeline is None else timeline.sections():
        print_line(heading)
        for part in parts:
            print_line(f"{part.duration:>13}  {part.phrase}")


@with_period_filters
async def history(
    job_id: Annotated[
        str | None, typer.Argument(metavar="[ID]", help="Job id: QUEUE/KEY.", show_default=False)
    ] = None,
    from_log: Annotated[
        bool,
        typer.Option(
            "--from-log", help="Search the log, which also has heartbeats and purged jobs. Can be slow."
        ),
    ] = False,
    key: Annotated[
        str | None, typer.Option(help="Only jobs with this concurrency key.", rich_help_panel="Filters")
    ] = None,
    by_key: Annotated[
        bool, typer.Option("--by-key", help="Print the totals of each concurrency key instead of the jobs.")
    ] = False,
    *,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one JSON document, or for a period one for each row.")
    ] = False,
    **options: Any,
) -> None:
    """Show what happened to a job, or to the jobs of a period.

    With an id, it prints the last 64 transitions, or with --from-log all events. With --since instead, it
    reads from the log the jobs whose state changed in that period, even if they were purged.
    """
    from tidelog.client.building.checking import check_job_id

    if job_id is None:
        await _history_of_period(key, options, by_key=by_key, as_json=as_json)
        return
    if by_key or any(value is not None for value in (key, *options.values())):
        raise UsageError("Give either the id of a job, or a period with --since and its filters, not both.")
    settings = read_settings()
    valid_id = check_job_id(job_id)
    if from_log:
        await _history_from_log(settings, valid_id, as_json=as_json)
    else:
        await _history_from_postgres(settings, valid_id, as_json=as_json)


async def _history_of_period(
    key: str | None, options: Mapping[str, Any], *, by_key: bool, as_json: bool
) -> None:
    from tidelog.cli.past import print_past
    from tidelog.client.methods.past import past_question

    if options["since"] is None:
        raise UsageError("Give the id of a job, or the start of a period, for example --since 7d.")
    filters: Any = given_filters(options)
    question = past_question(by_key=by_key, concurrency_key=key, **filters)
    await print_past(read_settings(), question, as_json=as_json)


async def _history_from_postgres(settings: Settings, job_id: JobId, *, as_json: bool) -> None:
    from tidelog.admin.views import history_view

    async with open_tables(settings, job_id) as projection:
        transitions = await projection.history(job_id)
        if not transitions and await projection.job(job_id) is None:
            raise job_not_found(job_id)
        view = history_view(job_id, transitions, await projection.cancel_requests(job_id))
    if not transitions:
        print_message(
            f"tidelog: there is no history of {job_id}, because TIDELOG_HISTORY={settings.history}."
        )
    if as_json:
        print_json(view)
        return
    requests = [{"type": "cancel_requested", **request} for request in view["cancel_requests"]]
    events = [*view["transitions"], *requests]
    events.sort(key=lambda event: event["sequence"])
    print_table(_COLUMNS, map(_row, events), right=_NUMBERS)


async def _history_from_log(settings: Settings, job_id: JobId, *, as_json: bool) -> None:
    from tidelog.inspection.job_log import read_job_log
    from tidelog_events.jsontext import JsonBytes

    async with open_log(settings) as log:
        with console(stderr=True).status(f"Searching the log for {job_id}"):
            found = await read_job_log(log, settings.topics, job_id)
    if found.is_truncated:
        print_message(
            f"tidelog: retention has deleted the oldest events, perhaps including some of {job_id}."
        )
    if found.unreadable:
        print_message(f"tidelog: {found.unreadable} records of {job_id} cannot be read and are not shown.")
    if not found.events:
        raise CommandFailed(
            "NotFound",
            f"The log has no events for job {job_id!r}. An enqueue has none until an engine decides it.",
        )
    if as_json:
        print_json({"job_id": job_id, "transitions": [JsonBytes(event.text) for event in found.events]})
        return
    count = found.events[-1].incarnation
    for incarnation in range(1, count + 1):
        if count > 1:
            print_message(f"Job {incarnation} of {count} with this id:")
        rows = [_row(event.fields) for event in found.events if event.incarnation == incarnation]
        print_table(_COLUMNS, rows, right=_NUMBERS)


def _row(event: Mapping[str, Json]) -> tuple[str, ...]:
    """The table row for an event (docs/protocol/events.md). The event may be of an unknown type."""
    return (
        _text(event, "ordinal"),
        _text(event, "at"),
        _text(event, "type"),
        _text(event, "state"),
        _text(event, "attempt"),
        _text(event, "worker_id") or _text(event, "actor"),
        truncate(_detail(event)),
    )


def _detail(event: Mapping[str, Json]) -> str:
    """The most important fact of an event."""
    if cause := _text(event, "error") or _text(event, "terminal_cause") or _text(event, "reason"):
        return cause
    if event.get("type") == "returned" and (event.get("unstarted") or not event.get("worker_id")):
        return "released before its handler began"
    if event.get("type") == "signalled":
        return f"signal {_text(event, 'key')}"
    if name := _text(event, "name"):
        return f"{_text(event, 'kind').lower()} {name}"
    if parent := _text(event, "parent_id"):
        return f"{parent} ended {_text(event, 'parent_state')}, {_text(event, 'parents_remaining')} remaining"
    if expiry := _text(event, "lease_expiry"):
        return f"lease until {expiry}"
    parents = event.get("parents")
    if isinstance(parents, list) and parents:
        return f"after {', '.join(map(str, parents))}"
    due = _text(event, "due_time")
    if event.get("type") == "returned" and due == format_time(LAST_INSTANT):
        due = AFTER_CALL
    return due and f"due {due}"


def _text(event: Mapping[str, Json], name: str) -> str:
    value = event.get(name)
    return "" if value is None else str(value)
