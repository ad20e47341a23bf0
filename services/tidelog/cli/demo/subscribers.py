"""The consumer groups of the demonstration: an observer that is killed, and on Kafka a plain one."""

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidelog.cli.console import print_line
from tidelog.cli.demo.fence import kafka_options
from tidelog.demo.receipts import OBSERVER, RECEIPTS
from tidelog.runtime.supervisor import RoleProcess
from tidelog.settings import Settings
from tidelog.util.clock import cancel_and_wait
from tidelog_projections.projection import Projection

_CATCH_UP_SECONDS: Final = 30.0
_END_SESSION: Final = """\
DELETE FROM tidelog_log.heartbeats WHERE group_id IN (SELECT id FROM tidelog_log.groups WHERE name = $1)"""


@dataclass(slots=True)
class Subscribers:
    """The successes that the observer and the plain consumer group have seen.

    Attributes:
        receipts: the file to which the observer adds each job that has succeeded.
        plain: the same jobs as the plain consumer group has read them. None without Kafka.
    """

    receipts: Path
    plain: list[str] | None = None
    was_killed: bool = False

    async def catch_up(self, succeeded: set[str]) -> None:
        """Wait until the subscribers have seen these jobs. After a timeout, `check` reports the failure."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_CATCH_UP_SECONDS):
                while not all(is_true for _, is_true in self.check(succeeded)):  # noqa: ASYNC110  it reads a file
                    await asyncio.sleep(0.05)

    def check(self, succeeded: set[str]) -> Iterator[tuple[str, bool]]:
        """Yield each expectation, and whether it is met."""
        seen = self.receipts.read_text().splitlines() if self.receipts.exists() else []
        missed, again = len(succeeded - set(seen)), len(seen) - len(set(seen))
        yield (
            f"A killed observer missed {missed:,} of {len(succeeded):,} successes, and got {again:,} again",
            self.was_killed and set(seen) == succeeded,
        )
        if self.plain is not None:
            yield (
                f"A plain Kafka consumer group read {len(set(self.plain)):,} of {len(succeeded):,} successes",
                set(self.plain) == succeeded,
            )


@asynccontextmanager
async def subscribing(
    settings: Settings, home: Path, projection: Projection, start: Callable[..., Awaitable[RoleProcess]]
) -> AsyncIterator[Subscribers]:
    """Run the subscribers during the block.

    `start` starts a role, and stops it at the end of the demonstration.
    """
    subscribers = Subscribers(home / RECEIPTS)

    async def observe() -> None:
        first = await start("observe", "tidelog.demo.receipts:app")
        subscribers.was_killed = await first.wait() == -signal.SIGKILL
        if subscribers.was_killed:
            print_line("The observer was killed in the middle of an event, by its own SIGKILL. It restarts")
            if settings.kafka is None:
                print_line("To save 10 s, the demonstration removes the dead process from its consumer group")
                group = settings.topics.observer_group(OBSERVER)
                await projection.postgres.run(lambda connection: connection.execute(_END_SESSION, group))
            await start("observe", "tidelog.demo.receipts:app")

    tasks = [asyncio.create_task(observe())]
    if (options := kafka_options(settings)) is not None:
        from tidelog.demo.plain_kafka import consume

        subscribers.plain = []
        reading = consume(options, settings.topics.transitions, f"{settings.prefix}-plain", subscribers.plain)
        tasks.append(asyncio.create_task(reading))
    try:
        yield subscribers
    finally:
        await cancel_and_wait(*tasks)
