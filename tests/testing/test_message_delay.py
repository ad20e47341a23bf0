"""With `message_delay`, a harness shows what may come late from another partition, and what never does."""

import pytest

from tidelog import App, Debounce, JobContext
from tidelog.testing import Harness
from tidelog_events.identity import partition_of

app = App()


@app.job("update-meter", queue="meters", debounce=Debounce("{customer}", quiet=2, at_most=60))
async def update_meter(ctx: JobContext, customer: int, usage: int) -> None:
    ctx.state.append((customer, usage))


@app.job("mail", queue="meters")
async def mail(ctx: JobContext, text: str) -> None:
    ctx.state.append(text)


@app.job("checkout", queue="orders")
async def checkout(ctx: JobContext) -> None:
    ctx.follow_up(update_meter.job(7, 1))


@app.job("thank", queue="orders")
async def thank(ctx: JobContext) -> str:
    return ctx.follow_up(mail.job("thanks"))


def test_the_queues_are_in_two_partitions():
    assert partition_of("orders", 12) != partition_of("meters", 12)


async def test_a_later_change_does_not_overtake_a_delayed_follow_up():
    async with Harness(app, state=(seen := []), message_delay=1) as h:
        await h.call(checkout.job())
        h.assert_not_enqueued(update_meter)
        await h.enqueue(update_meter.job(7, 2))
        await h.run_until_idle()
    assert seen == [(7, 2)]


@pytest.mark.parametrize(("delay", "order"), [(0, ["thanks", "later"]), (5, ["later", "thanks"])])
async def test_a_job_without_a_key_may_overtake_a_delayed_follow_up(delay, order):
    async with Harness(app, state=(seen := []), message_delay=delay) as h:
        start = h.now
        await h.call(thank.job())
        await h.enqueue(mail.job("later"))
        await h.run_until_idle()
        assert (h.now - start).total_seconds() == delay
    assert seen == order


async def test_a_client_finds_a_delayed_follow_up():
    async with Harness(app, state=[], message_delay=5) as h:
        first = await h.call(thank.job())
        assert (await h.get(first)).state == "Scheduled"
        await h.cancel(second := await h.call(thank.job()))
        h.assert_state(second, "Cancelled")


@pytest.mark.parametrize("delay", [-1, float("inf"), float("nan")])
def test_a_delay_out_of_range_is_refused(delay):
    with pytest.raises(ValueError, match="message_delay"):
        Harness(app, message_delay=delay)


async def test_an_enqueue_gets_its_reply_although_its_parent_is_in_another_partition():
    async with Harness(app, state=(seen := []), message_delay=5) as h:
        await h.enqueue(mail.job("receipt"), parents=[await h.enqueue(checkout.job())])
        await h.run_until_idle()
    assert "receipt" in seen
