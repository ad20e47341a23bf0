"""Whether a database and a log are the two halves of one installation. These checks create nothing.

No stored id decides that, because a backup or a copy for staging has the id of its original. The tables of a
log are those into which its projectors write, and the offsets that the projectors report show which these
are.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from tidelog.log.port import REPORT_SECONDS, Isolation, TopicPartition
from tidelog.util.clock import gather
from tidelog_events.errors import TidelogError
from tidelog_postgres.address import shown
from tidelog_postgres.embedded import embedded_folder
from tidelog_postgres.errors import ProjectionRefused
from tidelog_postgres.exclusive import exclusive
from tidelog_postgres.paths import is_missing
from tidelog_projections.projection import Projection
from tidelog_projections.versions import SWAP_LOCK

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.settings import Settings
    from tidelog_postgres.connection import Connection

_POLL_SECONDS: Final = 0.5
_SPARE_SECONDS: Final = 2 * REPORT_SECONDS
"""Beyond the session timeout. By then a dead projector has left, and a living one has followed a failover."""
WATCH_SECONDS: Final = 5
"""An idle projector takes its lock every 2 to 3 s."""
_WAITERS: Final = """SELECT count(*) FROM pg_locks JOIN pg_database d ON d.oid = database
WHERE datname = current_database() AND locktype = 'advisory' AND objid = $1 AND NOT granted"""
_HAS_POSITIONS: Final = "SELECT to_regclass('tidelog.projection_position') IS NOT NULL"
_POSITIONS: Final = "SELECT partition, next_offset FROM tidelog.projection_position"


class NotOneInstallation(TidelogError):
    """The database is not that of the log, or one of the two has lost what the other one knows of it."""


async def check_no_other_tables(log: Log, settings: Settings) -> None:
    """Raise `NotOneInstallation` if the running projectors of the log write into another database."""
    deadline = time.monotonic() + settings.kafka_session_timeout + _SPARE_SECONDS
    while await _has_projectors(log, settings):
        # In this order, because a projector reports only what it has written.
        reported = await _reported(log, settings)
        offsets = await _offsets_in_tables(settings)
        if offsets is not None and all(offsets.get(each, 0) >= offset for each, offset in reported.items()):
            return
        if time.monotonic() > deadline:
            raise NotOneInstallation(
                f"The projectors of {_name_of(log, settings)} write into another database than"
                f" {shown(settings.postgres)}, and each would get only a part of the jobs. Check"
                " TIDELOG_POSTGRES. A second installation, such as staging, needs a TIDELOG_PREFIX of its"
                " own. To replace the database, stop these projectors, and run `tidelog init --anew`."
            )
        await asyncio.sleep(_POLL_SECONDS)


async def check_tables(log: Log, settings: Settings) -> None:
    """Raise `NotOneInstallation` unless the database is that of the log, or both are new."""
    # The log is read first. If both are new, another process may be creating them meanwhile.
    is_used = await has_events(log, settings) or await _has_projectors(log, settings)
    is_projected = bool(await _reported(log, settings))
    offsets = await _offsets_in_tables(settings)
    if (offsets is None and is_used) or (not offsets and is_projected):
        raise NotOneInstallation(
            f"Tidelog already uses {_name_of(log, settings)}, but {shown(settings.postgres)} does not have"
            " its tables. Nothing was created. Check TIDELOG_POSTGRES. A second installation, such as"
            " staging, needs a TIDELOG_PREFIX of its own. If the database is lost, restore its backup"
            " (docs/runbooks/data-was-lost.md). To fill new tables from the log, without the data keys and"
            " the archive, run `tidelog init --anew`."
        )
    await check_no_other_tables(log, settings)


async def check_topics_remain(log: Log, settings: Settings) -> None:
    """Raise `NotOneInstallation` if topics are missing or empty that this installation has filled.

    `replies` and `rejects` do not count, since no job depends on their old records.
    """
    topics = settings.topics
    has_read = any((await _offsets_in_tables(settings) or {}).values())
    has_written = await has_events(log, settings)
    needed = [*topics.partitioned, topics.observer_dead_letters]
    existing = await log.describe_topics(needed)  # last, because another process may be creating them
    missing = [name for name in needed if name not in existing]
    if missing and (has_read or has_written):
        problem = f"lacks {', '.join(missing)}"
    elif has_read and not has_written:
        problem = f"has nothing in {topics.transitions}"
    else:
        return
    raise NotOneInstallation(
        f"This installation has had jobs, but {log.address} {problem}. Nothing was created. Check TIDELOG_LOG"
        " and TIDELOG_PREFIX. If Kafka has lost topics, see docs/runbooks/data-was-lost.md. To continue"
        " without what they held, such as waiting jobs and the keys of finished ones, run `tidelog init"
        " --anew`."
    )


async def check_no_projector(tables: Projection, seconds: int = WATCH_SECONDS) -> None:
    """Raise `ProjectionRefused` if a projector of any log uses the tables.

    It holds the lock of the projectors, and sees whether one waits. That also works through a pooler.
    """
    in_use = ProjectionRefused(
        f"A projector or a rebuild uses the tables at {tables.address}, so nothing has changed. Stop all"
        " processes first. For a rehearsal or a second installation, set TIDELOG_POSTGRES to another"
        " database."
    )
    async with exclusive(tables.postgres, SWAP_LOCK, in_use):
        for _ in range(seconds * 10):
            await asyncio.sleep(0.1)
            if await tables.read(lambda connection: connection.fetchval(_WAITERS, SWAP_LOCK)):
                raise in_use


async def has_events(log: Log, settings: Settings) -> bool:
    """Whether the log has ever had an event. False if it lacks their topic."""
    name = settings.topics.transitions
    # On Kafka, a projector's ACLs do not allow it to describe topics.
    if not (await log.topic_ids([name]) if log.is_shared else await log.describe_topics([name])):
        return False
    tps = [TopicPartition(name, number) for number in range(await log.partitions(name))]
    return any(await gather(log.end_offset(tp, Isolation.UNCOMMITTED) for tp in tps))


async def _has_projectors(log: Log, settings: Settings) -> bool:
    name = settings.topics.projector_group
    return any(group.members for group in await log.groups(name) if group.name == name)


async def _reported(log: Log, settings: Settings) -> dict[int, int]:
    """The offsets of the projectors, in the partitions in which they have read something."""
    if not await has_events(log, settings):  # the offsets may outlast a deleted topic
        return {}
    offsets = await log.reported_offsets(settings.topics.projector_group)
    starts = await gather(map(log.start_offset, offsets))
    return {tp.partition: at for (tp, at), start in zip(offsets.items(), starts, strict=True) if at > start}


async def _offsets_in_tables(settings: Settings) -> Mapping[int, int] | None:
    """The next offset of each partition that the tables have read. None if there are no tables."""

    async def read(connection: Connection) -> dict[int, int] | None:
        if not await connection.fetchval(_HAS_POSITIONS):
            return None
        return {row["partition"]: row["next_offset"] for row in await connection.fetch(_POSITIONS)}

    folder = embedded_folder(settings.postgres)
    if folder is not None and is_missing(folder):
        return None
    async with await Projection.connect(settings.postgres) as projection:
        return await projection.postgres.run(read)


def _name_of(log: Log, settings: Settings) -> str:
    return f"the log {settings.prefix}.* at {log.address}"
