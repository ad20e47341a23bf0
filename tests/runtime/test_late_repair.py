"""A repair after the retention time of successes, and after a takeover, on both logs."""

import signal
from contextlib import closing
from uuid import uuid4

import pytest
from tests.cli.running import SECONDS
from tests.providers.waiting import wait_until

from tidelog import App, JobPurged, Retry, Workflow

APP = """\
from pathlib import Path

from tidelog import App, GiveUp, JobContext

app = App()


@app.job("add", queue="a")
async def add(ctx: JobContext, parents: list[str] = [], is_fragile: bool = False) -> int:
    if is_fragile and not Path("repaired").exists():
        raise GiveUp("the service is down")
    members = [member.output_value async for member in ctx.members()]
    return 1 + sum(members) + sum([await ctx.dependency_output(parent) for parent in parents])


@app.job("note", queue="a")
async def note(ctx: JobContext, parents: list[str]) -> None:
    Path("totals").write_text(str([await ctx.dependency_output(parent) for parent in parents]))
"""
QUEUES = ("a", "b", "f")
"""Each is in another one of three partitions."""
FRAGILE = {"is_fragile": True}


@pytest.fixture(params=["postgres", "kafka"])
def site(request, installation):
    (installation.folder / "sums.py").write_text(APP, encoding="utf-8")
    if request.param == "kafka":
        address = request.getfixturevalue("kafka").address
        installation = installation.having(log=f"kafka://{address}", prefix=f"t{uuid4().hex}")
        assert installation.run("init").exit_code == 0
    return installation.having(retention_succeeded="2s", retention_cancelled="2s")


@pytest.fixture
def client(site, monkeypatch):
    for name, value in site.variables.items():
        monkeypatch.setenv(name, value)
    with closing(App().sync_client()) as client:
        yield client


def payroll():
    workflow = Workflow("payroll", key="1")
    parts = [workflow.add(f"part-{n}", "add", {}, queue=QUEUES[n % 3]) for n in range(17)]
    parts.append(workflow.add("fragile", "add", FRAGILE | {"parents": parts[:1]}, queue="b", after=parts[:1]))
    total = workflow.add("total", "add", {"parents": parts}, queue="f", after=parts)
    payout = workflow.add("payout", "add", FRAGILE, queue="a", batch=True)
    for number in range(3):
        workflow.add(f"wage-{number}", "add", {}, queue="a", member_of="payout")
    workflow.add("note", "note", {"parents": [total, payout]}, queue="b", after=[total, payout])
    return workflow


def outlast_the_retention(client):
    """Wait until each partition has purged a job that ended after all others."""
    bystanders = [client.enqueue("add", {}, queue=queue, timeout=SECONDS) for queue in QUEUES]
    wait_until(lambda: not any(client.get(job_id, timeout=SECONDS) for job_id in bystanders))


def test_a_workflow_a_batch_and_a_debounce_are_repaired_after_a_takeover(site, client):
    debounce = {"queue": "a", "unique_key": "price", "on_conflict": "replace", "tags": ["price"]}
    with site.start("projector"), site.start("worker", "sums:app", "--queues", ",".join(QUEUES)):
        with site.start("engine") as engine:
            old_price = client.enqueue("add", FRAGILE, timeout=SECONDS, **debounce)
            assert client.wait(old_price, SECONDS).state == "DeadLettered"
            new_price = client.enqueue("add", {}, **debounce)
            client.start_workflow(payroll())
            wait_until(lambda: client.workflow("payroll:1").has_ended)
            outlast_the_retention(client)
            engine.signal(signal.SIGKILL)
            engine.end()
        with site.having(store=str(site.folder / "empty")).start("engine") as engine:
            outlast_the_retention(client)
            (site.folder / "repaired").touch()
            assert client.get(new_price) is None
            assert client.jobs(tags=["price"]).requeue().spared == 1
            assert site.run("workflow", "payroll:1", "--repair").stdout == "2 requeued, 2 revived\n"
            totals = site.folder / "totals"
            wait_until(lambda: totals.exists() and totals.read_text())
            assert totals.read_text() == "[20, 4]"
            engine.stop()
        with site.having(retention_dead_lettered="1s").start("engine"):
            wait_until(lambda: not list(client.jobs()))


def test_what_was_purged_by_hand_is_loud(site, client):
    site = site.having(retention_succeeded="1d")
    with site.start("up", "sums:app", "--no-monitor", "--queues", ",".join(QUEUES)) as up:
        up.expect("Tidelog is up")
        once = {"retry": Retry(1), "queue": "a"}
        parent = client.enqueue("add", {}, queue="b", timeout=SECONDS)
        reader = client.enqueue("add", FRAGILE | {"parents": [parent]}, parents=[parent], **once)
        with client.batch("add", FRAGILE, **once) as batch:
            members = [batch.enqueue("add", {}, queue="a") for _ in range(3)]
        for job_id in (reader, batch.job_id):
            assert client.wait(job_id, SECONDS).state == "DeadLettered"
        for job_id in (parent, members[1]):
            client.purge(job_id)
        wait_until(lambda: client.get(parent) is None)
        (site.folder / "repaired").touch()
        for job_id in (reader, batch.job_id):
            client.requeue(job_id)
        assert f"The parent {parent} was purged" in client.wait(reader, SECONDS).terminal_cause
        assert "has only 2 of its 3 members" in client.wait(batch.job_id, SECONDS).terminal_cause
        with pytest.raises(JobPurged, match="only 2 of its 3 members"):
            list(client.members(batch.job_id))
