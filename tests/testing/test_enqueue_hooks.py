"""`App.on_enqueue` and `current_job`."""

import asyncio
import pickle
import threading
from contextvars import ContextVar
from uuid import UUID

import pytest

from tidelog import App, DefinitionError, InvalidCommand, NewJob, StrictContext, Workflow, current_job, outbox
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness, SyncHarness


@pytest.fixture(params=["plain", "encrypted"])
def app(request):
    return App(encryption=Encryption(Keys({"1": bytes(32)})) if request.param == "encrypted" else None)


@pytest.fixture
def whose(app):
    return app.job("whose")(lambda: current_job().tag("tenant"))


def test_every_enqueue_runs_the_hook_once_in_the_thread_of_its_caller(app, whose):
    local, job, flow = threading.local(), whose.job(), Workflow("flow")
    flow.add("only", job)
    local.tenants = iter(range(100))
    app.on_enqueue(lambda: {"tenant": next(local.tenants)})
    with SyncHarness(app) as h:
        client = app.sync_client()
        client.get(client.enqueue(job))
        client.send("whose")
        client.enqueue_many([job, NewJob(job)])
        client.send_many([job])
        client.start_workflow(flow)
        with client.batch(job) as batch:
            batch.enqueue(job)
            batch.enqueue_many([job])
        outbox.enqueue(object(), job)
        outbox.enqueue(object(), NewJob(job))
        h.enqueue(job)
        h.client.enqueue(job)
        h.run_due()
        assert [int(h.get(each.job_id).output_value) for each in h.jobs()] == [0, 1, 2, *range(2, 12)]


async def test_a_tag_survives_a_retry_and_reaches_the_jobs_that_a_job_starts(app, whose):
    tenant = ContextVar("tenant")
    app.on_enqueue(lambda: {"tenant": job.tag("tenant") if (job := current_job()) else tenant.get()})

    @app.job("plain")
    def plain(ctx: StrictContext):
        return ctx.call_blocking("call", whose.job(), tags=["label"])

    @app.job("first")
    async def first(ctx: StrictContext):
        if ctx.attempt == 1:
            raise ConnectionError
        seen = [await ctx.step("thread", whose.function), await ctx.call("call", plain.job())]
        await ctx.client.enqueue("whose")
        ctx.follow_up("whose")
        return seen

    async def request(name):
        tenant.set(name)
        return await h.enqueue(first.job())

    async with Harness(app) as h:
        ann, bob = await asyncio.gather(request("ann"), request("bob"))
        await h.run_until_idle()
        h.assert_output(ann, ["ann", "ann"])
        h.assert_output(bob, ["bob", "bob"])
        assert sorted(job.tags[-1][1] for job in h.jobs()) == ["ann"] * 5 + ["bob"] * 5
    assert current_job() is None


def test_the_first_value_of_a_key_counts_and_the_given_job_does_not_change(app, whose):
    app.on_enqueue(lambda: None)
    app.on_enqueue(lambda: {"tenant": "hook", "request": UUID(int=0), "user": None, "header": ""})
    app.on_enqueue(lambda: {"request": "later"})
    job = NewJob(whose.job(), tags=[{"tenant": "own"}])
    before = pickle.dumps(job)
    with SyncHarness(app) as h:
        assert list(h.job(h.enqueue(job)).tags) == [("tenant", "own"), ("request", str(UUID(int=0)))]
    assert pickle.dumps(job) == before


@pytest.mark.parametrize(
    ("hook", "error", "message"),
    [
        (lambda: {}["tenant"], KeyError, "tenant"),
        (lambda: "acme", InvalidCommand, "enqueue hook '<lambda>', the result is a str"),
        (lambda: {"tenant": object()}, InvalidCommand, "enqueue hook"),
        (lambda: {"tenant": "x" * 201}, InvalidCommand, "enqueue hook"),
        (lambda: {str(key): "x" for key in range(32)}, InvalidCommand, "32"),
    ],
)
def test_nothing_is_sent_after_a_fault_of_a_hook(hook, error, message):
    app = App()
    app.on_enqueue(hook)
    with SyncHarness(app) as h:
        with pytest.raises(error, match=message):
            h.enqueue_many([NewJob("first"), NewJob("second", tags=["label"])])
        assert not h.jobs()


async def async_hook(): ...


@pytest.mark.parametrize("hook", [async_hook, lambda _job: None, "tenant"])
def test_a_hook_must_be_a_plain_function_without_arguments(hook):
    with pytest.raises(DefinitionError, match="enqueue hook"):
        App().on_enqueue(hook)
