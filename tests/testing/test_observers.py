"""Observers in a harness."""

import asyncio
from typing import Any

import pytest

from tidelog import App, ObserverContext, Retry, Transition
from tidelog.testing import Harness


async def test_observers_get_events_in_order_and_can_enqueue() -> None:
    app = App()
    seen: list[str] = []

    @app.job("work", retry=Retry(max_attempts=2, delays=[60]))
    async def work() -> None:
        raise ValueError("no good")

    @app.observer("steps", queue="default")
    async def steps(transition: Transition) -> None:
        seen.append(transition.TYPE)

    @app.observer("alerts", states=["DeadLettered"], retry=Retry(3, [30]), timeout=10)
    async def alerts(context: ObserverContext) -> None:
        job = await context.job()
        assert job is not None
        if context.try_number == 1:
            await asyncio.sleep(3_600)  # until the timeout
        if context.try_number == 2:
            raise ConnectionError
        async with app.client() as client:
            await client.enqueue("tell", f"{job.job_id}: {context.error}", queue="support")

    async with Harness(app) as h:
        job_id = await h.enqueue(work.job())
        await h.run_until_idle()
        assert seen == [step.TYPE for step in h.history(job_id)]
        [told] = h.jobs(wire_name="tell")
        assert told.payload_value == f"{job_id}: ValueError: no good"
        # A timeout after 10 s, a pause of 30 s, a failure, and another pause.
        assert told.enqueued_at - h.history(job_id)[-1].at == 70_000_000
        failures = [(failure.try_number, type(failure.error)) for failure in h.observer_failures]
        assert failures == [(1, TimeoutError), (2, ConnectionError)]


async def never_awaited(_transition: Transition) -> None: ...


def fails(context: ObserverContext) -> None:
    assert context.job_sync() is None
    raise LookupError(context.transition.TYPE)


@pytest.mark.parametrize(
    ("handler", "error"), [(fails, LookupError), (lambda transition: never_awaited(transition), TypeError)]
)
async def test_plain_functions_and_their_failures(handler: Any, error: type[Exception]) -> None:
    app = App()
    app.observer("pauses", types=["queue_paused"], retry=Retry(2, [5]))(handler)
    async with Harness(app) as h:
        await h.pause("work")
        await h.advance(60)
        assert [(type(failure.error), failure.is_dead_letter) for failure in h.observer_failures] == [
            (error, False),
            (error, True),
        ]
    async with Harness(app, raise_failures=True) as h:
        await h.pause("work")
        with pytest.raises(error) as caught:
            await h.run_due()
        assert caught.value.__notes__ == ["Raised by observer pauses."]
