"""A run of `tidelog up` on Postgres, and what the command, the API and the page make of it."""

import asyncio
import re
from datetime import UTC, datetime

import orjson
import pytest
from mcp import Client
from tests.cli.running import Installation
from tests.cli.test_progress import on_terminal
from tests.monitor.conftest import Site
from tests.monitor.test_any_job import browse
from tests.monitor.test_assistants import call
from tests.providers.waiting import until, wait_until

from tidelog.explain.whatif import process
from tidelog.explain.whatif.answer import what_if
from tidelog.explain.whatif.question import Question
from tidelog.log.address import open_log
from tidelog.log.topics import Topics
from tidelog.monitor.app import monitor_app
from tidelog.monitor.security.access import Access
from tidelog.monitor.tools import mcp_server
from tidelog.settings import Settings
from tidelog.util.clock import wall_clock
from tidelog_events.spellings import parse_time
from tidelog_postgres.address import provide
from tidelog_postgres.embedded import EmbeddedPostgres
from tidelog_projections.projection import Projection

APP = """\
import asyncio

from tidelog import App, JobContext

app = App()


@app.job("send", queue="mail")
async def send(ctx: JobContext, to: str, fails: bool) -> None:
    await asyncio.sleep(0.1)
    if fails and ctx.attempt == 1:
        raise ValueError(to)
"""
BIG, SMALL = 12, 2


@pytest.fixture(scope="module")
def mail(own_postgres):
    """One job ran at a time, those of a big tenant first, and the settings have changed since.

    The worker has spare slots, so its next claim is parked when a job ends. All waits come from the pause and
    the limit. Load on the machine makes the recorded run times longer, which the simulation then uses.
    """
    with own_postgres() as folder:
        installation = Installation.at(folder).having(monitor_access=f"{folder}/monitor.toml")
        (folder / "mailer.py").write_text(APP, encoding="utf-8")
        with installation.start("up", "mailer:app", "--concurrency", "6", "--port", "0") as up:
            site = Site(installation, up.expect("Dashboard: ").split()[1].partition("/sign-in")[0])
            installation.enqueue("send", "mail/first", {"to": "", "fails": False})
            installation.ended("mail/first")
            with site.api("sender", "all") as api:
                assert installation.run("limit", "mail", "1").exit_code == 0
                assert installation.run("pause", "mail").exit_code == 0
                since = datetime.now(UTC).isoformat()
                jobs = [
                    {
                        "job_id": f"mail/{number}",
                        "wire_name": "send",
                        "payload": {"to": "secret@example.com", "fails": number == 0},
                        "concurrency_key": "big" if number < BIG else "<small>",
                        "retry": {"delays": [0.2]},
                    }
                    for number in range(BIG + SMALL)
                ]
                api.post("/api/v1/jobs", json=jobs).raise_for_status()
            assert installation.run("resume", "mail").exit_code == 0
            wait_until(lambda: installation.json("queues")["queues"][0]["depths"]["Succeeded"] > BIG + SMALL)
            assert installation.run("limit", "mail", "5").exit_code == 0
            assert installation.run("fair", "mail", "on").exit_code == 0
            yield site, since


def test_the_command_reproduces_the_run_and_tries_changes(mail):
    site, since = mail
    asking = ("what-if", "--queue", "mail", "--since", since)
    same = site.installation.json(*asking)
    recorded = same["recorded"]["waits"]
    assert (same["jobs"], recorded["attempts"], same["recorded"]["slots"]) == (
        BIG + SMALL,
        BIG + SMALL + 1,
        6,
    )
    assert recorded["p95"] > 1.2
    assert same["simulated"]["waits"] == pytest.approx(recorded, rel=0.1)

    wider = site.installation.json(*asking, "--limit", "none", "--slots", "20")
    assert wider["unchanged"] == same["simulated"]
    assert wider["simulated"]["waits"]["p95"] < recorded["p95"] - 1.2
    fair = site.installation.json(*asking, "--fair")
    big, small = fair["keys"]
    assert (big["key"], small["key"]) == ("big", "<small>")
    assert small["simulated"]["p95"] < small["recorded"]["p95"] - 0.9

    text = site.installation.run(*asking, "--fair").stdout
    assert all(part in text for part in ("14 jobs arrived", "what if", "<small>", "do not change with load"))
    assert "secret" not in text + str(fair)


