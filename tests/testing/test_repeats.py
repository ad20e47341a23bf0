"""A taken key is a repeat only for the same work, as an application sees it."""

from datetime import timedelta

import pytest

from tidelog import (
    App,
    BatchIncomplete,
    CallFailed,
    Conflict,
    InvalidCommand,
    JobContext,
    NewJob,
    NotRequeueable,
    Retry,
    Settings,
    StrictContext,
    Workflow,
)
from tidelog.encryption import Encryption, Keys
from tidelog.explain.why.ending import cancelled_because
from tidelog.testing import SyncHarness
from tidelog_events.identity import partition_of

WEEK = timedelta(days=7)
SITE = {"/": ["/", "/docs", "/blog"], "/docs": ["/", "/blog"], "/blog": ["/docs"]}

app = App()
done = []


@app.job("invoice", queue="billing")
async def invoice(order: int) -> None:
    done.append(order)


@app.job("invoice-v2", queue="billing")
async def invoice_v2(order: int) -> None:
    done.append(order)


@app.job("close-day", queue="office")
async def close_day(ctx: JobContext) -> None:
    done.append("closed")
    for order in (41, 42, 43):
        ctx.follow_up(invoice_v2.job(order), key=f"day:1:{order}")


@app.job("delegate", queue="office")
async def delegate(ctx: StrictContext) -> str:
    try:
        await ctx.call("invoice", invoice_v2.job(42), key="day:1:42")
    except CallFailed as error:
        return str(error)
    return "called"


@app.job("crawl")
async def crawl(ctx: JobContext, url: str, run: str) -> str:
    for link in SITE[url]:
        ctx.follow_up(crawl.job(link, run), key=f"{run}{link.replace('/', ':')}", same_batch=True)
    return url


@app.job("site-map")
async def site_map(ctx: JobContext) -> list[str]:
    return sorted([page.output_value async for page in ctx.members()])


@app.job("sync", key="sync-{tenant}")
async def sync(ctx: JobContext, tenant: str, page: int) -> None:
    done.append(page)
    ctx.follow_up(sync.job(tenant, page + 1), same_batch=ctx.member_of is not None)
    ctx.follow_up(invoice.job(7))


@app.job("split")
async def split(ctx: JobContext) -> None:
    ctx.follow_up("crawl", {"url": "/blog", "run": "b"}, key="twice")
    ctx.follow_up("crawl", {"url": "/blog", "run": "b"}, key="twice", same_batch=True)


@app.job("reindex", unique_key="{document}", retry=Retry(max_attempts=1))
async def reindex(document: str) -> None:
    if document == "broken":
        raise ConnectionError
    done.append("reindex")


@app.job("thumbnail", unique_key="{document}")
async def thumbnail(document: str) -> None:
    assert document
    done.append("thumbnail")


@app.job("publish", unique_key="publish:{document}")
async def publish(document: str) -> None: ...


@app.job("upload")
async def upload(ctx: JobContext, document: str) -> None:
    ctx.follow_up(reindex.job(document))
    ctx.follow_up("thumbnail", {"document": document})


@pytest.fixture(params=[1, 64], ids=["one partition", "many partitions"])
def h(request):
    assert partition_of("office", 64) != partition_of("billing", 64)
    done.clear()
    with SyncHarness(app, partitions=request.param, retention=Settings()) as harness:
        yield harness


def refused(h):
    return [job for job in h.jobs() if (job.terminal_cause or "").startswith("enqueue-refused:")]


@pytest.fixture(params=[False, True], ids=["kept", "purged"])
def old_invoice(h, request):
    h.enqueue(invoice.job(42), key="day:1:42")
    h.run_due()
    if request.param:
        h.advance(WEEK)
        assert not h.jobs()


@pytest.mark.usefixtures("old_invoice")
def test_an_old_key_costs_a_job_neither_its_success_nor_its_other_follow_ups(h):
    job_id = h.enqueue(close_day.job())
    h.run_due()
    h.assert_state(job_id, "Succeeded")
    assert done == [42, "closed", 41, 43]
    [placeholder] = refused(h)
    assert (placeholder.wire_name, placeholder.payload_value) == ("invoice-v2", {"order": 42})


