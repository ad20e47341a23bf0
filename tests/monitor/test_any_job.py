"""The pages show every job that there can be, and stay small."""

import asyncio
import gc
import re
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from html import unescape
from inspect import signature
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from fastapi import FastAPI, Request
from tests.projections.story import DAY, Story, batch_of, records_of

from tidelog.admin.doctor.findings import Finding, Health
from tidelog.cli.admin import initialise
from tidelog.monitor.api.lists import job_filter
from tidelog.monitor.app import Access, monitor_app
from tidelog.monitor.pages.job_list import FILTERS
from tidelog.monitor.security.access import AccessFile
from tidelog.monitor.security.signing import Signer, sign_in_link
from tidelog.runtime.connections import open_log
from tidelog.settings import Settings
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_postgres.errors import QueryTimeout
from tidelog_projections.projection import Projection


@pytest.fixture
def installed_schemas(request: pytest.FixtureRequest) -> list[str]:
    return ["tables"] if "projection" in request.fixturenames else []


@pytest.fixture
async def projection(postgres_dsn: str) -> AsyncIterator[Projection]:
    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        yield projection


@pytest.fixture
def settings(postgres_dsn: str, tmp_path: Path) -> Settings:
    """Postgres, but no log."""
    return Settings.model_validate({"postgres": postgres_dsn, "monitor_access": f"{tmp_path}/monitor.toml"})


def view_by_default(request: Request) -> Access | None:
    """Gives the scope `view` to a browser that has neither a session nor a token."""
    return None if request.cookies or "authorization" in request.headers else Access.of("bo", "view")


@pytest.fixture
def monitor(settings: Settings) -> FastAPI:
    return monitor_app(settings, authorize=view_by_default)


@asynccontextmanager
async def browse(monitor: FastAPI) -> AsyncIterator[httpx.AsyncClient]:
    """Run a monitor, and open a browser."""
    transport = httpx.ASGITransport(monitor, client=("127.0.0.1", 1))
    async with (
        monitor.router.lifespan_context(monitor),
        httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:8377") as browser,
    ):
        yield browser


@pytest.fixture
async def browser(monitor: FastAPI) -> AsyncIterator[httpx.AsyncClient]:
    async with browse(monitor) as browser:
        yield browser


def new_link(settings: Settings) -> str:
    """A sign-in link for all monitors with these settings."""
    secret = AccessFile(settings.monitor_access).rules().secret
    return sign_in_link("http://127.0.0.1:8377", Signer(secret), "ann")


@pytest.mark.usefixtures("projection")
async def test_a_link_signs_in_once_however_many_monitors_there_are(
    browser: httpx.AsyncClient, settings: Settings
) -> None:
    link = new_link(settings)
    signed_in = await browser.get(link)
    assert signed_in.status_code == 303
    [cookie] = signed_in.headers.get_list("set-cookie")
    assert {"HttpOnly", "SameSite=lax", "Path=/"} <= set(cookie.split("; "))
    assert ">ann<" in (await browser.get("/jobs")).text
    async with browse(monitor_app(settings)) as other:
        for wrong in (link, f"{link}x", "/sign-in?code=a.b", "/sign-in?code="):
            refused = await other.get(wrong)
            assert "has been used, is more than ten minutes old, or comes from another folder" in refused.text
            assert "set-cookie" not in refused.headers
        assert (await other.get(new_link(settings))).status_code == 303


