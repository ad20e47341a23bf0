"""A log in memory with the topics of an installation."""

from collections.abc import Callable
from dataclasses import replace

from tests.at_work import at_work
from tests.log.memory import MemoryLog, MemoryStore
from tests.projections.story import Story, at_start, records_of
from tests.providers import waiting

from tidelog.log.topics import Topics
from tidelog.roles.projector import Projector
from tidelog_projections.projection import Projection

TOPICS = Topics("test")
BOUND = 60.0
"""The limit of every wait, in seconds. Far more than any needs."""
_RETENTION = 1_000.0


class ExpiringStore(MemoryStore):
    """A store whose transitions expire when a test says so."""

    def __init__(self) -> None:
        self._now = 0.0
        super().__init__(clock=lambda: self._now)

    def expire(self) -> None:
        """Delete all transitions, as retention does."""
        self._now += 2 * _RETENTION
        self.clean()


async def log_of(*stories: Story, store: MemoryStore | None = None) -> MemoryLog:
    """A log with a partition for each story, and its events."""
    log = MemoryLog(store)
    await log.create_topics(
        [
            replace(spec, retention_seconds=_RETENTION if spec.name == TOPICS.transitions else None)
            for spec in TOPICS.specs(len(stories))
        ]
    )
    for story in stories:
        write(log, story)
    return log


def write(log: MemoryLog, story: Story) -> None:
    """Append the events of a story since the last call."""
    log.store.append(records_of(story.take(), TOPICS))


async def project(log: MemoryLog, projection: Projection, *stories: Story) -> None:
    """Run a projector until it has written these stories."""
    async with at_work(Projector(log, TOPICS, projection, clock=at_start)):
        await reach(projection, *stories)


async def reach(projection: Projection, *stories: Story) -> None:
    """Wait until a running projector has written these stories."""
    for story in stories:
        last = story.events[-1]
        assert await projection.wait_for(last.partition, last.sequence, timeout=BOUND)


async def until(condition: Callable[[], bool]) -> None:
    """These tests interrupt a projector at a certain point, so they must act at once."""
    await waiting.until(condition, BOUND, pause=0)
