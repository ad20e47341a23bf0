"""Jobs of tenants over some hours, and what the tables of usage must then hold."""

from collections import Counter
from datetime import UTC, datetime
from typing import Any

from msgspec.structs import replace
from tests.projections.story import HOUR, PARTITION, Story
from tests.projections.tables import Tables

from tidelog.util.clock import wall_clock
from tidelog_events.identity import Partition
from tidelog_events.instants import SECOND, Instant, to_datetime
from tidelog_events.transitions import AttemptEnd, Enqueued, JobTransition

DAY = 24 * HOUR * SECOND
BEGIN = Instant(wall_clock() // DAY * DAY - 10 * DAY - 2 * HOUR * SECOND)
"""22:00 on a recent day, since the server's clock decides which rows are too old."""
EVER = datetime(1970, 1, 1, tzinfo=UTC)


def at_hour(number: float) -> datetime:
    """The time so many hours after `BEGIN`."""
    return to_datetime(Instant(BEGIN + round(number * HOUR * SECOND)))


class Tenants(Story):
    """A partition whose jobs each wait for 2 s and work for 3 s, with its own ledger of them."""

    def __init__(self, partition: Partition = PARTITION) -> None:
        super().__init__(partition)
        self.state.now = BEGIN
        self.ledger: list[tuple[datetime, str]] = []

    def run(self, hour: float, *keys: str, queue: str = "default", **fields: Any) -> None:
        """Run a job for each key, one after the other, from so many hours after `BEGIN` on."""
        self.pass_time(max(0, hour * HOUR - (self.state.now - BEGIN) / SECOND))
        for key in keys:
            job_id = f"{queue}/{self.state.now}"
            self.enqueue(job_id, concurrency_key=key or None, **fields)
            self.pass_time(2)
            self.claim(queue)
            self.pass_time(3)
            self.report(job_id)
            self.ledger.append((to_datetime(self.state.now), key))
        self.pass_time(300)  # until the silent worker has left, so that no event comes before the next job

    def run_on_an_earlier_engine(self, hour: float, *keys: str) -> None:
        """As `run`, with the events of release 0.12.0."""
        first = len(self.events)
        self.run(hour, *keys)
        for number, event in enumerate(self.events[first:], first):
            if isinstance(event, JobTransition) and not isinstance(event, Enqueued):
                event = replace(event, concurrency_key=None, enqueued_at=None, enqueue_sequence=None)
                if isinstance(event, AttemptEnd):
                    event = replace(event, wait_seconds=None, work_seconds=None)
                self.events[number] = event

    def rows(self, length: int = HOUR) -> list[tuple[Any, ...]]:
        """What `stored_rows` must return."""
        jobs = Counter(
            (datetime.fromtimestamp(at.timestamp() // length * length, UTC), key) for at, key in self.ledger
        )
        return [(*row, count, count, 2 * count, 2, 3 * count) for row, count in sorted(jobs.items())]


async def stored_rows(tables: Tables, table: str = "usage_by_hour") -> list[tuple[Any, ...]]:
    figures = "jobs, succeeded, wait_seconds, longest_wait_seconds, work_seconds"
    return await tables.tuples(f"SELECT window_start, concurrency_key, {figures} FROM {table} ORDER BY 1, 2")  # noqa: S608


async def has_all(tables: Tables, story: Tenants) -> bool:
    """Whether both tables equal the ledger."""
    return (await stored_rows(tables), await stored_rows(tables, "usage_by_day")) == (
        story.rows(),
        story.rows(24 * HOUR),
    )


async def gaps(tables: Tables) -> list[tuple[Any, ...]]:
    return await tables.tuples(
        "SELECT coalesce(lower(gap), $1), upper(gap) FROM usage_coverage, unnest(gaps) AS gap ORDER BY 1",
        EVER,
    )