async def test_jobs_in_every_state_and_with_every_past_have_a_page(
    projection: Projection, browser: httpx.AsyncClient
) -> None:
    story = Story()
    story.enqueue("s/scheduled", due_time="2100-01-01T00:00:00Z")
    story.enqueue("s/waiting", parents=["s/scheduled"])
    story.enqueue("many/attempts", retry={"max_attempts": 1_000, "delays": [0]})
    for _ in range(999):
        story.claim("many")
        story.report("many/attempts", "Failure", error="x" * 8_000, failure_detail="y" * 8_000)
    for number, outcome in enumerate(("Success", "Failure", "Unroutable", "Cancelled", "Returned")):
        story.enqueue(f"ended/{number}", payload="z" * 65_000, retry={"max_attempts": 1})
        story.claim("ended")
        fields = {"Failure": {"error": "no"}, "Unroutable": {"reason": "unknown"}}.get(outcome, {})
        story.report(f"ended/{number}", outcome, **fields)
    story.claim("ended")  # the returned job runs again
    story.enqueue("s/created-cancelled", parents=["ended/1"])
    story.enqueue("reused/id")
    story.claim("reused")
    story.report("reused/id")
    story.do("purge", job_id="reused/id")
    story.enqueue("reused/id")
    await projection.apply(batch_of(story.events))

    shown = set()
    for job_id, job in story.state.jobs.items():
        page = await browser.get(f"/jobs/{job_id}")
        assert page.status_code == 200, page.text
        assert len(page.content) < 200_000, job_id
        shown.add(job.state)
    assert shown == set(JobState)
    unknown = await browser.get("/jobs/s/unknown", headers={"Accept": "text/html"})
    assert unknown.status_code == 503  # without the log, nothing shows that it is not on its way


async def test_lists_do_not_contain_what_jobs_carry(
    projection: Projection, browser: httpx.AsyncClient
) -> None:
    story = Story()
    for number in range(60):
        story.enqueue(f"large/{number}", payload=["payload" * 9_000])
    story.claim("large", max_jobs=60)
    for number in range(60):
        story.report(f"large/{number}", output=["output" * 9_000])
    await projection.apply(batch_of(story.events))
    for address in ("/jobs", "/jobs?tab=ended&queue=large", "/api/v1/jobs?limit=200"):
        page = await browser.get(address)
        assert page.status_code == 200, page.text
        assert len(page.content) < 300_000
        assert "payloadpayload" not in page.text
        assert "outputoutput" not in page.text


async def test_the_page_and_its_bulk_actions_know_every_filter_of_the_api(
    projection: Projection, browser: httpx.AsyncClient
) -> None:
    story = Story()
    story.enqueue("mail/batch", batch=True)
    for number in range(3):
        story.enqueue(f"mail/{number}", member_of="mail/batch" if number else None)
    await projection.apply(batch_of(story.events))
    found = await browser.get("/jobs?member_of=mail/batch")
    assert re.findall(r'<tr id="job-([^"]+)"', found.text) == ["mail/2", "mail/1"]
    # Those that are not in the address are tabs.
    assert {*signature(job_filter).parameters} - {"retrying", "order"} == {*FILTERS}


async def test_purged_jobs_are_found_in_the_archive(postgres_dsn: str, browser: httpx.AsyncClient) -> None:
    async with await Projection.connect(postgres_dsn, migrate=True, archive=True) as projection:
        story = Story()
        story.enqueue("old/job")
        story.claim("old")
        story.report("old/job")
        story.pass_time(2 * DAY)
        await projection.apply(batch_of(story.events))
    page = await browser.get("/jobs/old/job")
    assert (page.status_code, "deleted" in page.text) == (200, True)


async def test_jobs_that_were_cancelled_because_of_others_say_so_and_can_wait_again(
    projection: Projection, browser: httpx.AsyncClient, settings: Settings
) -> None:
    await browser.get(new_link(settings))
    story = Story()
    story.enqueue("mail/batch", batch=True)
    story.enqueue("mail/member", member_of="mail/batch")
    story.enqueue("mail/child", parents=["mail/member"])
    story.do("close_batch", job_id="mail/batch")
    story.do("cancel", job_id="mail/member")
    await projection.apply(batch_of(story.events))
    for name, others in (("batch", "member"), ("child", "parent")):
        page = (await browser.get(f"/jobs/mail/{name}")).text
        assert f"A {others} ended as Cancelled" in page
        assert f"Wait for {others}s again" in page
    assert "A parent ended as Cancelled" in (await browser.get("/jobs?queue=mail")).text


