"""The clock that an engine believes (docs/protocol/log.md#time).

A partition's time never goes back, so a single reading that is a year ahead would do harm for years. So the
log's server must confirm the host's clock, at a takeover and after each jump. The monotonic clock alone could
not do that, because it stands still while a laptop sleeps.
"""

import logging
import time
from contextlib import suppress
from math import inf

from tidelog.core.changelog import saved_position
from tidelog.core.entries import POSITION_KEY
from tidelog.log.clock_headers import WORKER_NAMED_FOR, WrongClock
from tidelog.log.port import Log, NewRecord, Record, TopicPartition
from tidelog.log.tail import newest_records
from tidelog.log.topics import Topics
from tidelog.util.clock import MAX_CLOCK_DIFFERENCE, Clock
from tidelog.util.formatting import ahead_or_behind, span
from tidelog_events.instants import SECOND, Instant
from tidelog_events.jsontext import NotJson, loads

logger = logging.getLogger("tidelog.engine")

_LEAD_HEADER = "ahead-of-server"
"""By how much the partition is ahead of a server that it does not follow. The next owner keeps that."""
_SEARCH_SECONDS = 10.0
_MAX_WORKERS = 10
_MAX_NAME = 200
_MIN_JUMP = SECOND
_MAX_TAKEOVER_ERROR = 3_600 * SECOND + MAX_CLOCK_DIFFERENCE
"""At a takeover, a host this close to the server is believed, unless the earlier owners vouch for the server.
Kafka 4 also allows an hour."""
_RECENT = 60 * SECOND
"""A clock this soon after the newest decision continues the time of that decision's engine. It covers the
interval between the claims of an idle worker, and the takeover after a crash."""
_MAX_FIRST_LEAD = 86_400 * SECOND
"""A new partition has no time that would show a jump. It risks this much, since the server may be behind."""
_RECHECK_INTERVAL = 5 * SECOND
"""While the clocks disagree. The engine would not notice otherwise that the server's clock was corrected."""


def _monotonic() -> int:
    return round(time.monotonic() * SECOND)


def _agree(host: Instant, earliest: int, latest: int) -> bool:
    return earliest - MAX_CLOCK_DIFFERENCE <= host <= latest + MAX_CLOCK_DIFFERENCE


def _continues(reading: int, decided: int) -> bool:
    return -MAX_CLOCK_DIFFERENCE <= reading - decided < _RECENT


