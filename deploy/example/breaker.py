"""A circuit breaker in Faust: pauses a queue for a minute when most attempts of a job type fail."""

import logging
import sys
import time

from tidelog import App, Settings, TidelogError
from tidelog.observer.faust import faust_app, transition_topic
from tidelog_events.transitions import DeadLettered, QueuePaused, QueueResumed, RetryScheduled, Succeeded

WINDOW = 30  # seconds; a rate covers the current window and the one before it
MIN_ATTEMPTS = 10
PAUSE = 60  # seconds

settings = Settings()
app = faust_app(settings, f"{settings.prefix}-breaker", topic_partitions=settings.partitions)
# All events of a queue are in one partition, in order. So keys that begin with the queue need no `group_by`.
counts = app.Table("counts", default=lambda: (0, 0, -1)).tumbling(WINDOW, expires=2 * WINDOW)
resumed_at = app.Table("resumed-at", default=lambda: -1)  # the sequence of the queue's last resume
PAUSED = sys.maxsize  # the value while a queue is paused, by anybody: no attempt comes after it


@app.agent(transition_topic(app, settings))
async def count_attempts(events):
    async for event in events:
        if isinstance(event, QueuePaused | QueueResumed):
            resumed_at[event.queue] = PAUSED if isinstance(event, QueuePaused) else event.sequence
        elif isinstance(event, Succeeded | RetryScheduled | DeadLettered) and is_relevant(event):
            key = f"{event.queue} {resumed_at[event.queue]} {event.wire_name}"  # a resume starts a new count
            failed, attempts, last = counts[key].current()
            if event.sequence <= last:  # after a crash, the latest events come again
                continue
            failed, attempts = failed + (not isinstance(event, Succeeded)), attempts + 1
            counts[key] = (failed, attempts, event.sequence)
            failed_before, attempts_before, _ = counts[key].delta(WINDOW)
            failed, attempts = failed + failed_before, attempts + attempts_before
            if attempts >= MIN_ATTEMPTS and failed > attempts / 2:
                await pause(event.queue, f"breaker: {failed} of {attempts} attempts failed")


def is_relevant(event):
    """A first start replays the whole history. Old failures say nothing about the present."""
    is_recent = event.at / 1_000_000 > time.time() - WINDOW
    return is_recent and event.worker_id is not None and event.sequence > resumed_at[event.queue]


async def pause(queue, reason):
    try:
        async with App(settings).client() as client:
            # The engine ends this pause, even if the breaker is down by then. It never shortens another one.
            await client.pause_queue(queue, duration=PAUSE, actor=reason)
        resumed_at[queue] = PAUSED  # more failures may come before the event of this pause
    except TidelogError as error:
        logging.getLogger("breaker").warning("Could not pause %s; the next attempt retries: %s", queue, error)


@app.page("/rates/")
async def rates(web, request):  # noqa: ARG001
    """The windows of the last minute."""
    rows = []
    for (key, (start, end)), (failed, attempts, _) in counts.table.items():
        if end > time.time() - 2 * WINDOW:
            queue, _, job_type = key.split(" ", 2)
            rows.append({"queue": queue, "type": job_type, "start": start, "failed": failed, "of": attempts})
    return web.json(rows)
