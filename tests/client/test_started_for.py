"""A job that lacks the concurrency key of the job that has started it records that key in a tag."""

import pytest

from tidelog import App, JobContext, Schedule, StrictContext, outbox
from tidelog.testing import Harness
from tidelog_events.bounds import MAX_CONTROL_KEY_CHARS, MAX_TAGS
from tidelog_events.started_for import STARTED_FOR, started_for_tag


def shop():
    app = App()

    @app.job("mail")
    async def mail(ctx: JobContext) -> None:
        ctx.add_tag("sent")

    @app.job("refund", concurrency_key="bank")
    async def refund() -> None: ...

    @app.job("relay")
    async def relay(ctx: JobContext, key: str) -> None:
        ctx.follow_up("mail", key=key)

    return app


def started_for(h):
    return {
        job.job_id.partition("/")[2]: dict(tag for tag in job.tags if len(tag) == 2).get(STARTED_FOR)
        for job in h.jobs()
    }


async def test_only_the_jobs_that_lack_the_key_get_the_tag():
    app = shop()

    @app.job("start")
    async def start(ctx: StrictContext) -> None:
        async def send():
            await ctx.client.enqueue("relay", {"key": "second-hand"}, key="client")
            await ctx.client.enqueue("relay", {"key": "of-other"}, key="other", concurrency_key="globex")
            await ctx.client.enqueue("mail", key="same", concurrency_key="acme")
            outbox.enqueue(object(), "mail", key="outbox")

        await ctx.step("send", send)
        await ctx.call("inherits", "mail", key="child")
        await ctx.call("declares", "refund", key="keyed-child")
        ctx.follow_up("mail", key="follow-up")
        ctx.follow_up("mail", key="keyless", concurrency_key=False)

    async with Harness(app, outbox=True) as h:
        await h.enqueue(start.job(), key="start", concurrency_key="acme")
        await h.run_due()

        tagged = ["client", "second-hand", "other", "outbox", "keyed-child", "keyless"]
        plain = ["start", "same", "child", "follow-up", "of-other"]
        assert started_for(h) == dict.fromkeys(tagged, "acme") | dict.fromkeys(plain)


async def test_an_undo_and_the_jobs_of_a_schedule_get_the_tag():
    app = shop()

    @app.job("refund-later", concurrency_key="bank")
    async def refund_later() -> None: ...

    @app.job("start")
    async def start(ctx: StrictContext) -> None:
        await ctx.step("put", ctx.client.put_schedule, Schedule("default/digest", "@hourly", "mail"))
        await ctx.on_cancel("refund", refund_later.job())
        await ctx.sleep("wait", 86_400)

    async with Harness(app, outbox=True) as h:
        job_id = await h.enqueue(start.job(), concurrency_key="acme")
        await h.run_due()
        await h.cancel(job_id)
        await h.advance(3_600)

        found = [job.wire_name async for job in h.client.jobs(tags=[started_for_tag("acme")])]
        assert sorted(found) == ["mail", "refund-later"]


async def test_a_member_gets_the_key_of_its_batch_or_the_tag():
    app = shop()

    @app.job("start")
    async def start(ctx: JobContext) -> None:
        await ctx.client.enqueue("mail", key="keyless", batch=True)
        await ctx.client.enqueue("mail", key="inherits", member_of="default/keyed")

    async with Harness(app, outbox=True) as h:
        await h.enqueue("mail", key="keyed", batch=True, concurrency_key="acme")
        await h.enqueue(start.job(), key="start", concurrency_key="acme")
        await h.run_due()
        await h.enqueue("refund", key="declares", member_of="default/keyed")
        await h.enqueue("mail", key="from-outside", member_of="default/keyless")

        tagged = dict.fromkeys(["keyless", "declares", "from-outside"], "acme")
        assert started_for(h) == tagged | dict.fromkeys(["keyed", "start", "inherits"])


@pytest.mark.parametrize("key", ["acme", "a" * MAX_CONTROL_KEY_CHARS])
async def test_no_limit_costs_a_job_or_its_rerun_the_tag(key):
    app, tags = shop(), [f"tag-{number}" for number in range(MAX_TAGS)]

    @app.job("start")
    async def start(ctx: JobContext) -> None:
        await ctx.client.enqueue("mail", key="client", tags=tags)
        ctx.follow_up("mail", key="follow-up", tags=tags, concurrency_key=False)

    async with Harness(app, outbox=True) as h:
        await h.enqueue(start.job(), concurrency_key=key)
        await h.run_due()
        copy = await h.client.rerun("default/client")

        found = {job.job_id async for job in h.client.jobs(tags=[started_for_tag(key), tags[-1]])}
        assert found == {"default/client", "default/follow-up", copy}
        assert started_for_tag(key) != started_for_tag(f"{key[:-1]}b")
