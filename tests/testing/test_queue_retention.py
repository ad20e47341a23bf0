"""A queue's own retention, as an application declares it."""

from datetime import timedelta

import pytest

from tidelog import App, DefinitionError, Duplicate, GiveUp, JobContext, StrictContext
from tidelog.testing import SyncHarness
from tidelog_events.commands import Enqueue

DAY = timedelta(days=1)

app = App()
app.queue("webhooks", retention="90d")
app.queue("meters", retention=timedelta(hours=1))
broken = set()


@app.job("send", queue="webhooks")
async def send(ctx: JobContext, parent: str | None = None) -> int:
    if ctx.job_id in broken:
        raise GiveUp("the endpoint is down")
    return 0 if parent is None else await ctx.dependency_output(parent)


@app.job("measure", queue="meters")
async def measure() -> int:
    return 7


@app.job("saga", queue="meters")
async def saga(ctx: StrictContext) -> None:
    await ctx.on_cancel("room", measure.job())
    raise GiveUp("the agency refuses")


def test_webhooks_stay_for_90_days_while_meters_go_after_an_hour():
    with SyncHarness(app) as h:
        webhook, _ = h.enqueue(send.job()), h.enqueue(measure.job())
        h.advance(timedelta(minutes=61))
        assert [job.job_id for job in h.jobs()] == [webhook]
        h.advance(89 * DAY)
        assert h.get(webhook).state == "Succeeded"
        h.advance(DAY)
        assert h.get(webhook) is None


def test_an_early_purge_frees_neither_a_key_nor_a_generated_id():
    with SyncHarness(app) as h:
        h.enqueue(measure.job(), key="k")
        generated = h.enqueue(measure.job())
        h.advance(timedelta(hours=2))
        with pytest.raises(Duplicate):
            h.enqueue(measure.job(), key="k", on_duplicate="raise")
        assert h.execute(Enqueue(job_id=generated, wire_name="measure")).result == "Duplicate"


def test_a_repair_after_two_months_finds_what_it_needs():
    with SyncHarness(app) as h:
        parent = h.enqueue(measure.job())
        failed = h.enqueue(send.job(parent), parents=[parent])
        child = h.enqueue(measure.job(), parents=[failed])
        broken.add(failed)
        h.advance(60 * DAY)
        broken.clear()
        h.requeue(failed)
        h.revive(child)
        h.run_due()
        assert (h.job(failed).output_value, h.job(child).state) == (7, "Succeeded")


def test_a_failure_with_undos_keeps_its_parent_beyond_the_time_of_the_parents_queue():
    with SyncHarness(app) as h:
        parent = h.enqueue(send.job())
        h.enqueue(saga.job(), parents=[parent])
        h.advance(100 * DAY)
        assert h.get(parent) is not None


def test_a_purge_by_hand_needs_no_patience():
    with SyncHarness(app) as h:
        job_id = h.enqueue(send.job())
        h.run_due()
        h.purge(job_id)
        assert h.get(job_id) is None


@pytest.mark.parametrize("retention", [90, "90", "3 months", "1M", "0s", "forever", True, -DAY])
def test_a_doubtful_time_is_refused(retention):
    with pytest.raises(DefinitionError, match=r"'mail' cannot be declared: retention (is|must)"):
        App().queue("mail", retention=retention)


def test_two_declarations_may_not_differ_in_their_time():
    with pytest.raises(DefinitionError, match="differ in retention"):
        app.queue("webhooks", retention="30d")
