"""What docs/coming-from.md offers for the locks and unique tasks of other queues behaves as it says."""

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.django_app.projects import Project
from tests.docs.blocks import ROOT

from tidelog import App, Conflict, GiveUp
from tidelog.testing import Harness

app = App()


@app.job("work")
async def work(fails: bool = False) -> None:
    if fails:
        raise GiveUp("it cannot be done")


@app.job("hold")
async def hold() -> None:
    await asyncio.sleep(3_600)  # on virtual time


@app.job("work-elsewhere", queue="other")
async def work_elsewhere() -> None: ...


@pytest.fixture
async def h() -> AsyncIterator[Harness]:
    async with Harness(app) as harness:
        yield harness


@pytest.mark.parametrize(
    ("option", "state"), [("order_key", "AwaitingParent"), ("concurrency_key", "Succeeded")]
)
async def test_a_dead_letter_stops_only_an_order_key(h: Harness, option: str, state: str) -> None:
    await h.set_key_limit("default", 1)
    await h.enqueue(work.job(fails=True), **{option: "a"})
    second = await h.enqueue(work.job(), **{option: "a"})
    await h.run_until_idle()
    h.assert_state(second, state)


async def test_a_key_limit_makes_the_second_job_of_its_queue_wait(h: Harness) -> None:
    for queue in ("default", "other"):
        await h.set_key_limit(queue, 1)
    first = await h.enqueue(hold.job(), concurrency_key="a")
    second = await h.enqueue(work.job(), concurrency_key="a")
    elsewhere = await h.enqueue(work_elsewhere.job(), concurrency_key="a")
    await h.run_due()
    h.assert_state(first, "Leased")
    h.assert_state(second, "Scheduled")
    h.assert_state(elsewhere, "Succeeded")


async def test_a_running_job_keeps_its_unique_key_unless_the_new_one_replaces(h: Harness) -> None:
    first = await h.enqueue(hold.job(), unique_key="a")
    await h.run_due()
    with pytest.raises(Conflict):
        await h.enqueue(work.job(), unique_key="a")
    second = await h.enqueue(work.job(), unique_key="a", on_conflict="replace")
    await h.run_due()
    h.assert_state(first, "Leased")
    h.assert_state(second, "Scheduled")
    await h.cancel(first)
    await h.advance(60)
    h.assert_state(second, "Succeeded")


@pytest.mark.parametrize(("option", "jobs"), [("key", 1), ("unique_key", 2)])
async def test_only_a_key_outlasts_its_job(h: Harness, option: str, jobs: int) -> None:
    ids = set()
    for _ in range(2):
        ids.add(await h.enqueue(work.job(), **{option: "a"}))
        await h.run_until_idle()
    assert len(ids) == jobs


SETTINGS = """
INSTALLED_APPS = ["tidelog.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
TASKS = {"default": {"BACKEND": "tidelog.django.Backend"}}
"""
SCRIPT = """
import django
django.setup()
from django.db import connection
from tidelog import outbox
from tidelog.django import app, harness

@app.job("reindex")
def reindex(document: int) -> None:
    print("reindexed", document)

with harness() as h:
    for _ in range(2):
        {enqueue}
    h.run_due()
"""


def test_django_drops_a_job_whose_unique_key_is_taken(tmp_path: Path) -> None:
    page = (ROOT / "docs/coming-from.md").read_text(encoding="utf-8")
    [enqueue] = re.findall(r"`(outbox\.enqueue\(connection.+?)`", page)
    project = Project(tmp_path, variables={"DJANGO_SETTINGS_MODULE": "settings"})
    project.write("settings.py", SETTINGS)
    project.write("script.py", SCRIPT.format(enqueue=enqueue))
    assert project.run("python script.py") == "reindexed 42\n"