@pytest.mark.usefixtures("old_invoice")
def test_an_enqueue_a_workflow_and_a_call_warn_against_a_new_key(h):
    advice = "same work under an earlier type, nothing is missing, and a new key would do the work twice"
    with pytest.raises(InvalidCommand, match=advice):
        h.enqueue(invoice_v2.job(42), key="day:1:42")
    workflow = Workflow("day", key="1")
    workflow.add("42", invoice_v2.job(42))
    with pytest.raises(BatchIncomplete, match=advice):
        h.client.start_workflow(workflow)
    job_id = h.enqueue(delegate.job())
    h.run_due()
    assert advice in (h.job(job_id).output_value or h.job(job_id).terminal_cause)
    assert done == [42]


def crawled(h, run, first_key):
    with h.client.batch(site_map.job()) as batch:
        batch.enqueue(crawl.job("/", run), key=first_key)
    h.run_due()
    return h.job(batch.job_id)


@pytest.mark.parametrize("pause", [timedelta(0), WEEK])
def test_a_second_crawl_is_complete_or_fails(h, pause):
    assert crawled(h, "a", "a:").output_value == sorted(SITE)
    assert not refused(h), "a page may link to itself"
    h.advance(pause)
    assert crawled(h, "b", "b:").output_value == sorted(SITE)
    with pytest.raises(InvalidCommand, match="outside of the batch"):
        crawled(h, "a", "a:")
    assert not refused(h), "the sender was told"
    assert crawled(h, "a", "free").terminal_cause == "member-failure:Cancelled"


def test_a_batch_does_not_succeed_without_a_member_whose_sender_got_no_reply(h):
    h.enqueue(invoice.job(1), key="taken")
    with h.client.batch(site_map.job(), queue="billing") as batch:
        h.client.send(invoice.job(1), key="taken", member_of=batch.job_id)
    h.run_due()
    assert h.job(batch.job_id).terminal_cause == "member-failure:Cancelled"


def test_a_batch_does_not_succeed_without_a_member_whose_parent_is_unknown(h):
    with h.client.batch(site_map.job()) as batch:
        h.client.send(reindex.job("1"), parents=["billing/missing"], member_of=batch.job_id)
    h.run_due()
    assert h.job(batch.job_id).terminal_cause == "member-failure:Cancelled"


@pytest.mark.parametrize("refused_job", ["the member", "its parent"])
def test_the_batch_of_a_workflow_does_not_succeed_without_a_member(h, refused_job):
    h.enqueue(reindex.job("1"), delay=60)
    workflow = Workflow("import")
    batch_id = workflow.add("map", site_map.job(), batch=True)
    if refused_job == "the member":
        workflow.add("member", reindex.job("1"), member_of="map")
    else:
        workflow.add("parent", reindex.job("1"))
        workflow.add("member", thumbnail.job("1"), after="parent", member_of="map")
    with pytest.raises(BatchIncomplete):
        h.client.start_workflow(workflow)
    h.run_due()
    assert h.job(batch_id).terminal_cause == "member-failure:Cancelled"


def test_a_sender_that_closes_its_own_batch_may_leave_a_refused_member_out(h):
    h.enqueue(reindex.job("1"), delay=60)
    with h.client.batch(site_map.job(), workflow_id="import:1") as batch, pytest.raises(Conflict):
        batch.enqueue(reindex.job("1"))
    assert h.result(batch.job_id) == []


def test_a_page_may_link_to_itself_if_payloads_are_encrypted():
    secret = App(encryption=Encryption(Keys({"one": bytes(32)}, current="one")))

    @secret.job("visit", key="page-{page}")
    async def visit(ctx: JobContext, page: int) -> int:
        for link in (1, 2):
            ctx.follow_up(visit.job(link), same_batch=True)
        return page

    report = secret.job("report")(lambda: "done")
    with SyncHarness(secret) as harness:
        with harness.client.batch(report.job()) as batch:
            batch.enqueue(visit.job(1))
        assert harness.result(batch.job_id) == "done"
        assert len(harness.jobs()) == 3