@pytest.mark.long
async def test_the_monitor_keeps_nothing_of_jobs_that_have_run(
    projection: Projection, monitor: FastAPI, browser: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidelog.monitor.rendering.live.POLL_SECONDS", 0.001)
    monkeypatch.setattr("tidelog.monitor.rendering.live._REST_FACTOR", 0)  # tracemalloc makes each page slow
    story, batches = Story(), []
    for number in range(18):
        for key in range(100):
            story.enqueue(f"mail/{number}-{key}")
        story.claim("mail", max_jobs=100)
        for key in range(100):
            story.report(f"mail/{number}-{key}")
        story.pass_time(1)
        batches.append(batch_of(story.events))
        story.events.clear()

    async def render() -> str:
        return (await browser.get("/jobs")).text

    tab = monitor.state.live.stream("jobs", "ann", render, str, interval=0)
    await monitor.state.connections.findings()  # the first ones import modules
    await render()  # the first one compiles templates
    sizes = []
    tracemalloc.start()
    try:
        for number, batch in enumerate(batches):
            await projection.apply(batch)
            async with asyncio.timeout(20):
                while f"mail/{number}-99".encode() not in await anext(tab):
                    pass
            gc.collect()
            sizes.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    # Several sizes, because other things come and go. In between are 1,000 jobs, each with an id.
    assert min(sizes[-3:]) - max(sizes[3:6]) < 50_000


async def test_all_links_of_all_pages_are_below_the_prefix_of_a_proxy(
    projection: Projection, settings: Settings
) -> None:
    story = Story()
    story.do("put_schedule", schedule_id="mail/s", cron="0 * * * *", wire_name="work")
    story.do("put_schedule", schedule_id="../.", cron="0 * * * *", wire_name="work")
    story.enqueue("mail/parent", workflow_id="w?/~../..")
    story.enqueue("mail/child", parents=["mail/parent"], workflow_id="w?/~../..")
    story.enqueue("../..")
    await projection.apply(batch_of(story.events))
    behind_proxy = settings.model_copy(update={"monitor_prefix": "/ops/jobs"})
    async with browse(monitor_app(behind_proxy)) as browser:
        await browser.get(new_link(settings).replace("8377/", "8377/ops/jobs/"))
        found, seen = ["/ops/jobs/"], set()
        while found:
            address = found.pop()
            page = await browser.get(address)
            assert page.status_code == 200, (address, page.text)
            links = re.findall(r'(?:href|src|action|hx-get|connect)="([^"#][^"]*)"', page.text)
            assert [link for link in links if not re.match(r"/ops/jobs/(?!/)", link)] == [], address
            seen.add(re.sub(r"\?.*", "", address))
            paths = {unescape(link) for link in re.findall(r' href="([^"#][^"]*)"', page.text)}
            paths = {path for path in paths if "/why" not in path}  # which needs the log
            found += [path for path in paths if re.sub(r"\?.*", "", path) not in seen | set(found)]
    assert {
        f"/ops/jobs/{path}"
        for path in (
            "jobs/mail/child",
            "jobs/~../~..",
            "queues/~..",
            "schedules/mail/s",
            "schedules/~../~.",
            "workflows/w%3F/~~../~..",
        )
    } <= seen


async def test_quiet_pages_say_how_long_jobs_waited_and_what_failed_last(
    projection: Projection, monitor: FastAPI, browser: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "Nothing has failed in the last two weeks." in (await browser.get("/failures")).text
    story = Story()
    story.state.now = Instant(wall_clock() - 60 * SECOND)
    story.enqueue("mail/a", retry={"max_attempts": 2, "delays": [0]})
    story.pass_time(0.2)
    story.claim("mail")
    story.report("mail/a", "Failure", error="TimeoutError: slow")
    story.claim("mail")
    story.report("mail/a")
    await projection.apply(batch_of(story.events))
    monkeypatch.setattr(monitor.state.connections, "problems", list)
    page = (await browser.get("/")).text
    assert "1 job has succeeded in the last hour. None waited longer than 0.3 s." in page
    page = (await browser.get("/failures")).text
    assert re.search(r"No job has used up.*last attempt failed.*: work, TimeoutError: slow", page, re.DOTALL)


async def test_pages_are_useful_if_each_customer_has_a_queue(
    projection: Projection, monitor: FastAPI, browser: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    story = Story()
    story.state.now = wall_clock()
    for number in range(100):
        story.do("put_schedule", schedule_id=f"customer-{number}/nightly", cron="0 3 * * *", wire_name="work")
    for number in range(60):
        story.enqueue(f"customer-{number}/a", retry={"max_attempts": 1})
        story.claim(f"customer-{number}")
        story.report(f"customer-{number}/a", "Failure", error=f"LookupError: no file {'x' * number}")
    await projection.apply(batch_of(story.events))
    assert (await browser.get("/upcoming")).text.count("/nightly</a>") == 100
    of_customer = (await browser.get("/upcoming?queue=customer-7")).text
    assert (of_customer.count("/nightly</a>"), "<option selected>customer-7" in of_customer) == (1, True)
    assert (await browser.get("/failures")).text.count(">See jobs<") == 60
    monkeypatch.setattr("tidelog.monitor.pages.failures._MAX_GROUPS", 5)
    assert "These are the 5 most frequent reasons." in (await browser.get("/failures")).text
    monkeypatch.setattr("tidelog.monitor.pages.queues._MAX_QUEUES", 50)
    assert "These are 50 of 60 queues" in (await browser.get("/queues")).text
    problems = [Finding("queues", Health.ERROR, f"queue {number}: no worker") for number in range(999)]
    monkeypatch.setattr(monitor.state.connections, "problems", lambda: problems)
    first, _, others = (await browser.get("/")).text.partition("989 more problems</summary>")
    assert (first.count("no worker"), others.count("no worker")) == (10, 90)


async def test_upcoming_says_which_runs_will_be_late(
    projection: Projection, browser: httpx.AsyncClient
) -> None:
    story = Story()
    story.state.now = wall_clock()
    story.do("set_concurrency_limit", queue="orders", limit=1)
    for number in range(12):
        story.enqueue(f"orders/{number}")
    story.claim("orders")
    for queue in ("orders", "idle"):
        story.do("put_schedule", schedule_id=f"{queue}/hourly", cron="0 * * * *", wire_name="work")
    await projection.apply(batch_of(story.events))
    page = (await browser.get("/upcoming")).text
    waits = re.findall(r'/(\w+)/hourly">.*?<td class="problem">(.*?)</td>', page, re.DOTALL)
    assert dict(waits) == {"orders": "The queue is behind by 11 jobs", "idle": ""}


async def test_a_slow_query_keeps_only_its_own_part_of_a_page_away(
    projection: Projection, browser: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidelog.monitor.connections._STATEMENT_SECONDS", 0.3)
    story = Story()
    story.enqueue("mail/a", retry={"max_attempts": 1})
    story.enqueue("mail/b", parents=["mail/a"], mode="OnAnyTerminal")
    story.claim("mail")
    story.report("mail/a", "Failure", error="TimeoutError: slow")
    await projection.apply(batch_of(story.events))
    for locked, address, missing, shown in (
        ("failure_groups", "/", ["the failures"], "Queues with work"),
        ("failure_groups", "/failures", ["the failures"], "Dead-lettered <"),
        ("job_counts", "/jobs", [], "mail/b"),  # without the numbers
        ("audit", "/jobs/mail/a", ["the history"], "Before <a"),
        ("audit", "/queues/mail", ["who changed the queue"], "Last hour"),
        ("workers", "/workers", ["the workers"], "<h1>Workers"),
    ):
        async with projection.postgres.session() as other, other.transaction():
            await other.execute(f"LOCK TABLE tidelog.{locked}")
            page = await browser.get(address)
            assert re.findall(r"It took too long to read (.*?)\.", page.text) == missing, address
            assert (page.status_code, shown in page.text) == (200, True), (address, page.text)
    async with projection.postgres.session() as other, other.transaction():
        await other.execute("LOCK TABLE tidelog.jobs")
        page = await browser.get("/search?q=mail%2Fa", headers={"Accept": "text/html"})
        assert page.status_code == 503
        assert re.search(
            r"took too long for a query.*another session holds a lock\..*Try again</a>", page.text, re.DOTALL
        )
        assert 'href="/search?q=mail%2Fa"' in page.text


@pytest.mark.usefixtures("browser")
async def test_slow_pages_are_rendered_less_often(monitor: FastAPI, monkeypatch: pytest.MonkeyPatch) -> None:
    now, renderings = 0.0, 0

    async def render() -> str:
        nonlocal now, renderings
        now, renderings = now + 5, renderings + 1
        return ""

    monkeypatch.setattr("tidelog.monitor.rendering.live.time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr("tidelog.monitor.rendering.live.IDLE_SECONDS", 0.001)
    tab = monitor.state.live.stream("slow", "ann", render, str, interval=0)
    while now < 100:
        await anext(tab)
        now += 1
    assert renderings == 4


@pytest.mark.usefixtures("browser")
async def test_one_stall_does_not_delay_later_updates(monitor: FastAPI, monkeypatch) -> None:
    now, began = 0.0, []

    async def render() -> str:
        nonlocal now
        began.append(now)
        now += 5 if len(began) == 2 else 0
        return ""

    monkeypatch.setattr("tidelog.monitor.rendering.live.time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr("tidelog.monitor.rendering.live.IDLE_SECONDS", 0.001)
    tab = monitor.state.live.stream("stalled", "ann", render, str, interval=0)
    while len(began) < 3:
        now += 1
        await anext(tab)
    assert began[2] - began[1] == 5 + 1


@pytest.mark.usefixtures("browser")
async def test_every_tab_says_that_its_page_cannot_be_updated(monitor: FastAPI) -> None:
    versions = ["first"]

    async def render() -> str:
        if not versions:
            raise QueryTimeout("Postgres is slow")
        return versions.pop()

    async def next_event(tab):
        """Browsers ignore comments, which a stream sends while a part rests after it was rendered."""
        while (message := await anext(tab)).startswith(b":"):
            pass
        return message

    tabs = [monitor.state.live.stream("page", user, render, str, interval=0) for user in ("ann", "bob")]
    for message in (
        b"event: behind\ndata: \n\n",  # a tab that was hidden may still show that it was behind
        b"data: first\n\n",
        b"event: unavailable\ndata: Postgres is slow\n\n",
    ):
        assert await asyncio.gather(*map(next_event, tabs)) == [message] * 2


@pytest.mark.usefixtures("browser")
async def test_a_session_has_four_live_pages_however_many_it_opens_at_once(
    monitor: FastAPI, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def render() -> str:
        return ""

    monkeypatch.setattr("tidelog.monitor.rendering.live.IDLE_SECONDS", 0.001)
    tabs = [monitor.state.live.stream("page", "ann", render, str, interval=0) for _ in range(7)]
    for tab in tabs:
        await anext(tab)
    async with asyncio.timeout(20):
        for tab in tabs[:3]:
            assert [message async for message in tab][-1].startswith(b"retry: 4000\n")
    for tab in tabs[3:]:
        for _ in range(3):
            await anext(tab)


async def test_newcomers_see_what_to_do_next(projection, browser, settings):
    await initialise(settings)
    assert 'aria-current="step">Start a worker' in (await browser.get("/")).text
    await projection.apply(batch_of(Story().claim("mail", worker_id="w", slots=16)))
    assert 'aria-current="step">Enqueue a job' in (await browser.get("/")).text
    for page in ("/workers", "/workers/w"):  # although it has not run any job
        assert re.search(r'0 of 16.*<a href="/queues/mail">', (await browser.get(page)).text, re.DOTALL)


async def test_no_page_shows_the_error_of_a_queue_that_the_user_may_not_see(projection, browser, settings):
    story = Story()
    story.enqueue("billing/a", retry={"max_attempts": 1})
    story.claim("billing")
    story.report("billing/a", "Failure", error="CardError: stolen")
    await projection.apply(batch_of(story.events))
    [group] = (await browser.get("/api/v1/failures")).json()["failures"]
    query = f"failure_group={group['failure_group']}&at=1"
    assert "reason: CardError: stolen" in (await browser.get(f"/jobs?queue=billing&{query}")).text
    token = AccessFile(settings.monitor_access).add_token("mail", "all:mail", None)
    for path in ("/jobs", "/bulk/cancel", "/bulk/requeue", "/bulk/purge"):
        page = await browser.get(f"{path}?queue=mail&{query}", headers={"Authorization": f"Bearer {token}"})
        assert (page.status_code, "stolen" in page.text) == (200, False), path


async def test_texts_that_reverse_or_break_a_line_have_pages_and_change_nothing_beside_them(
    projection, browser, settings
):
    odd = "a\u202eb\u2067\nc\n"
    story = Story()
    story.do("put_schedule", schedule_id="odd/s", cron="0 * * * *", wire_name=odd, actor=odd)
    story.enqueue("odd/1", wire_name=odd, workflow_id=odd, tags=[odd], payload=odd, retry={"max_attempts": 1})
    story.enqueue("odd/2", wire_name=odd)
    story.claim("odd")
    story.report("odd/1", "Failure", error=odd, failure_detail=odd)
    await projection.apply(batch_of(story.events))
    await browser.get(new_link(settings))
    [workflow] = re.findall(r'href="(/workflows/[^"]+)"', (await browser.get("/jobs/odd/1")).text)
    lists = ("/", "/jobs", "/failures", "/upcoming", "/schedules", "/workflows", "/audit", "/search?q=b")
    for address in (*lists, "/jobs/odd/1", "/schedules/odd/s", workflow):
        page = await browser.get(address)
        text = re.sub(r"<[^>]*>", "", page.text)
        assert (page.status_code, r"a\u202eb\u2067" in text) == (200, True), address
        assert not {"\u202e", "\u2067"} & set(text), address
    [action] = re.findall(r'action="(/workflow-actions/repair[^"]*)"', page.text)
    assert httpx.URL(action).params["workflow_id"] == odd
    filtered = await browser.get("/jobs", params={"wire_name": odd})
    assert f'name="wire_name" value="{odd}"' in filtered.text  # so that the form still finds the jobs


async def test_a_long_workflow_is_drawn_only_where_it_is(projection, browser):
    story = Story()
    for step in range(2_000):
        story.enqueue(f"chain/w:{step}", workflow_id="w", parents=[f"chain/w:{step - 1}"] if step else [])
    for step in range(300):
        story.claim("chain")
        story.report(f"chain/w:{step}")
    await projection.apply(batch_of(story.events))
    page = (await browser.get("/workflows/w")).text
    assert re.findall(r"<title>(\d+): ", page) == [str(step) for step in range(298, 398)]
    assert page.partition("<main")[2].count("<path") == 99
    assert "These are the jobs 299 to 498 of 2,000." in page
    assert len(page) < 120_000


async def test_an_empty_list_says_if_postgres_is_behind(browser, settings):
    await initialise(settings)
    story = Story()
    story.enqueue("mail/a")
    async with open_log(settings) as log:
        producer = await log.producer()
        await producer.append(records_of(story.events, settings.topics), timeout=10)
        await producer.close()
    async with asyncio.timeout(30):  # a page does not wait for a slow log
        while "behind the log" not in (page := (await browser.get("/jobs?queue=mail")).text):
            pass
    assert "No jobs match" not in page
    for path in ("jobs", "queues", "failures", "upcoming", "schedules", "workflows", "workers", "audit"):
        assert "behind the log" in (await browser.get(f"/{path}")).text, path
