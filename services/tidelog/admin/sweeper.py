"""Deletes the large values that nothing needs any more. Any number of projectors may do so at once.

A reference travels from its writer through an outbox, `commands`, `links` and `transitions` to the tables and
the observers. A sweep waits for each of these readers in turn, however long that takes. So a reference that
was anywhere on that way is in the tables when they are searched. Only a writer that still holds its reference
is invisible. The grace time covers that.
"""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from tidelog.admin.doctor.engines import engine_progress
from tidelog.admin.doctor.findings import CheckContext
from tidelog.inspection.lag import LOG_TIMEOUT
from tidelog.inspection.mismatches import is_of_another_log
from tidelog.log.port import Isolation, Log, TopicPartition
from tidelog.log.postgres.outbox import HoldsLog, Outbox
from tidelog.log.tail import newest_records
from tidelog.observer.dead_letters import MAX_LETTERS, open_letters
from tidelog.topics.groups import SINK, SOURCE, followed_topics
from tidelog.util.clock import Backoff, pause, unless_stopped, wall_clock
from tidelog.util.formatting import plural
from tidelog.values.large import LargeValues
from tidelog.values.stores import FileValues
from tidelog_events.errors import TidelogError
from tidelog_events.identity import NO_SEQUENCE
from tidelog_projections.projection import Projection
from tidelog_projections.tables import large_values as table

_logger: Final = logging.getLogger("tidelog.projector.sweeper")

_LINK_HOPS: Final = 4
"""How many times a sweep waits for `links`, since a reference may pass through that topic repeatedly.

For example, a command is forwarded, a follow-up goes to another partition, or a parent is asked and replies.
"""
_MAX_INTERVAL_SECONDS: Final = 6 * 3_600.0
"""A projector sweeps four times in each grace time, but at least this often."""
_MAX_POLL_SECONDS: Final = 30.0
_LIST_SECONDS: Final = 3_600.0
_DELETED_AT_ONCE: Final = 100


