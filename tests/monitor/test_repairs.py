"""Each front spares undos and older changes of a debounce, and counts them."""

import asyncio
import re
from contextlib import closing
from uuid import uuid4

import psycopg
import pytest
from tests.providers.waiting import wait_until

from tidelog import App, Settings
from tidelog.client.freshness import Writes
from tidelog_events.identity import partition_of

FRONTS = ["python", "command", "api", "page", "ticked"]
SAGAS = """\
from dataclasses import replace

from tidelog import App, CancelJob, StrictContext

app = App()


@app.job("refund")
async def refund(ctx: StrictContext, tag: str) -> None:
    await ctx.call("transfer", replace(refund.job(tag), queue="unserved"), tags=[tag])


@app.job("saga")
async def saga(ctx: StrictContext, tag: str) -> None:
    await ctx.on_cancel("charge", replace(refund.job(tag), queue="sagas"))
    await ctx.call("ship", replace(refund.job(tag), queue="unserved"), tags=[tag])


@app.job("far-refund")
async def far_refund(ctx: StrictContext, queue: str) -> None:
    await ctx.call("transfer", replace(refund.job(""), queue=queue))


@app.job("far-saga")
async def far_saga(ctx: StrictContext, queue: str) -> None:
    await ctx.on_cancel("charge", replace(far_refund.job(queue), queue="sagas"))
    raise CancelJob("sold out")
"""


@pytest.fixture(scope="module")
def worker(site):
    (site.installation.folder / "sagas.py").write_text(SAGAS, encoding="utf-8")
    with site.installation.start("worker", "sagas:app", "--queues", "sagas"):
        yield


@pytest.fixture
def client(site):
    address = site.installation.variables["TIDELOG_POSTGRES"]
    with closing(App(Settings(log=address, postgres=address)).sync_client()) as opened:
        yield opened


@pytest.fixture(scope="module")
def browser(site):
    with site.browser() as signed_in:
        yield signed_in


@pytest.fixture
def act(site, browser, client, front):
    """Applies an action to the jobs of a tag, and returns how many were done, had changed and were spared."""

    def apply(action, tag):
        site.installation.run("queues")
        if front == "python":
            result = getattr(client.jobs(tags=[tag]), action)()
            return result.done, result.changed, result.spared
        if front == "api":
            with site.api(uuid4().hex, "all") as api:
                result = api.post(f"/api/v1/bulk/{action}", params={"tag": tag}).json()
            return result["done"], result["changed"], result["spared"]
        if front == "command":
            said = site.installation.run(action, "--tag", tag).output
        else:
            page = browser.get(f"/jobs?tag={tag}" if front == "ticked" else f"/bulk/{action}?tag={tag}&at=1")
            form = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', page.text))
            form["job"] = re.findall(r'name="job" form="ticked" value="([^"]+)"', page.text)
            said = browser.post(f"/ticked/{action}" if front == "ticked" else page.url, data=form).text
        patterns = (
            rf"(\d+) (?:jobs? )?{action[:6]}l?e?e?d\b",
            r"(\d+) had changed",
            r"Left alone, .*: (\d+)",
            r"and (\d+) asked to stop",
        )
        done, changed, spared, asked = (
            int(found[1]) if (found := re.search(each, said)) else 0 for each in patterns
        )
        return done + asked, changed, spared

    return apply


def waiting(client, tag):
    return client.jobs(tags=[tag], queue="unserved", states=["Scheduled"]).page().jobs


@pytest.mark.parametrize("front", FRONTS)
@pytest.mark.usefixtures("worker")
def test_a_repeated_cancel_spares_the_undos_that_the_first_has_started(client, act, front):
    tag = f"customer-{front}"
    saga = client.enqueue("saga", {"tag": tag}, queue="sagas", tags=[tag])
    wait_until(lambda: waiting(client, tag) and client.get(saga).wait)
    [shipment] = waiting(client, tag)
    assert act("cancel", tag)[:2] == (2, 0)
    wait_until(lambda: [job for job in waiting(client, tag) if job != shipment] and client.get(saga).wait)
    undos = waiting(client, tag)
    assert act("cancel", tag) == (1, 0, 1)
    assert waiting(client, tag) == undos


async def address_of_tables(site):
    address = site.installation.variables["TIDELOG_POSTGRES"]
    async with App(Settings(log=address, postgres=address)).client() as client:
        return (await client.reads.showing(Writes.NONE)).address


@pytest.mark.usefixtures("worker")
def test_a_ticked_job_is_not_cancelled_while_the_tables_lack_its_caller(site, browser, client):
    partition = partition_of("sagas", 3)
    queue = next(f"far-{each}" for each in "abcdefgh" if partition_of(f"far-{each}", 3) != partition)
    client.get(client.enqueue("refund", {"tag": ""}, queue="sagas", delay=3_600))  # it creates the position

    def rows():
        return re.findall(
            r'name="job" form="ticked" value="([^"]+)"', browser.get(f"/jobs?queue={queue}").text
        )

    with psycopg.connect(asyncio.run(address_of_tables(site))) as lock:
        lock.execute("SELECT FROM tidelog.projection_position WHERE partition = %s FOR UPDATE", [partition])
        client.enqueue("far-saga", {"queue": queue}, queue="sagas")
        wait_until(rows)
        page = browser.get(f"/jobs?queue={queue}")
        form = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', page.text))
        form["job"] = rows()
        assert browser.post("/ticked/cancel", data=form).status_code == 503
    wait_until(lambda: "Left alone" in browser.post("/ticked/cancel", data=form).text)
    assert [job.state for job in client.jobs(queue=queue)] == ["Scheduled"]


@pytest.mark.parametrize("front", FRONTS)
def test_a_requeue_spares_the_older_changes_of_a_debounce(site, client, act, front):
    tag, ids = f"prices-{front}", []
    for key, on_conflict in (("a", "replace"), ("b", "reject")) * 2:
        options = {"unique_key": f"{tag}-{key}", "on_conflict": on_conflict, "tags": [tag] * (len(ids) < 3)}
        ids.append(client.enqueue("no-handler", queue="greetings", **options))
        site.installation.ended(ids[-1])
    tried = site.installation.run("requeue", "--tag", tag, "--dry-run")
    assert tried.stdout == "2 jobs would be requeued\n"
    assert "part of a debounce. The filters match 1 such job." in tried.stderr
    assert act("requeue", tag) == (2, 0, 1)
    assert ["requeued" in site.installation.events(job_id) for job_id in ids] == [False, True, True, False]
    for job_id in ids:  # other tests read the newest failures
        site.installation.ended(job_id)
        client.purge(job_id)
