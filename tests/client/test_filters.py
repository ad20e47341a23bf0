"""A filter only narrows."""

import pytest

from tidelog import App, InvalidCommand, ObserverContext
from tidelog.testing import Harness

pytestmark = pytest.mark.usefixtures("read_model")

app = App()
remind = app.job("remind")(lambda: None)
TAGS = {
    "both": [{"customer": "42"}, "newsletter"],
    "customer": [{"customer": "42"}],
    "other": [{"customer": "7"}, "newsletter"],
    "label": ["customer=42"],
    "none": [],
}
EMPTY = [
    *({name: None} for name in ("queue", "wire_name", "workflow_id", "tags", "any_tags", "states", "since")),
    *({name: []} for name in ("tags", "any_tags", "states")),
    *({name: ""} for name in ("wire_name", "workflow_id", "member_of", "schedule_id", "concurrency_key")),
    {"tags": [{"customer": ""}]},
    {"tags": [""]},
    {"workflow_id": None, "queue": "default"},
]


@pytest.fixture
async def h():
    async with Harness(app) as harness:
        for key, tags in TAGS.items():
            await harness.enqueue(remind.job(), key=key, tags=tags, delay=60)
        yield harness


async def keys(jobs):
    return {job.job_id.partition("/")[2] async for job in jobs}


async def test_an_action_refuses_a_filter_without_a_value(h):
    before = h.transitions()
    for filters in (*EMPTY, {"states": iter(())}):
        for action in ("cancel", "reschedule", "requeue", "revive", "rerun", "purge"):
            with pytest.raises(InvalidCommand, match="has no value") as refused:
                await getattr(h.client.jobs(**filters), action)()
            assert refused.value.field in filters
    assert h.transitions() == before
    assert (await h.client.jobs().cancel()).done == len(TAGS)


async def test_a_read_ignores_a_filter_without_a_value_but_no_job_has_one_of_no_tags(h):
    assert await keys(h.client.jobs(queue=None, tags=[], states=[])) == TAGS.keys()
    assert await keys(h.client.jobs(any_tags=[])) == set()


async def test_tags_mean_all_of_them_and_any_tags_one(h):
    jobs, customers = h.client.jobs, [{"customer": "42"}, {"customer": "7"}]
    assert await keys(jobs(tags=[{"customer": "42"}, "newsletter"])) == {"both"}
    assert await keys(jobs(any_tags=customers)) == {"both", "customer", "other"}
    assert await keys(jobs(any_tags=customers, tags=["newsletter"])) == {"both", "other"}
    assert await keys(jobs(tags=["customer=42"])) == {"both", "customer", "label"}
    for both in (customers, ["customer=42", {"customer": "7"}]):
        with pytest.raises(InvalidCommand, match="use any_tags"):
            jobs(tags=both)
    assert (await jobs(tags=["newsletter", "customer=42"]).cancel()).done == 1
    assert [job.job_id for job in h.jobs(state="Cancelled")] == ["default/both"]


async def test_an_observer_reads_a_tag_as_a_list_does():
    observing, seen = App(), set()
    observing.job("remind")(lambda: None)

    @observing.observer("audit", states=["Succeeded"], tags=["customer=42"])
    async def audit(ctx: ObserverContext) -> None:
        seen.add(ctx.transition.job_id.partition("/")[2])

    async with Harness(observing) as h:
        for key, tags in TAGS.items():
            await h.enqueue("remind", {}, key=key, tags=tags)
        await h.run_until_idle()
        assert seen == await keys(h.client.jobs(tags=["customer=42"])) == {"both", "customer", "label"}


async def test_a_concurrency_key_selects_the_jobs_of_one_tenant_in_all_queues(h):
    for key, queue, tenant in (("a", "mail", "acme"), ("b", "sms", "acme"), ("c", "mail", "acme-eu")):
        await h.enqueue(remind.job(), key=key, queue=queue, concurrency_key=tenant, delay=60)
    assert await keys(h.client.jobs(concurrency_key="acme", queue="mail")) == {"a"}
    assert (await h.client.jobs(concurrency_key="acme").cancel()).done == 2
    cancelled = [job async for job in h.client.jobs(states=["Cancelled"])]
    assert {(job.job_id, job.concurrency_key) for job in cancelled} == {("mail/a", "acme"), ("sms/b", "acme")}


async def test_a_cursor_and_a_snapshot_of_the_release_before_still_work():
    """These are what 0.12.0 returns for the same jobs."""
    cursor = "WzE3NjcyMjU2NjAwMDAwMDAsIm1haWwvYyIsImY4M2FiZjcyMzViOGVkM2E4OCJd"
    snapshot = "WyJkNzg4MjhhY2JiOGUzMGM1ZGYiLHsiNyI6Mn0sbnVsbCxudWxsLDMsbnVsbCxudWxsXQ"
    async with Harness(app) as h:
        for key in "abc":
            await h.enqueue(remind.job(), key=key, queue="mail", delay=60)
        jobs = h.client.jobs(queue="mail")
        assert (await jobs.page(limit=1)).after == cursor
        with pytest.raises(InvalidCommand, match="another action or filter"):
            await h.client.jobs(queue="mail", concurrency_key="acme").cancel(snapshot=snapshot)
        assert (await jobs.cancel(snapshot=snapshot)).done == 3