class Sweeper:
    """Sweeps the store of one installation."""

    def __init__(self, log: Log, projection: Projection, values: LargeValues) -> None:
        self._log, self._projection, self._values = log, projection, values
        self._settings, self._topics = values.settings, values.settings.topics
        self._context = CheckContext(log, self._topics, self._settings.partitions)
        self._interval = min(self._settings.large_values_grace / 4, _MAX_INTERVAL_SECONDS)

    async def run(self, stop: asyncio.Event) -> None:
        """Sweep now and four times in each grace time, until `stop` is set."""
        backoff = Backoff(min(self._interval, _MAX_POLL_SECONDS), self._interval)
        while not stop.is_set():
            try:
                await unless_stopped(stop, self._sweep())
            except TidelogError as error:
                _logger.log(backoff.log_level, "No large values are deleted for now: %s", error)
                await backoff.pause(stop)
            else:
                backoff.reset()
                await pause(stop, self._interval)

    async def _sweep(self) -> None:
        read, store = self._projection.read, self._values.store
        await self._refuse_shared_folder()
        began = min(await read(table.now), wall_clock())  # either clock may be ahead
        async with self._values.asking(_LIST_SECONDS):
            stored = set(await store.ids())
        if not stored:
            return
        await self._catch_up()
        unused = stored - await read(table.referenced)
        due = await read(table.mark_unused, unused, began, self._settings.large_values_grace)
        if not due:
            return
        ends = await self._ends(self._topics.transitions)
        await self._wait(partial(self._observer_behind, ends))
        doomed = sorted(due - await self._in_dead_letters() - await read(table.referenced))
        for start in range(0, len(doomed), _DELETED_AT_ONCE):
            ids = doomed[start : start + _DELETED_AT_ONCE]
            async with self._values.asking():
                await store.delete(ids)
            await read(table.unmark, ids)
        if doomed:
            _logger.info("Deleted %s that no job needs any more.", plural(len(doomed), "large value"))

    async def _refuse_shared_folder(self) -> None:
        """Raise if another installation uses the same folder, because its values would look unused."""
        if not isinstance(store := self._values.store, FileValues):
            return
        database_id = await self._projection.read(table.database_id)
        async with self._values.asking():
            others = await store.register(self._projection.address, database_id)
        if others:
            raise TidelogError(
                "an installation with another Postgres has used the same store. Give each its own "
                f"TIDELOG_LARGE_VALUES. If this one has only moved, delete {', '.join(others)} in the store."
            )

    async def _catch_up(self) -> None:
        """Wait until the tables show the effects of all that is in the outboxes and the log now."""
        topics = self._topics
        for address in self._settings.outboxes:
            with suppress(HoldsLog):  # the log itself, behind a pooler
                async with await Outbox.open(address, topics.commands) as outbox:
                    await self._wait(partial(_outbox_behind, outbox, await outbox.newest_id()))
        for topic in (topics.commands, *[topics.links] * _LINK_HOPS):
            await self._wait(partial(self._engine_behind, await self._ends(topic)))
        await self._wait(partial(self._projector_behind, await self._ends(topics.transitions)))
        await self._refuse_incomplete_tables()

    async def _refuse_incomplete_tables(self) -> None:
        """Offsets do not show events that retention has deleted, or that the tables are of another log."""
        engines = await engine_progress(self._context, range(await self._log.partitions(self._topics.state)))

        async def lacking() -> str | None:
            found: dict[int, int] = {n: at.sequence for n, at in (await self._projection.positions()).items()}
            lack = any(found.get(n, NO_SEQUENCE) + 1 < engine.next_sequence for n, engine in engines.items())
            return "the tables lack events. If that lasts, run `tidelog rebuild`" if lack else None

        await self._wait(lacking)
        if await is_of_another_log(self._projection, self._log, self._topics):
            raise TidelogError("the tables come from another log. `tidelog doctor` says what to do.")

    async def _ends(self, topic: str) -> dict[TopicPartition, int]:
        """The offset after the newest record of each partition, once the open transactions have ended."""
        tps = [TopicPartition(topic, number) for number in range(await self._log.partitions(topic))]
        written = {tp: await self._log.end_offset(tp, Isolation.UNCOMMITTED) for tp in tps}

        async def open_transaction() -> str | None:
            ends = {tp: await self._log.end_offset(tp) for tp in tps}
            return f"a transaction in {topic} is open" if _is_behind(ends, written) else None

        await self._wait(open_transaction)
        newest = await newest_records(self._log, tps, timeout=LOG_TIMEOUT)
        return {tp: record.offset + 1 for tp, record in newest.items()}

    async def _wait(self, obstacle: Callable[[], Awaitable[str | None]]) -> None:
        longest = min(self._settings.large_values_grace, _MAX_POLL_SECONDS)
        backoff = Backoff(0.1, longest)
        while (found := await obstacle()) is not None:
            if backoff.seconds >= longest:
                _logger.log(backoff.log_level, "No large values are deleted while %s.", found)
            await asyncio.sleep(backoff.take())

    async def _engine_behind(self, ends: Mapping[TopicPartition, int]) -> str | None:
        progress = await engine_progress(self._context, [tp.partition for tp in ends])
        offsets = {tp: offset for each in progress.values() for tp, offset in each.next_offsets.items()}
        return "an engine is behind" if _is_behind(offsets, ends) else None

    async def _projector_behind(self, ends: Mapping[TopicPartition, int]) -> str | None:
        positions = await self._projection.positions()
        offsets = {TopicPartition(self._topics.transitions, n): at.next_offset for n, at in positions.items()}
        return "a projector is behind" if _is_behind(offsets, ends) else None

    async def _observer_behind(self, ends: Mapping[TopicPartition, int]) -> str | None:
        for name, offsets in (await self._observers()).items():
            if _is_behind(offsets, ends):
                return (
                    f"the observer {name!r} is behind. Run it, or remove it with `tidelog observers forget`"
                )
        return None

    async def _observers(self) -> dict[str, Mapping[TopicPartition, int]]:
        """The offsets of all observers and sinks. A sink still counts if Kafka has deleted its offsets."""
        prefix, followed = self._topics.observer_groups, await followed_topics(self._log, self._topics)
        found: dict[str, Mapping[TopicPartition, int]] = {
            name: {} for name in followed if name.startswith(SINK)
        }
        if self._log.is_shared:  # without an ACL this raises, whereas the list would silently omit the groups
            await self._log.committed(prefix, self._topics.transitions)
        for group in await self._log.groups(prefix):
            if (group.committed or group.members) and not group.name.startswith(prefix + SOURCE):
                found[group.name.removeprefix(prefix)] = group.committed
        return found

    async def _in_dead_letters(self) -> set[str]:
        """The ids in the events that may still be redriven."""
        found = await open_letters(self._log, self._topics, list(await self._observers()))
        events = [letter.value or b"" for letters in found.values() for _, letter in letters]
        if len(events) >= MAX_LETTERS:
            raise TidelogError("observers have too many dead letters. Run `tidelog observers redrive`.")
        return {
            each for event in events for each in re.findall(table.ID_IN_JSON, event.decode(errors="replace"))
        }


async def _outbox_behind(outbox: Outbox, newest_id: int | None) -> str | None:
    is_behind = newest_id is not None and await outbox.newest_id(up_to=newest_id) is not None
    return f"jobs wait in the outbox {outbox.address}" if is_behind else None


def _is_behind(offsets: Mapping[TopicPartition, int], ends: Mapping[TopicPartition, int]) -> bool:
    return any(offsets.get(tp, 0) < end for tp, end in ends.items())
