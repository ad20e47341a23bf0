"""A partition whose changes are written to a changelog, as an engine does, so that a test can restart it."""

import asyncio
from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from typing import cast

from tidelog.core.changelog import (
    InputPositions,
    Restored,
    dirty_range,
    position_change,
    restore,
    take_changes,
)
from tidelog.core.decision import Decision
from tidelog.core.entries import POSITION_KEY
from tidelog.core.state.checkpoint import collect_deferred
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.retention import Retention
from tidelog.log.port import Log, TopicPartition
from tidelog.roles.engine.store import Store
from tidelog_events.cron import BUNDLED, ZoneDatabase
from tidelog_events.identity import JobId, Partition
from tidelog_events.instants import LAST_INSTANT, Instant
from tidelog_events.transitions import JobEvent, RosterEvent, Transition

NO_LIMIT = 1 << 40


class StoredPartition:
    def __init__(self, partition: int = 0, partitions: int = 1, retention: Retention | None = None) -> None:
        self.state = PartitionState(Partition(partition), partitions, retention or Retention())
        self.changelog: dict[str, bytes] = {}
        self.events: list[Transition] = []

    def commit(self, commands: int = 0, now: Instant = LAST_INSTANT) -> None:
        """Write the changes that are due by `now`, and the position after `commands`."""
        self.state.checkpoint(now, NO_LIMIT)
        changes = (*take_changes(self.state), position_change(self.state, InputPositions(commands, 0)))
        for change in changes:
            if change.value is None:
                self.changelog.pop(change.key, None)
            else:
                self.changelog[change.key] = change.value

    def restart(self, zones: ZoneDatabase = BUNDLED) -> Restored:
        """Replace the state by what the changelog has, and those of `events` that it lacks.

        The order of the entries must not matter.
        """
        state = self.state
        entries = reversed(self.changelog.items())
        delayed = delayed_events(self.changelog.get(POSITION_KEY), self.events)
        restored = restore(entries, state.partition, state.partitions, state.retention, zones, events=delayed)
        self.state = restored.state
        return restored


def delayed_events(position: bytes | None, events: Iterable[Transition]) -> Iterable[JobEvent]:
    """Those of all events of a partition that the entries of jobs lack."""
    missing = range(0) if position is None else dirty_range(position)
    found: dict[JobId, list[JobEvent]] = {}
    for event in events:
        if event.sequence in missing:
            collect_deferred(found, event)
    return chain.from_iterable(found.values())


def events_of(decision: Decision) -> list[Transition]:
    return [output for output in decision.outputs if isinstance(output, Transition)]


def events_without_roster(decision: Decision) -> list[Transition]:
    return [event for event in events_of(decision) if not isinstance(event, RosterEvent)]


class _Log:
    """As much of a log as a store needs."""

    address = "test"

    async def end_offset(self, *_: object) -> int:
        return 0


class _LoopWithoutThreads(asyncio.SelectorEventLoop):
    """Nothing runs beside a save here, and handing it to a thread would take longer than the save."""

    def run_in_executor(self, _executor, function, *arguments):
        result = self.create_future()
        result.set_result(function(*arguments))
        return result


class ArchivedPartition:
    """A partition whose ended jobs are in a store, and no longer in memory."""

    def __init__(self, folder: Path, retention: Retention) -> None:
        self.folder = folder
        self.store = Store(folder)
        self.state = PartitionState(Partition(0), 1, retention, archive=self.store)
        self._loop = _LoopWithoutThreads()

    def begin_commit(self, now: Instant = LAST_INSTANT) -> None:
        """Commit the transaction in flight, and begin one with the changes that are due by `now`."""
        self.store.commit()
        self.state.checkpoint(now, NO_LIMIT)
        self.store.begin((*take_changes(self.state), position_change(self.state, InputPositions(0, 0))))

    def save(self) -> None:
        """Save what is committed, and remove it from memory."""
        source = TopicPartition("state", 0)
        self._loop.run_until_complete(self.store.save(cast("Log", _Log()), source, self.state))

    def commit(self, now: Instant = LAST_INSTANT) -> None:
        """Commit and save the changes that are due by `now`."""
        self.begin_commit(now)
        self.store.commit()
        self.save()

    def restart(self, events: Iterable[Transition] = (), now: Instant = LAST_INSTANT) -> None:
        """Replace the state by what the store has, and the events that it lacks."""
        self.commit(now)
        self.reopen(events)

    def reopen(self, events: Iterable[Transition] = ()) -> None:
        """As `restart`, without a commit."""
        self._loop.run_until_complete(self.store.close())
        self.store = Store(self.folder)
        entries, retention = self.store.entries(), self.state.retention
        delayed = delayed_events(self.store.position(), events)
        self.state = restore(entries, Partition(0), 1, retention, archive=self.store, events=delayed).state

    def close(self) -> None:
        """Close the store."""
        self._loop.run_until_complete(self.store.close())
        self._loop.close()