async def test_a_period_with_too_many_jobs_ends_early(mail):
    site, since = mail
    address = site.installation.variables["TIDELOG_LOG"]
    question = Question("mail", parse_time(since), wall_clock())
    async with await open_log(address) as log, await Projection.connect(address) as projection:
        found = await what_if(log, Topics(), projection, question, max_attempts=5)
    assert (found.jobs, found.until < question.until) == (5, True)
    assert any("too many events" in note for note in found.notes)


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        (("--limit", "0"), 2, "The limit is '0'"),
        (("--key-rate", "fast"), 2, "100/min"),
        (("--slots", "0"), 2, "at least 1"),
        (("--since", "1h", "--until", "2h"), 2, "The period is empty"),
        (("--queue", "post"), 1, "There is no queue post"),
    ],
)
def test_the_command_names_what_is_wrong(mail, options, code, message):
    queue = () if "--queue" in options else ("--queue", "mail")
    result = mail[0].installation.run("what-if", *queue, *options)
    assert (result.exit_code, message in result.stderr) == (code, True), result.output


def test_a_terminal_shows_the_progress(mail):
    site, since = mail
    shown = on_terminal(site.installation, "what-if", "--queue", "mail", "--since", since, "--fair")
    assert re.search(rf"(?s)Reading the log ━+ +\d+/\d+.*Simulating the change ━+ +\d+/{BIG + SMALL}", shown)


def test_the_api_names_what_is_wrong(mail):
    path = "/api/v1/queues/mail/what-if"
    with mail[0].api("viewer", "view:mail view:post") as api:
        assert api.get(path, params={"rate": "1/never"}).status_code == 422
        assert api.get(path, params={"since": "yesterday"}).status_code == 422
        assert api.get(path.replace("mail", "post")).status_code == 404
        assert api.get(path.replace("mail", "other")).status_code == 403


def test_the_monitor_runs_one_child_at_a_time_and_only_for_so_long(mail, monkeypatch):
    site, since = mail
    variables, access = site.installation.variables, Access.of("ann", "view")
    settings = Settings(postgres=variables["TIDELOG_LOG"], monitor_access=variables["TIDELOG_MONITOR_ACCESS"])
    monitor, path = monitor_app(settings, authorize=lambda _: access), "/api/v1/queues/mail/what-if"
    expected = site.installation.json(
        "what-if", "--queue", "mail", "--since", since, "--limit", "2", "--fair"
    )
    timeline = site.installation.json("why", "mail/1")["timeline"]

    async def ask():
        async with browse(monitor) as api, Client(mcp_server(monitor, access)) as assistant:
            assert orjson.loads(await call(assistant, "timeline", job_id="mail/1")) == timeline
            tool = asyncio.create_task(
                call(assistant, "what_if", queue="mail", since=since, limit="2", fair=True)
            )
            await until(process._ONE_AT_A_TIME.locked)  # noqa: SLF001
            # The child takes far longer to start than this request takes to arrive.
            assert (await api.get(path)).status_code == 429
            assert orjson.loads(await tool) | {"until": None} == expected | {"until": None}
            monkeypatch.setattr(process, "_MAX_SECONDS", 0.001)
            late = await api.get(path)
            assert (late.status_code, "Choose a shorter period" in late.text) == (503, True)

    asyncio.run(ask())


async def test_the_child_gets_an_address_that_only_its_parent_can_look_up(mail, tmp_path):
    """As with a database backend of Django that supplies tokens."""
    site, since = mail
    server = await EmbeddedPostgres.start(site.installation.folder / "postgres")
    try:
        provide(address := f"postgresql:///?host={tmp_path}", lambda: server.dsn)
        settings = Settings(postgres=address, monitor_access=f"{tmp_path}/monitor.toml")
        async with browse(monitor_app(settings, authorize=lambda _: Access.of("ann", "view"))) as api:
            answer = await api.get("/api/v1/queues/mail/what-if", params={"since": since, "limit": "2"})
            assert answer.status_code == 200, answer.text
    finally:
        await server.stop()


def test_the_page_draws_the_answer(mail):
    site, since = mail
    with site.browser() as browser:
        assert 'action="/queues/mail/what-if"' in browser.get("/queues/mail").text
        form = {"since": since, "slots": "", "limit": "", "fair": "true"}
        html = browser.get("/queues/mail/what-if", params=form).text
        assert all(part in html for part in ("14 jobs", "p95 of &lt;small&gt;", "do not change with load"))
        assert (html.count("<svg"), "secret" in html) == (5, False)
        assert browser.get("/queues/mail/what-if", params={"slots": "many"}).status_code == 422
