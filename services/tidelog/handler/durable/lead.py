"""Lets a handler go on once the log has the record of a step (docs/adr/0024-the-log-confirms.md).

Such a record *goes ahead*. It gets no reply, and names the unconfirmed record before it in `follows`. So does
the next ordinary command, and its reply then confirms the whole chain:

- The engine stores no record whose predecessor is missing, so the chain has no hole.
- The reply says where the chain ends among the job's records. If that is where the attempt expects it, no
  signal and no end of a call has come in between.

In any other case the chain is sent again with replies, which tell what the attempt has missed.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from tidelog.handler.durable.step_port import StepHost, UnsentStep
from tidelog.handler.durable.step_records import StepRecords
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND
from tidelog_events.replies import Result, StepReply

_MAX_RECORDS: Final = 100
_MAX_AGE: Final = SECOND
"""Records go ahead only for so long after the engine's last answer to the attempt. Slow steps would gain
nothing. The wall clock measures it, since it also counts the time for which the machine was suspended."""


class Lead:
    """The records of one attempt that the log has, and that no engine has confirmed."""

    def __init__(self, host: StepHost, records: StepRecords) -> None:
        self._host, self._records = host, records
        self._chain: list[UnsentStep] = []
        self._answered_at = wall_clock()

    def __bool__(self) -> bool:
        return bool(self._chain)

    @property
    def may_grow(self) -> bool:
        """Whether the engine has answered so recently that another record may go ahead."""
        return len(self._chain) < _MAX_RECORDS and abs(wall_clock() - self._answered_at) < _MAX_AGE

    async def extend(self, unsent: UnsentStep) -> bool:
        """Let a record go ahead. Returns False if it needs the engine's reply after all."""
        if not await self._host.record_ahead(unsent, self._last_name):
            return False
        self._chain.append(unsent)
        self._records.add_unconfirmed(unsent)
        return True

    async def confirm_with(self, send: Callable[[str | None], Awaitable[list[StepReply]]]) -> list[StepReply]:
        """Send commands that can be repeated, and return their replies. `send` takes their `follows`."""
        replies = await send(last := self._last_name)
        if last is not None and replies[0].followed != list(self._records.steps).index(last):
            await self._repeat(is_incomplete=replies[0].result is Result.STEP_MISSING)
            replies = await send(None)
        self._chain, self._answered_at = [], wall_clock()
        return replies

    @property
    def _last_name(self) -> str | None:
        return self._chain[-1].known.name if self._chain else None

    async def _repeat(self, *, is_incomplete: bool) -> None:
        """If records are missing, each waits for its reply, so that none is stored behind a refused one."""
        for wave in [[each] for each in self._chain] if is_incomplete else [self._chain]:
            replies = await self._host.record(wave[0].known.name, wave)
            for sent, reply in zip(wave, replies, strict=True):
                await self._records.accept_late(sent, reply)
