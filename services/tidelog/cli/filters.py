"""The options that select jobs. Each is one row of `_FILTERS`, from which all commands get it."""

import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple, TypeVar, cast

import typer

from tidelog.cli.console import print_message
from tidelog.cli.exits import UsageError
from tidelog.cli.options import parse_queue, parse_time
from tidelog_events.spellings import parse_state
from tidelog_events.states import JobState

if TYPE_CHECKING:
    from tidelog.client.lists.job_query import JobFilters

CommandT = TypeVar("CommandT", bound=Callable[..., object])


class _Filter(NamedTuple):
    """An option. `argument` is its name in `Client.jobs`. `parse` must refuse an empty value."""

    argument: str
    help: str
    metavar: str | None = None
    parse: Callable[[Any], object] | None = None
    hint: object = str | None


def _parse_states(texts: list[str]) -> list[JobState]:
    try:
        return [parse_state(text) for text in texts]
    except ValueError as error:
        raise UsageError(f"--state {error}.") from None


_FILTERS: Final = {
    "state": _Filter(
        "states",
        f"Only jobs in this state: {', '.join(JobState)}. Can be repeated.",
        "STATE",
        _parse_states,
        list[str] | None,
    ),
    "queue": _Filter("queue", "Only jobs in this queue.", parse=parse_queue),
    "wire_name": _Filter("wire_name", "Only jobs of this type."),
    "concurrency_key": _Filter(
        "concurrency_key", "Only jobs with this concurrency key, such as those of a tenant.", "KEY"
    ),
    "tag": _Filter(
        "tags",
        "Only jobs with this tag. If it is repeated, jobs must have all of these tags.",
        "LABEL|KEY=VALUE",
        hint=list[str] | None,
    ),
    "any_tag": _Filter(
        "any_tags",
        "Only jobs with at least one of these tags. Can be repeated.",
        "LABEL|KEY=VALUE",
        hint=list[str] | None,
    ),
    "workflow": _Filter("workflow_id", "Only jobs of this workflow.", "ID"),
    "batch": _Filter("member_of", "Only members of this batch.", "ID"),
    "schedule": _Filter("schedule_id", "Only jobs of this schedule.", "ID"),
    "worker": _Filter("worker_id", "Only jobs that this worker runs.", "ID"),
    "failure": _Filter(
        "failure_group",
        "Only jobs that failed for the same reason: the `failure_group` in `tidelog jobs --json`.",
        "GROUP",
    ),
    "retrying": _Filter("retrying", "Only jobs that have failed and get another attempt.", hint=bool | None),
    "since": _Filter(
        "since",
        "Only jobs that are due, were started or ended at this time or later: "
        "2026-01-31T09:00:00Z, 2026-01-31 (in UTC), or 1h for an hour ago.",
        "TIME",
        partial(parse_time, "--since", ago=True),
    ),
    "until": _Filter(
        "until", "Like --since, but before this time.", "TIME", partial(parse_time, "--until", ago=True)
    ),
}
_PERIOD_FILTERS: Final = {
    "since": _FILTERS["since"]._replace(
        help="Start of the period: 2026-01-31T09:00:00Z, 2026-01-31 (in UTC), or 7d for seven days ago."
    ),
    "until": _FILTERS["until"]._replace(help="End of the period. Default: now."),
    **{name: _FILTERS[name] for name in ("queue", "tag", "any_tag")},
}


def with_period_filters(command: CommandT) -> CommandT:
    """As `with_filters`, for a command that reads a period from the log."""
    return with_filters(command, _PERIOD_FILTERS)


def with_filters(command: CommandT, filters: Mapping[str, _Filter] = _FILTERS) -> CommandT:
    """Give a command the filters, before its keyword-only options. It receives them in its `**` parameter."""
    *own, _ = inspect.signature(command).parameters.values()
    for name, row in filters.items():
        option = typer.Option(_flag(name), metavar=row.metavar, help=row.help, rich_help_panel="Filters")
        hint = Annotated[row.hint, option]  # type: ignore[name-defined]
        own.append(
            inspect.Parameter(name, inspect.Parameter.POSITIONAL_OR_KEYWORD, default=None, annotation=hint)
        )
    vars(command)["__signature__"] = inspect.Signature(sorted(own, key=lambda each: each.kind))
    return command


def given_filters(options: Mapping[str, Any], *, changes_jobs: bool = False) -> JobFilters:
    """The filters that were given, as arguments of `Client.jobs`. With `changes_jobs`, none may be empty."""
    given = {}
    for name, row in _FILTERS.items():
        text = options.get(name)
        if row.parse is None and (text == "" or (isinstance(text, list) and "" in text)):
            problem = f"{_flag(name)} is empty, perhaps because a shell variable is not set."
            if changes_jobs:
                raise UsageError(f"{problem} Nothing was done. Give the filter a value, or leave it out.")
            print_message(f"tidelog: {problem} It {'matches no job' if text else 'is ignored'}.")
        if value := text if text is None or row.parse is None else row.parse(text):
            given[row.argument] = value
    return cast("JobFilters", given)


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