def test_the_program_of_a_purged_batch_can_run_again(h):
    for _ in range(2):
        with h.client.batch(site_map.job(), key="monday", queue="billing") as batch:
            batch.enqueue(invoice.job(1), key="monday-1")
        h.advance(WEEK)
    assert done == [1]


def test_a_new_batch_with_a_freed_id_does_not_have_the_old_members(h):
    with h.client.batch(site_map.job(), key="monday", queue="billing") as batch:
        batch.enqueue(invoice.job(1), key="monday-1")
    h.cancel(batch.job_id)
    h.client.purge(batch.job_id)
    h.advance(WEEK)
    again = h.client.batch(site_map.job(), key="monday", queue="billing")
    with pytest.raises(InvalidCommand, match="outside of the batch"), again as batch:
        batch.enqueue(invoice.job(1), key="monday-1")


def test_a_member_is_no_repeat_of_an_earlier_job_in_its_list(h):
    with h.client.batch(site_map.job()) as batch:
        outsider = NewJob(crawl.job("/", "a"), key="page")
        member = NewJob(crawl.job("/", "a"), key="page", member_of=batch.job_id)
        with pytest.raises(InvalidCommand, match="nothing was sent"):
            h.enqueue_many([outsider, member])
        batch.enqueue(split.job())
    h.run_due()
    assert [job.member_of for job in refused(h)] == [batch.job_id]


@pytest.mark.parametrize("is_member", [False, True])
def test_a_follow_up_with_the_id_of_its_own_job_is_refused_visibly(h, caplog, is_member):
    if is_member:
        with h.client.batch(site_map.job()) as batch:
            batch.enqueue(sync.job("acme", 1))
    else:
        h.enqueue(sync.job("acme", 1))
    h.run_due()
    assert done == [1, 7]
    [placeholder] = refused(h)
    assert "pass key=False" in placeholder.terminal_cause
    assert "pass key=False" in caplog.text
    assert "stands for a job that was refused" in cancelled_because(placeholder.terminal_cause)


@pytest.mark.parametrize("on_conflict", ["reject", "replace"])
def test_a_declared_unique_key_belongs_to_its_type(h, on_conflict):
    h.enqueue(reindex.job("1"), on_conflict=on_conflict)
    h.enqueue(thumbnail.job("1"), on_conflict=on_conflict)
    h.enqueue(upload.job("2"))
    h.run_due()
    assert sorted(done) == ["reindex", "reindex", "thumbnail", "thumbnail"]


def test_a_passed_unique_key_is_shared(h):
    h.enqueue(reindex.job("1"), unique_key="document")
    with pytest.raises(Conflict):
        h.enqueue(thumbnail.job("1"), unique_key="document")


def test_a_key_gets_its_type_once_and_still_tells_all_values_apart(h):
    jobs = [publish.job("1"), publish.job("publish:1"), reindex.job("1"), reindex.job("reindex:1")]
    keys = [h.job(h.enqueue(job)).unique_key for job in jobs]
    assert keys == ["publish:1", "publish:publish:1", "reindex:1", "reindex:reindex:1"]


@pytest.mark.parametrize(("older", "newer"), [("1", None), (None, "1")])
def test_a_declared_key_meets_the_same_key_without_the_type(h, older, newer):
    """Release 0.12.0 has derived that text, and its jobs wait and its clients run during an upgrade."""
    first = h.enqueue(reindex.job("1"), unique_key=older)
    with pytest.raises(Conflict):
        h.enqueue(reindex.job("1"), unique_key=newer)
    h.enqueue(thumbnail.job("1"), on_conflict="replace")
    second = h.enqueue(reindex.job("1"), unique_key=newer, on_conflict="replace")
    h.run_due()
    assert h.job(first).terminal_cause == f"replaced-by:{second}"
    assert sorted(done) == ["reindex", "thumbnail"]


def test_a_dead_letter_without_the_type_in_its_key_is_not_requeued_beside_a_newer_job(h):
    older = h.enqueue(reindex.job("broken"), unique_key="broken")
    h.run_due()
    h.enqueue(reindex.job("broken"))
    with pytest.raises(NotRequeueable):
        h.requeue(older)
