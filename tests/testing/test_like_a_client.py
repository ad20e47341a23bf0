"""A harness answers as the client of a real installation does. Each test runs against both."""

import math
from collections.abc import AsyncIterator

import pytest
from tests.admin.doctor.local import LocalInstallation
from tests.explain.why.session import session_of

from tidelog import (
    App,
    BatchNotOpen,
    Client,
    JobPurged,
    NotSkippable,
    Schedule,
    ScheduleNotFound,
    WaitTimeout,
)
from tidelog.testing import Harness
from tidelog_events.commands import Cancel, Claim, Enqueue, Report, Unroutable


@pytest.fixture
async def installed(postgres_dsn: str) -> AsyncIterator[Client]:
    async with session_of(LocalInstallation.in_memory(postgres_dsn)) as session:
        yield session.client


@pytest.fixture
async def simulated() -> AsyncIterator[Harness]:
    async with Harness(App()) as h:
        yield h


@pytest.fixture(params=["postgres", "simulated"], ids=["installed", "simulated"])
def client(request: pytest.FixtureRequest) -> Client | Harness:
    """Neither has a worker."""
    return request.getfixturevalue("installed" if request.param == "postgres" else "simulated")


async def claim(client, queue):
    reply = await client.execute(Claim(queue=queue, worker_id="worker-1", max_jobs=1))
    [grant] = reply.jobs
    return grant


async def test_get_and_wait(client):
    assert await client.get("mail/one") is None
    with pytest.raises(WaitTimeout) as missing:
        await client.wait("mail/one", 0.01)
    assert missing.value.record is None

    job_id = await client.enqueue("send", {"to": "ann"}, queue="mail", key="one")
    job = await client.get(job_id)
    assert (job.state, job.payload_value) == ("Scheduled", {"to": "ann"})
    with pytest.raises(WaitTimeout) as waiting:
        await client.wait(job_id, 0.01)
    assert waiting.value.record == job

    await client.cancel(job_id)
    assert (await client.wait(job_id)).state == "Cancelled"
    expires = await client.enqueue("send", queue="mail", expires_in=0.2)
    assert (await client.wait(expires, math.inf)).state.is_terminal


async def test_batches(client):
    async with client.batch("report") as closed:
        member = await closed.enqueue("send")
    assert [job.job_id async for job in client.members(closed.job_id)] == [member]

    batch_id = await client.enqueue("report", batch=True)
    async with client.continue_batch(batch_id) as batch:
        member = await batch.enqueue("send")
    assert [job.job_id async for job in client.members(batch_id)] == [member]
    with pytest.raises(BatchNotOpen):
        await client.enqueue("send", member_of=batch_id)
    with pytest.raises(JobPurged, match="does not exist"):
        await anext(client.members("mail/absent"))


async def test_skip(client):
    first, second = [await client.enqueue("book", queue="bank", order_key="account-7") for _ in range(2)]
    with pytest.raises(NotSkippable):
        await client.skip(first)
    grant = await claim(client, "bank")
    outcome = Unroutable(job_id=first, attempt=grant.attempt, lease=grant.lease, reason="no handler")
    await client.execute(Report(worker_id="worker-1", outcomes=(outcome,)))
    assert (await client.get(second)).state == "AwaitingParent"
    await client.skip(first)
    assert (await client.get(second)).state == "Scheduled"


async def test_fairness_and_erasure(client):
    await client.set_fairness("mail", fair=True)
    for key in "aab":
        await client.enqueue("send", key, queue="mail", concurrency_key=key)
    assert [(await claim(client, "mail")).concurrency_key for _ in range(3)] == ["a", "b", "a"]
    assert await client.erase("user-1") is False


async def test_schedules(client):
    assert await client.schedule("mail/yearly") is None
    for method in (client.pause_schedule, client.resume_schedule):
        with pytest.raises(ScheduleNotFound):
            await method("mail/yearly")
    await client.put_schedule(Schedule("mail/yearly", "@yearly", "send"))
    await client.pause_schedule("mail/yearly")
    assert (await client.schedule("mail/yearly")).paused
    await client.resume_schedule("mail/yearly")
    assert not (await client.schedule("mail/yearly")).paused


async def test_forwarded_commands_return_their_rejections(client):
    assert (await client.execute(Enqueue(job_id="mail/one", wire_name="send"))).result == "Ok"
    commands = [Enqueue(job_id=f"mail/{key}", wire_name="send", command_id=key) for key in ("one", "two")]
    assert [reply.result for reply in await client.execute_enqueues(commands)] == ["Duplicate", "Ok"]
    assert (await client.execute(Cancel(job_id="mail/absent"))).result == "NotCancellable"
