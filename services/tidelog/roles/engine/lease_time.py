"""Lets a lease expire only after the commands that the log had when the lease ended.

A heartbeat or a report of that lease may be among them. When a lease has ended by the clock, the engine notes
the time and then asks where `commands` ends. Once it has decided all commands before that offset, the leases
that ended by the noted time expire. docs/adr/0022-leases-follow-the-log.md has the reasons.
"""

from typing import NamedTuple

from tidelog.core.state.partition import PartitionState
from tidelog.log.port import Isolation, Log, TopicPartition
from tidelog_events.instants import Instant


class _Mark(NamedTuple):
    """Every command that the log had `at` this time is before `offset`."""

    at: Instant
    offset: int


class LeaseTime:
    """Advances `PartitionState.read_until` during one ownership term."""

    def __init__(self, log: Log, commands: TopicPartition, state: PartitionState) -> None:
        self._log = log
        self._commands = commands
        self._state = state
        self._mark: _Mark | None = None
        state.read_until = Instant(0)

    def next_mark(self) -> Instant | None:
        """When `mark_if_due` has work. None while the last mark waits for its commands."""
        return self._state.next_lease_timer() if self._mark is None else None

    async def mark_if_due(self, now: Instant) -> None:
        """If a lease has ended by `now`, note where the log ends. Raises `LogError`."""
        due = self.next_mark()
        if due is not None and self._state.lease_time < due <= now:
            self._mark = _Mark(now, await self._log.end_offset(self._commands, Isolation.UNCOMMITTED))

    def commands_decided(self, offset: int) -> None:
        """All commands of workers before this offset are decided."""
        if self._mark is not None and offset >= self._mark.offset:
            self._state.read_until = self._mark.at
            self._mark = None
