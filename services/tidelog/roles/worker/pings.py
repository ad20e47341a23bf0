"""Finds out whether any engine answers a worker, for `health` and the leader of `tidelog.running`.

Every reply is an answer, so only an idle worker has to ask. It sends a heartbeat without leases, which
changes nothing, and which the engines of all releases answer on any partition.
"""

import asyncio
import time
from contextlib import suppress
from itertools import cycle
from math import inf
from typing import Final

from tidelog.log.port import LogError, NewRecord, Producer
from tidelog.metrics.probes import Probe
from tidelog_events.codec import encode_command
from tidelog_events.commands import HEALTH_PING, Heartbeat
from tidelog_events.identity import ClientId, WorkerId

_QUIET_SECONDS: Final = 5.0
_REPEAT_SECONDS: Final = 1.0


class PingingProbe(Probe):
    """The probe of a worker that also watches the engines. Its times are from the monotonic clock."""

    _answered_at = -inf
    _awaited_since: float | None = -inf
    """When the first ping since the last answer was sent. None if there is no such ping. A worker that no
    engine has answered yet counts as having always waited."""

    @property
    def awaits_answer(self) -> bool:
        """Whether a ping is unanswered, or no engine has answered yet."""
        return self._awaited_since is not None

    @property
    def unanswered_seconds(self) -> float:
        """For how long the worker has awaited an answer."""
        since = self._awaited_since  # read once, because the worker's thread may change it
        return 0.0 if since is None else time.monotonic() - since

    def note_answer(self) -> None:
        """An engine has sent something to the worker."""
        self._answered_at = time.monotonic()
        self._awaited_since = None

    async def keep_pinging(self, producer: Producer, topic: str, partitions: int, worker: WorkerId) -> None:
        """Ask the partitions in turn while no engine answers, until cancelled."""
        ping = encode_command(
            Heartbeat(command_id=HEALTH_PING, reply_to=ClientId(worker), worker_id=worker, leases=[])
        )
        for partition in cycle(range(partitions)):
            while (left := self._answered_at + _QUIET_SECONDS - time.monotonic()) > 0:  # noqa: ASYNC110
                await asyncio.sleep(left)
            if self._awaited_since is None:
                self._awaited_since = time.monotonic()
            with suppress(LogError):  # the probe's own check reports an outage
                record = NewRecord(topic, partition, None, ping)
                await producer.append([record], timeout=_QUIET_SECONDS, is_durable=False)
            await asyncio.sleep(_REPEAT_SECONDS)
