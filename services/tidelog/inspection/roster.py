"""Whether the roster in the tables is current, and what it says about each worker.

The tables repeat what engines have decided. If an engine or a projector is away or far behind, or the engine
keeps no roster, they would show dead workers and lack new ones. So the partition then counts as unknown.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Final

from tidelog.inspection.lag import LOG_TIMEOUT
from tidelog.inspection.parked import are_parked
from tidelog.log.port import Log, LogError, TopicPartition
from tidelog.log.tail import newest_records
from tidelog.util.clock import gather
from tidelog.util.together import both
from tidelog_events.declarations import LONGEST_WATCH
from tidelog_events.identity import Partition, QueueName, WorkerId, application_in
from tidelog_events.instants import SECOND, Instant
from tidelog_projections.read.roster import LiveWorker, Roster
from tidelog_projections.tables.roster import WorkerRest
from tidelog_projections.tables.workers import WorkerRow

if TYPE_CHECKING:
    from tidelog.log.topics import Topics

_BEHIND_SECONDS: Final = 10
"""An engine or a projector is far behind if it has not handled a record that is this old."""
_IDLE_SPAN: Final = 3 * LONGEST_WATCH + 20 * SECOND
"""An engine that neither answers a worker nor takes it for gone within this time is away."""


async def with_rosters(log: Log, topics: Topics, partitions: Iterable[Partition]) -> list[Partition]:
    """Those of some partitions whose last engine has kept a roster. Raises `LogError`."""
    from tidelog.core.changelog import keeps_roster  # it imports most of the core

    entries = await _position_entries(log, topics, partitions)
    return [partition for partition, entry in entries.items() if keeps_roster(entry)]


async def _position_entries(
    log: Log, topics: Topics, partitions: Iterable[Partition]
) -> dict[Partition, bytes]:
    from tidelog.core.entries import POSITION_KEY

    states = [TopicPartition(topics.state, partition) for partition in partitions]
    newest = await newest_records(log, states, timeout=LOG_TIMEOUT, key=POSITION_KEY.encode())
    return {Partition(tp.partition): each.value for tp, each in newest.items() if each.value}


async def outdated(
    log: Log, topics: Topics, roster: Roster, partitions: Collection[Partition], now: Instant
) -> set[Partition]:
    """Those of some partitions whose roster may be outdated. All of them if the log cannot be read."""
    asked = [partition for partition in partitions if partition not in roster.unknown]
    try:
        of_engines, of_projectors = await both(
            _without_current_engine(log, topics, roster, asked, now),
            gather(_lacks_events(log, topics, roster, partition, now) for partition in asked),
        )
    except LogError:
        return set(asked)
    return of_engines | {partition for partition, lacks in zip(asked, of_projectors, strict=True) if lacks}


async def verified(
    log: Log, topics: Topics, roster: Roster | None, partitions: Collection[Partition], now: Instant
) -> Roster:
    """The roster of the tables, in which those of these partitions are unknown that may be outdated."""
    if roster is None:
        return Roster(unknown=frozenset(partitions))
    return roster.doubting(await outdated(log, topics, roster, partitions, now))


async def _lacks_events(log: Log, topics: Topics, roster: Roster, partition: Partition, now: Instant) -> bool:
    source, read = TopicPartition(topics.transitions, partition), roster.next_offsets.get(partition, 0)
    return await log.end_offset(source) > read and await _end_of_old(log, source, now) > read


async def _without_current_engine(
    log: Log, topics: Topics, roster: Roster, partitions: list[Partition], now: Instant
) -> set[Partition]:
    from tidelog.core.changelog import keeps_roster, saved_position

    served = {worker.partition for worker in roster.workers}
    inputs = [TopicPartition(topics.commands, partition) for partition in partitions]
    ends, entries = await both(
        gather(map(log.end_offset, inputs)), _position_entries(log, topics, partitions)
    )

    async def is_current(commands: TopicPartition, end: int) -> bool:
        decided = 0
        if (entry := entries.get(Partition(commands.partition))) is not None:
            if not keeps_roster(entry):
                return False
            position = saved_position(entry)
            if commands.partition in served and now - position.now > _IDLE_SPAN:
                return False
            decided = position.inputs.commands
        if end <= decided or (old := await _end_of_old(log, commands, now)) <= decided:
            return True
        return await are_parked(log, commands, decided, old, now)

    found = await gather(map(is_current, inputs, ends, strict=True))
    return {partition for partition, is_fine in zip(partitions, found, strict=True) if not is_fine}


async def _end_of_old(log: Log, source: TopicPartition, now: Instant) -> int:
    """The offset after the records that a healthy reader has long handled."""
    return await log.offset_at(source, now / SECOND - _BEHIND_SECONDS)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerStatus(WorkerRow):
    """A worker, with what it does now.

    Attributes:
        is_live: whether an engine counts it among its workers. None if that is not known.
        slots: how many jobs it runs at most. None if it has not said so, or is not known to be live.
        queues: the queues that it serves. Empty if it is not known to be live.
        rests: the jobs that it must leave to other workers, because it only fails them.
    """

    is_live: bool | None
    slots: int | None
    queues: list[QueueName]
    rests: list[WorkerRest]

    @property
    def application_name(self) -> str:
        """Its application, for people. Empty if it has not said which it has."""
        return "" if self.application is None else application_in(self.application) or "(no name)"

    @property
    def short_digest(self) -> str:
        """Enough of its digest to tell two releases of an application apart."""
        return (self.digest or "")[:8]

    @property
    def status(self) -> str:
        """One word: `live`, `resting`, `unknown`, why it has left, or `gone` if that is not known."""
        if self.is_live:
            return "resting" if self.rests else "live"
        return "unknown" if self.is_live is None else (self.left_because or "gone").lower()


def worker_statuses(rows: Iterable[WorkerRow], roster: Roster | None, now: Instant) -> list[WorkerStatus]:
    """The workers of the view with what a verified roster says about them, the most recently seen first."""
    memberships: defaultdict[WorkerId, list[LiveWorker]] = defaultdict(list)
    for worker in () if roster is None else roster.workers:
        memberships[worker.worker_id].append(worker)
    is_whole = roster is not None and not roster.unknown
    found = []
    for row in rows:
        live = memberships[row.worker_id]
        columns = asdict(row)
        if live and not row.leases:
            columns["last_seen"] = now  # an idle worker causes no event
        found.append(
            WorkerStatus(
                **columns,
                is_live=bool(live) if live or is_whole or row.left_at is not None else None,
                slots=live[0].slots if live else None,
                queues=sorted(queue for each in live for queue in each.queues),
                rests=[rest for each in live for rest in each.rests],
            )
        )
    return sorted(found, key=lambda worker: (-worker.last_seen, worker.worker_id))
