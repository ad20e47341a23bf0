"""The method of `Client` that simulates a queue's recorded jobs with other settings."""

from __future__ import annotations  # `inspect.signature` would fail at the imports for type checkers

import asyncio
import threading
from datetime import datetime
from typing import TYPE_CHECKING

from msgspec import UNSET, UnsetType

from tidelog.client.building.checking import check_queue, check_time
from tidelog.client.errors import NoProjection
from tidelog.client.freshness import Writes
from tidelog.client.methods.base import ClientBase
from tidelog.explain.whatif.question import Question, parse_changes
from tidelog.util.clock import wall_clock

if TYPE_CHECKING:
    from tidelog.explain.whatif.answer import WhatIf


class WhatIfMethods(ClientBase):
    """Tries other limits on the past."""

    async def what_if(
        self,
        queue: str,
        *,
        since: datetime,
        until: datetime | None = None,
        slots: int | None = None,
        limit: int | UnsetType | None = UNSET,
        rate: str | UnsetType | None = UNSET,
        fair: bool | None = None,
        key: str | None = None,
        key_limit: int | UnsetType | None = UNSET,
        key_rate: str | UnsetType | None = UNSET,
        weight: int | None = None,
    ) -> WhatIf:
        """Simulate how long the recorded jobs of a queue would have waited with other settings.

        It changes nothing. A limit of None removes that limit, and omitted settings stay as they were. The
        simulation runs in a thread, and takes up to minutes of CPU time for a busy period.

        Args:
            queue: the queue.
            since, until: the period. It ends now by default.
            slots: how many of its jobs all workers together can run.
            limit, rate, fair, key_limit, key_rate: as for `App.queue`.
            key: apply `key_limit`, `key_rate` and `weight` only to this concurrency key, as `set_key` would.
            weight: the key's share of the queue.

        Raises:
            BadQuestion: a setting or the period is wrong, or no job of the period has the key.
            UnknownQueue: there is no such queue.
            LogUnavailable, ProjectionUnavailable, NoProjection: as for `why`.
        """
        from tidelog.explain.whatif.answer import compare  # it imports the whole core

        name, now = check_queue(queue), wall_clock()
        given = {"limit": limit, "rate": rate, "key_limit": key_limit, "key_rate": key_rate}
        texts = {option: str(value) for option, value in given.items() if value is not UNSET}
        changes = parse_changes(name, fair=fair, key=key, weight=weight, **texts)
        end = now if until is None else min(now, check_time("until", until))
        question = Question(name, check_time("since", since), end, slots, changes)
        if self._read_recording is None:
            raise NoProjection("`what_if` needs a log and Postgres, and this client was opened without them.")
        await self.reads.showing(Writes.OWN_DECIDED, name)
        recording = await self._read_recording(question)
        is_abandoned = threading.Event()

        def stop_if_abandoned(*_: object) -> None:
            if is_abandoned.is_set():
                raise asyncio.CancelledError

        try:
            return await asyncio.to_thread(compare, recording, question, stop_if_abandoned)
        finally:
            is_abandoned.set()
