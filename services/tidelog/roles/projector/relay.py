"""Forwards the jobs that applications enqueued in their own transactions, if the log is elsewhere.

It runs in projectors, because they need Postgres anyway. A batch that was appended before a crash is appended
again. Engines recognize its commands as repeats, so each job exists once.
"""

import asyncio
import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from tidelog.log.command_headers import Header
from tidelog.log.port import LogMoved, NewRecord, join_commands
from tidelog.log.postgres.outbox import HoldsLog, Outbox
from tidelog.roles.projector.job_type_copies import keep_job_types_copied
from tidelog.util.clock import Backoff
from tidelog.util.together import meanwhile
from tidelog_events.errors import TidelogError
from tidelog_events.identity import partition_of
from tidelog_postgres.address import shown

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_projections.projection import Projection

_logger: Final = logging.getLogger("tidelog.projector.relay")

_APPEND_SECONDS: Final = 10.0
_MAX_TRIES: Final = 15
_WAIT_SECONDS: Final = 0.25
"""How long a stop may take."""


class Relay:
    """Forwards the jobs of one outbox to the log. Any number may run; one at a time forwards.

    Args:
        log: where the engines read.
        topics: the names of the installation's topics.
        address: the database with the outbox.
        create: whether to create the outbox.
        tables: where the job types are that it copies into the outbox.
    """

    def __init__(
        self,
        log: Log,
        topics: Topics,
        address: str,
        *,
        create: bool = False,
        tables: Projection | None = None,
    ) -> None:
        self._tables = tables
        self._log = log
        self._topics = topics
        self._address = address
        self._create = create
        self._backoff = Backoff()

    async def run(self, stop: asyncio.Event) -> None:
        """Run until `stop` is set. After an error it logs a warning and tries again."""
        while not stop.is_set():
            try:
                async with (
                    await Outbox.open(self._address, self._topics.commands, create=self._create) as outbox,
                    meanwhile(self._copy_job_types(outbox)),
                ):
                    await self._forward(outbox, stop)
            except HoldsLog as error:
                _logger.warning("%s", error)
                return
            except LogMoved as error:
                _logger.log(self._backoff.log_level, "%s", error)
                await self._backoff.pause(stop)
            except TidelogError as error:
                _logger.log(
                    self._backoff.log_level, "Jobs in an outbox are not forwarded; retrying: %s", error
                )
                await self._backoff.pause(stop)

    async def _copy_job_types(self, outbox: Outbox) -> None:
        if self._tables is not None:
            await keep_job_types_copied(self._tables, outbox.session, self._topics.commands)

    async def _forward(self, outbox: Outbox, stop: asyncio.Event) -> None:
        topic = self._topics.commands
        partitions = await self._log.partitions(topic)
        producer = await self._log.producer()

        async def send(commands: Sequence[tuple[bytes, bytes, tuple[Header, ...]]]) -> None:
            records = (
                NewRecord(topic, partition_of(queue.decode(), partitions), queue, command, headers)
                for queue, command, headers in commands
            )
            await producer.append(join_commands(records), timeout=_APPEND_SECONDS)

        try:
            while not stop.is_set():
                if await outbox.changed(timeout=_WAIT_SECONDS):
                    while await outbox.forward(send) and not stop.is_set():
                        self._backoff.reset()
        finally:
            await producer.close()


async def until_forwarded(address: str, topics: Topics) -> None:
    """Wait until a relay has forwarded the jobs that an outbox has now. The relay logs the errors."""
    for _ in range(_MAX_TRIES):
        try:
            async with await Outbox.open(address, topics.commands, create=False) as outbox:
                newest = await outbox.newest_id()
                while newest is not None and await outbox.newest_id(newest) is not None:  # noqa: ASYNC110
                    await asyncio.sleep(_WAIT_SECONDS)
                return
        except HoldsLog:
            return
        except TidelogError:
            await asyncio.sleep(1)
    _logger.warning("The jobs in the outbox at %s are left for the next run.", shown(address))
