"""A job that is enqueued without a retry policy has that of its handler."""

import pytest

from tidelog import App, JobContext, Retry, Schedule
from tidelog.testing import Harness

app = App()
charges = []


@app.job("charge", queue="billing", retry=Retry(max_attempts=2, delays=[1]))
async def charge(ctx: JobContext) -> None:
    charges.append(ctx.max_attempts)
    raise ConnectionError


@app.job("order")
async def order(ctx: JobContext, attempts: int | None) -> None:
    ctx.follow_up("charge", {}, queue="billing", retry=Retry(attempts) if attempts else None)


async def enqueue(client, retry):
    await client.enqueue("charge", {}, retry=retry)  # not on the queue of the handler


async def follow_up(client, retry):
    await client.enqueue(order.job(retry and retry.max_attempts))


async def schedule(client, retry):
    await client.put_schedule(Schedule("billing/yearly", "0 0 1 6 *", "charge", {}, retry=retry))
    await client.trigger_schedule("billing/yearly")


@pytest.mark.parametrize(("retry", "attempts"), [(None, 2), (Retry(), 10)])
@pytest.mark.parametrize("way", [enqueue, follow_up, schedule])
async def test_the_policy_of_the_handler_applies_unless_the_command_has_one(way, retry, attempts):
    charges.clear()
    async with Harness(app) as harness:
        await way(harness.client, retry)
        await harness.advance(3_600)
        [job] = [job for job in harness.jobs() if job.wire_name == "charge"]
        assert (job.state, job.retry.max_attempts) == ("DeadLettered", attempts)
        await harness.client.rerun(job.job_id)
        await harness.advance(3_600)
    assert charges == [attempts] * 2 * attempts