class CheckedClock:
    """The host's clock, or the server's if they disagree and the server's is closer to the time so far.

    After a jump of the host's clock, it stands still until the next `check`.

    A takeover has to estimate the time so far. If the clocks are within `_MAX_TAKEOVER_ERROR`, it takes the
    time that the last owner would have, if that owner disagreed with the server too. Otherwise it takes the
    server's if only that continues the newest decision of any partition, and the host's if not.
    """

    def __init__(self, host: Clock, log: Log, topics: Topics, partition: int, last_decision: Instant) -> None:
        self._host, self._log, self._state = host, log, TopicPartition(topics.state, partition)
        self._transactional_id = topics.clock_transactional_id(partition)
        self._now, self._read_at = last_decision, _monotonic()
        self._highest = 0
        self._check_at = -inf
        self._has_jumped = False
        # The differences from the monotonic clock at the last check. The server's is set if it is believed.
        self._host_offset = inf
        self._server_offset: int | None = None
        self._disagreement: WrongClock | None = None
        self._has_server_time = True
        self._workers: dict[str, WrongClock] = {}

    def __call__(self) -> Instant:
        """The time."""
        host, monotonic = self._host(), _monotonic()
        self._has_jumped = self._has_server_time and abs(host - monotonic - self._host_offset) > _MIN_JUMP
        if self._has_jumped:
            self._check_at = -inf
        else:
            self._advance(host, monotonic)
        return self._now

    @property
    def is_confirmed(self) -> bool:
        """Whether the server has told its time at the last check, and the two clocks agreed."""
        return self._has_server_time and self._disagreement is None

    def _advance(self, host: Instant, monotonic: int) -> None:
        self._now = host if self._server_offset is None else Instant(monotonic + self._server_offset)
        self._read_at, self._highest = monotonic, max(self._highest, self._now)

    async def check(self) -> bool:
        """Ask the server if necessary. Returns whether a disagreement began or ended. Raises `LogError`."""
        self()
        if self._read_at < self._check_at:
            return False
        asked_at = _monotonic()
        earliest = await self._log.server_time(self._transactional_id)
        host, monotonic = self._host(), _monotonic()
        had_agreed, self._has_server_time = self._disagreement is None, earliest is not None
        self._host_offset, self._check_at = host - monotonic, inf
        if earliest is not None:
            latest = earliest + monotonic - asked_at
            if not self._highest and not _agree(host, earliest, latest):
                await self._resume(host, earliest, latest)
            self._compare(host, monotonic, earliest, latest)
        self._advance(host, monotonic)
        if had_agreed and (clocks := self._disagreement) is not None:
            follows_host = self._server_offset is None
            logger.warning(
                "This host's clock is %s that of %s. Partition %d goes by the %s clock. If that clock is the"
                " wrong one, schedules, due times, deadlines and the delays of clients are %s %s."
                " Check NTP on both.",
                ahead_or_behind(*clocks),
                self._log.address,
                self._state.partition,
                "host's" if follows_host else "server's",
                span(min(clocks), max(clocks)),
                "early" if follows_host == (clocks.own > clocks.other) else "late",
            )
        return had_agreed != (self._disagreement is None)

    async def _resume(self, host: Instant, earliest: int, latest: int) -> None:
        """Estimate the time at a takeover. The last decision may be too old to tell the clocks apart."""
        found = await newest_records(self._log, [self._state], timeout=_SEARCH_SECONDS)
        lead = dict(found[self._state].headers).get(_LEAD_HEADER) if found else None
        if earliest - _MAX_TAKEOVER_ERROR < host < latest + _MAX_TAKEOVER_ERROR:
            if lead is None:
                decided = await self._newest_decision()
                is_server = _continues(latest, decided) and not _continues(host, decided)
                self._now = Instant(latest) if is_server else host
            else:
                self._now = Instant(earliest + int(lead))
        elif host > latest and lead and int(lead):
            self._now = max(self._now, Instant(earliest + int(lead)))

    async def _newest_decision(self) -> int:
        """The time of the newest decision in any partition, so that idle and busy ones choose alike."""
        topic = self._state.topic
        states = [TopicPartition(topic, number) for number in range(await self._log.partitions(topic))]
        found = await newest_records(self._log, states, timeout=_SEARCH_SECONDS, key=POSITION_KEY.encode())
        return max((saved_position(record.value or b"").now for record in found.values()), default=0)

    def _compare(self, host: Instant, monotonic: int, earliest: int, latest: int) -> None:
        """The server's clock is now between `earliest` and `latest`, since its answer took time."""
        self._server_offset = self._disagreement = None
        if _agree(host, earliest, latest):
            return
        is_believed = not self._now and host < latest + _MAX_FIRST_LEAD
        expected = host if is_believed else self._now + monotonic - self._read_at
        server = Instant(min(max(expected, earliest), latest))
        self._disagreement, self._check_at = WrongClock(host, server), monotonic + _RECHECK_INTERVAL
        if abs(server - expected) < abs(host - expected):
            self._server_offset = server - monotonic

    def note_worker(self, command: Record) -> None:
        """If a worker says that its clock is wrong, the next positions pass that on to `tidelog doctor`."""
        if (clock := WrongClock.read(command)) is not None:
            with suppress(NotJson):
                match loads(command.value or b""):
                    case {"worker_id": str(worker)} if worker.isprintable():
                        self._workers[worker[:_MAX_NAME]] = clock

    def stamp(self, records: list[NewRecord]) -> None:
        """Prepare the records of a transaction, of which the last one is the partition's position.

        Records get the host's time by default. If that is not believed, Kafka would refuse them, or expire
        them at the wrong time, so they get the time of this clock instead. The position gets the highest
        reading so far, so that brokers which do not tell their time can still refuse a corrected jump.
        """
        now = self()
        if self._server_offset is not None or self._has_jumped:
            records[:] = [record._replace(written_at=now // 1_000) for record in records]
        position = records[-1]
        headers = position.headers
        if (clocks := self._disagreement) is not None:
            lead = clocks.own - clocks.other if self._server_offset is None else 0
            headers += (clocks.header(), (_LEAD_HEADER, b"%d" % lead))
        if self._workers:
            recent = [one for one in self._workers.items() if one[1].other > self._now - WORKER_NAMED_FOR]
            self._workers = dict(recent[-_MAX_WORKERS:])
            headers += tuple(clock.header(worker) for worker, clock in self._workers.items())
        records[-1] = NewRecord(*position[:4], headers, self._highest // 1_000)
