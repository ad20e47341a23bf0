"""Says what the log and the tables still hold of a removed tenant."""

from collections.abc import Awaitable, Callable
from dataclasses import replace

from tidelog.client.reading import ReadModel
from tidelog.client.removal.outcome import TenantRemoval
from tidelog.log.port import LogError
from tidelog.util.formatting import seconds
from tidelog.util.shell import suggest
from tidelog_postgres.errors import ProjectionRefused
from tidelog_projections.read.keys import KeyTraces


async def with_remains(
    result: TenantRemoval,
    model: ReadModel,
    log_retention: Callable[[], Awaitable[float | None]],
    *,
    has_large_values: bool,
) -> TenantRemoval:
    """Complete the result of a removal, or of a dry run."""
    try:
        traces = await model.key_traces(result.key)
    except ProjectionRefused:  # a role needs no rights on these tables
        traces = None
    is_known = result.found or traces is None or traces.was_used or traces.is_archived
    if result.phase != "done" or not is_known:
        return replace(result, is_known=is_known)
    remains = [
        f"The log keeps the events of its jobs {await _how_long(log_retention)}, with all their values.",
        _archive(result.key, traces),
        "The table of usage keeps its totals for the last invoice, and the audit keeps the key and job ids.",
        "The groups of failures keep the first line of each error for at least 14 days, in a shortened form.",
    ]
    if has_large_values:
        remains.append("Large values are deleted after TIDELOG_LARGE_VALUES_GRACE, unless they are archived.")
    remains.append("To make values unreadable that a data key has encrypted, run `tidelog erase DATA_KEY`.")
    return replace(result, remains=tuple(remains))


async def _how_long(log_retention: Callable[[], Awaitable[float | None]]) -> str:
    try:
        retention = await log_retention()
    except LogError:  # on Kafka, an application needs no right to read it
        return "until its retention ends, which by default is never"
    return "forever" if retention is None else f"for {seconds(retention)}"


def _archive(key: str, traces: KeyTraces | None) -> str:
    """The projectors decide what is archived, and their settings may differ from ours."""
    if traces is None:
        return "The archive could not be read. If it is on, it keeps the purged jobs, with their payloads."
    if not traces.has_archive:
        return "The archive is empty."
    if not traces.is_archived:
        return "The archive has no job with its key, but may have jobs that it has started without one."
    listing = suggest("jobs", archived=True, concurrency_key=key)
    return f"The archive keeps its jobs, with their payloads, until you delete these rows: see {listing}."
