"""A deploy, or a job that kills its process, costs the other jobs nothing."""

from collections import Counter
from contextlib import closing
from uuid import uuid4

import pytest
from tests.providers.waiting import wait_until

from tidelog import App, NewJob

pytestmark = pytest.mark.long

APP = """\
import asyncio, os, time
from tidelog import App, JobContext, Retry

app = App()


def note(name, number):
    with open(name, "a") as file:
        print(number, file=file)


def render(number: int, seconds: float) -> None:
    time.sleep(seconds)
    if number == 24:
        os.kill(os.getpid(), 9)
    time.sleep(seconds)


app.job("attempts", retry=Retry(3, delays=[0]))(render)
app.job("expiries", retry=Retry(1, max_expiries=3))(render)


@app.job("plain", retry=Retry(1))
def plain(ctx: JobContext, number: int, seconds: float) -> None:
    note("began", number)
    time.sleep(seconds)
    if not ctx.cancelled.is_set():
        note("ended", number)


@app.job("async", retry=Retry(1))
async def on_loop(number: int, seconds: float) -> None:
    note("began", number)
    await asyncio.sleep(seconds)
    note("ended", number)
"""


@pytest.fixture(params=["postgres", "kafka"])
def site(request, installation):
    if request.param == "kafka":
        address = request.getfixturevalue("kafka").address
        installation = installation.having(log=f"kafka://{address}", prefix=f"t{uuid4().hex}")
        assert installation.run("init").exit_code == 0
    (installation.folder / "busy.py").write_text(APP, encoding="utf-8")
    with installation.start("engine"), installation.start("projector"):
        yield installation


@pytest.fixture
def client(site, monkeypatch):
    for name, value in site.variables.items():
        monkeypatch.setenv(name, value)
    with closing(App().sync_client()) as client:
        yield client


def enqueue(client, names, seconds):
    jobs = [NewJob(name, {"number": n, "seconds": seconds}, key=str(n)) for n, name in enumerate(names)]
    client.enqueue_many(jobs, timeout=120)
    return [job.job_id for job in jobs]


@pytest.mark.parametrize(
    ("policy", "jobs", "seconds", "options"),
    [
        ("attempts", 30, 0.2, ["--processes=2"]),
        ("expiries", 30, 0.2, ["--processes=4"]),
        ("attempts", 1_500, 0.02, ["--supervise"]),
        ("attempts", 30, 0, ["--supervise"]),
    ],
    ids=["attempts", "expiries", "a backlog of short jobs", "at once"],
)
def test_a_job_that_kills_its_process_fails_alone(site, client, policy, jobs, seconds, options):
    ids = enqueue(client, [policy] * jobs, seconds)
    with site.start("worker", "busy:app", "--lease-seconds=6", *options) as worker:
        failed = [job_id for job_id in ids if client.wait(job_id, 180).state != "Succeeded"]
        assert failed == ["default/24"]
        worker.expect(f"Job default/24 ({policy}) has lost 2 leases in a row")


def test_many_stops_of_busy_workers_interrupt_no_handler_and_move_no_job(site, client):
    def noted(name):
        (file := site.folder / name).touch()
        return Counter(file.read_text().split())

    ids = enqueue(client, ["plain", "async"] * 5_000, 0.05)
    for more in range(1, 125, 5):
        goal = len(noted("began")) + more
        with site.start("worker", "busy:app", "--concurrency=40") as worker:
            wait_until(lambda: len(noted("began")) >= goal)  # noqa: B023
            worker.stop()
    assert noted("began") == noted("ended") == Counter(set(noted("began")))
    client.get(client.enqueue("last"))  # the tables then have everything before it
    jobs = [client.get(job_id) for job_id in ids[: len(noted("began")) + 200]]
    assert any(job.returned for job in jobs), "no stop has met a job that had not begun"
    assert [job.job_id for job in jobs if job.due_time != job.enqueued_at] == []
