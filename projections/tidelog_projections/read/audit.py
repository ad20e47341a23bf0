"""Who changed what: the tables `audit` and `erasures` (docs/postgres.md)."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from tidelog_events.identity import ALL_QUEUES, CommandId, Partition, Sequence
from tidelog_events.instants import Instant
from tidelog_events.jsontext import JsonBytes
from tidelog_events.key_controls import KEY_TARGET
from tidelog_events.replies import Result
from tidelog_postgres.paging import DEFAULT_PAGE, Arguments, check_limit, read_cursor, write_cursor
from tidelog_postgres.statements import storable

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidelog_postgres.connection import Connection

_LAST_CHARACTER: Final = "\U0010ffff"
_CHANNELS: Final = ("web", "api", "mcp")


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditFilter:
    """Which entries to list. None: all.

    Attributes:
        actor: also matches that name with a channel of the monitor, as in `ann (web)`.
        target: a job, queue or schedule, or `data_key:` and the name of an erased key.
        bulk: the entries of one bulk action. The ids of its commands begin with this string.
    """

    actor: str | None = None
    target: str | None = None
    bulk: str | None = None
    action: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditEntry:
    """A command that had an effect.

    Attributes:
        action: its type.
        result: what it returned.
        partition, sequence: its position in the log. -1 for `erase`, which the log does not have.
        detail: what it set a limit to. None for other commands.
        previous: the `detail` of the command before. None if there was none.
    """

    at: Instant
    actor: str | None
    action: str
    target: str
    result: str | None
    command_id: CommandId | None
    partition: Partition
    sequence: Sequence
    detail: JsonBytes | None
    previous: JsonBytes | None


@dataclass(frozen=True, slots=True)
class AuditPage:
    """Some entries, and the cursor for the next ones. `after` is None on the last page."""

    entries: list[AuditEntry]
    after: str | None


_PREVIOUS: Final = """CASE WHEN detail IS NOT NULL THEN (
    SELECT b.detail FROM tidelog.audit b WHERE b.target = a.target AND b.action = a.action
        AND b.partition = a.partition
        AND (b.at, b.partition, b.sequence) < (a.at, a.partition, a.sequence)
    ORDER BY b.at DESC, b.partition DESC, b.sequence DESC LIMIT 1
) END AS previous"""
_COLUMNS: Final = ", ".join([*(name for name in AuditEntry.__slots__ if name != "previous"), _PREVIOUS])
_ENTRIES: Final = """(
    SELECT at, actor, action, target, result, command_id, partition, sequence, detail FROM tidelog.audit
    UNION ALL
    SELECT erased_at, actor, 'erase', 'data_key:' || name,
        CASE WHEN deleted THEN 'Erased' ELSE 'NotFound' END,
        NULL::text COLLATE "C", -1, -1::bigint, NULL::json
    FROM tidelog.erasures
)"""
_ONCE: Final = f"(partition = 0 OR NOT starts_with(target, '{KEY_TARGET}{ALL_QUEUES}/'))"
"""The pause of a key in all queues has a row for each partition."""


async def page(
    connection: Connection, filters: AuditFilter, *, limit: int = DEFAULT_PAGE, after: str | None = None
) -> AuditPage:
    """A page of the audit, the newest entries first. A bulk action is sorted by command id.

    Raises:
        InvalidQuery: the limit is out of bounds, or the cursor is invalid or of another filter.
    """
    check_limit(limit)
    arguments = Arguments()
    conditions = [
        f"{name} = {arguments.add(value)}"
        for name in ("action", "target")
        if (value := getattr(filters, name)) is not None
    ]
    actors = ["true"]
    if filters.actor is not None:  # one query for each spelling, because only then does the index sort
        spellings = [filters.actor, *(f"{filters.actor} ({channel})" for channel in _CHANNELS)]
        actors = [f"actor = {arguments.add(each)}" for each in spellings]
    order, kind = ("at", int) if filters.bulk is None else ("command_id", str)
    if filters.bulk is not None:
        bulk = arguments.add(filters.bulk)
        conditions.append(f"command_id >= {bulk} AND command_id < {bulk} || '{_LAST_CHARACTER}'")
    if after is not None:
        last = map(arguments.add, read_cursor(after, filters, (kind, int, int)))
        conditions.append(f"({order}, partition, sequence) < ({', '.join(last)})")
    where = " AND ".join([_ONCE, *conditions])
    # One entry more than `limit` shows whether there is another page.
    newest = f"ORDER BY {order} DESC, partition DESC, sequence DESC LIMIT {limit + 1}"
    parts = (f"(SELECT * FROM {_ENTRIES} e WHERE {where} AND {actor} {newest})" for actor in actors)  # noqa: S608
    query = f"SELECT {_COLUMNS} FROM ({' UNION ALL '.join(parts)}) a {newest}"  # noqa: S608  our own names
    rows = await connection.fetch(query, *arguments)
    entries = [AuditEntry(**dict(row)) for row in rows[:limit]]
    if len(rows) <= limit:
        return AuditPage(entries, None)
    key = rows[limit - 1]
    return AuditPage(entries, write_cursor((key[order], key["partition"], key["sequence"]), filters))


_MAX_CHANGES: Final = 10
_NEWEST: Final = f"ORDER BY at DESC, partition DESC, sequence DESC LIMIT {_MAX_CHANGES}"
_OF_QUEUES: Final = f"""
SELECT {_COLUMNS} FROM (
    SELECT a.* FROM unnest($1::text[]) AS q (queue)
    CROSS JOIN LATERAL (SELECT * FROM tidelog.audit WHERE target = q.queue AND at >= $2 {_NEWEST}) AS a
    {_NEWEST}
) AS a ORDER BY at, partition, sequence
"""  # noqa: S608  our own names


async def of_queues(connection: Connection, queues: Iterable[str], since: Instant) -> list[AuditEntry]:
    """The last ten changes to the settings of some queues, the oldest first."""
    return [AuditEntry(**dict(row)) for row in await connection.fetch(_OF_QUEUES, list(queues), since)]


class BulkEffect(NamedTuple):
    """How many jobs a bulk action has changed, and how many of those it has only asked to stop."""

    jobs: int
    asked_to_stop: int


_BULK_EFFECT: Final = f"""
SELECT count(DISTINCT target),
    count(DISTINCT target) FILTER (WHERE result = '{Result.CANCELLATION_REQUESTED}')
FROM tidelog.audit WHERE command_id >= $1 || '-' AND command_id < $1 || '-{_LAST_CHARACTER}' AND action = $2
"""  # noqa: S608  our own constants


async def bulk_effect(connection: Connection, bulk_id: str, action: str) -> BulkEffect:
    """What all requests of a bulk action have done so far, even those whose result was lost."""
    [row] = await connection.fetch(_BULK_EFFECT, storable(bulk_id), action)
    return BulkEffect(*row)
