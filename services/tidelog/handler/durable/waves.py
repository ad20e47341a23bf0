"""Sends the records that are ready at the same time as one *wave*, so that they share a transaction.

An attempt must learn of all records in the engine's order and without gaps, since every replay sees that
order. Three rules make a wave equal to the same records sent one by one:

- Only one wave or poll is in flight, and its replies are taken in the order of sending.
- The engine decides a wave in that order too, however often it is repeated. See `StepHost.record`.
- A record that may drop others is sent alone. It could make room for an earlier record that was refused,
  which a repeat of the wave would then store out of order.

A record that is the only work of its attempt may go ahead instead: see `lead.py`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from tidelog.handler.durable.lead import Lead
from tidelog.handler.durable.notes import Notes
from tidelog.handler.durable.room import Room
from tidelog.handler.durable.step_port import StepHost, UnsentStep
from tidelog.handler.durable.step_records import StepRecords
from tidelog_events.bounds import MAX_STEP_BYTES
from tidelog_events.instants import Instant
from tidelog_events.replies import StepReply

_MAX_RECORDS: Final = 100


@dataclass(slots=True, eq=False)
class _ReadyStep:
    unsent: UnsentStep
    step: str | None
    is_wanted: Callable[[], bool]
    reply: StepReply | BaseException | None = None


class Waves:
    """Sends the records and polls of one attempt.

    Attributes:
        lead: the records that have gone ahead.
    """

    def __init__(self, host: StepHost, records: StepRecords, room: Room, notes: Notes) -> None:
        self._host, self._records, self._room, self._notes = host, records, room, notes
        self.lead = Lead(host, records)
        self._ready: dict[_ReadyStep, None] = {}
        self._joining = asyncio.Lock()
        """Keeps the place of a record while it waits for a key or for the store of large values."""
        self._turn = asyncio.Lock()
        """The first record of a wave holds it to send them all. Each of the others then takes its reply."""

    async def record(
        self,
        prepare: Callable[[], Awaitable[UnsentStep]],
        step: str | None = None,
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> None:
        """Return when the engine has accepted a record, or when it is no longer wanted and was not sent.

        `step` names the step whose value or failure this is.
        """
        async with self._joining:
            if not is_wanted():
                return
            ready = _ReadyStep(await prepare(), step, is_wanted)
        await self._record_in_wave(ready)

    async def record_alone(self, unsent: UnsentStep, step: str | None) -> None:
        """As `record`, for a value beside which nothing else is open. It goes ahead if it is sure to fit."""
        if self.lead.may_grow and self._room.is_ample:
            unsent.notes = self._notes.take_alone(step or unsent.known.name)
            if await self.lead.extend(unsent):
                return
        await self._record_in_wave(_ReadyStep(unsent, step, lambda: True))

    async def settle(self) -> None:
        """Let the engine confirm the records that have gone ahead, and learn what has come meanwhile."""

        async def poll(follows: str | None) -> list[StepReply]:
            return [await self._host.poll((), follows)]

        if self.lead:
            [reply] = await self.lead.confirm_with(poll)
            await self._records.add_missed(reply)

    async def _record_in_wave(self, ready: _ReadyStep) -> None:
        self._ready[ready] = None
        try:
            async with self._turn:
                if ready in self._ready:
                    await self._send()
                if isinstance(ready.reply, BaseException):
                    raise ready.reply
                if ready.reply is not None:
                    await self._records.accept(ready.unsent, ready.reply)
        finally:
            self._ready.pop(ready, None)

    async def poll(self, drops: tuple[str, ...] = ()) -> bool:
        """As `StepRecords.poll`. No record joins meanwhile, so a poll never comes within a wave."""
        async with self._joining, self._turn:
            return await self._records.poll(drops)

    async def store_wait_ends(self, ends: dict[str, Instant]) -> None:
        """As `poll`, and let later attempts know when these waits end."""
        async with self._joining, self._turn:
            await self._records.add_missed(await self._host.store_wait_ends(ends))

    async def _send(self) -> None:
        if self._host.may_linger and len(self._room.claims) > len(self._ready):
            await asyncio.sleep(0)  # other operations may be ready in this very moment
        if not (wave := self._take_wave()):
            return
        record = partial(self._host.record, wave[0].unsent.known.name, [each.unsent for each in wave])
        try:
            replies = await self.lead.confirm_with(record)
        except BaseException as error:
            for each in wave:
                each.reply = error
            raise
        for each, reply in zip(wave, replies, strict=True):
            each.reply = reply

    def _take_wave(self) -> list[_ReadyStep]:
        """The next records. Together they are no larger than one step may be, which `Room` relies on."""
        wave: list[_ReadyStep] = []
        size = 0
        for ready in list(self._ready)[:_MAX_RECORDS]:
            unsent = ready.unsent
            size += len(unsent.value)
            is_alone = self._room.may_drop(ready.step, places=len(wave) + 2)
            if wave and (is_alone or size > MAX_STEP_BYTES):
                break
            del self._ready[ready]
            if ready.is_wanted():
                wave.append(ready)
                if unsent.known.child:
                    unsent.drops = self._room.drops(places=2)
                else:
                    unsent.drops = self._room.drops(ready.step)
                    unsent.notes = unsent.notes or self._notes.take(ready.step or unsent.known.name)
                if is_alone:
                    break
        return wave
