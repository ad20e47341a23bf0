"""The lag of observers, for `tidelog observers` and `tidelog doctor`."""

from dataclasses import replace

from tests.providers.waiting import until
from tests.roles.observer.stage import HASTY, NEVER, START, TOPICS, Seen, Stage, position_of

from tidelog.observer.status import observer_statuses
from tidelog_events.instants import SECOND, Instant


async def test_unresolved_events_are_counted_and_dated(stage: Stage) -> None:
    assert await observer_statuses(stage.log, TOPICS) == []
    first, second = stage.partitions
    await first.enqueued(5)
    await second.enqueued(3)
    seen = Seen()
    handler = seen.blocking_handler(lambda context: position_of(context) == "0-1")
    no_grace = replace(HASTY, grace_seconds=0.0)
    async with stage.observing(handler, timeout=NEVER, settings=no_grace) as observer:
        await until(lambda: seen.has("0-1") and observer.counters.delivered == 4)
        assert (await stage.status()).members == 1
    seen.release.set()
    await second.enqueued(2)  # while it does not run
    status = await stage.status()
    assert (status.observer_id, status.members, status.dead_letters) == ("watch", 0, 0)
    assert [(position.next_offset, position.events, position.oldest) for position in status.positions] == [
        (1, 4, START + SECOND),
        (3, 2, START + 3 * SECOND),
    ]
    assert status.events == 6
    assert status.lag_seconds(Instant(START + 91 * SECOND)) == 90

    async with stage.observing(Seen().handler()) as observer:
        await until(lambda: observer.counters.delivered == 6)
    status = await stage.status()
    assert (status.events, status.lag_seconds(Instant(10**18))) == (0, 0)
