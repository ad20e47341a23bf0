"""A handler never gets an envelope: a missing key returns its job, and an erased one raises."""

# ruff: noqa: ARG001, BLE001

import asyncio
import inspect
import json
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import msgspec
import pytest
from tests.values.encryption import contract
from tests.values.encryption.test_jobs import MARK, NAME, NEW, OLD, ONCE, enqueue_as_is, log_of, shop

from tidelog import (
    App,
    InvalidCommand,
    JobContext,
    NewJob,
    ObserverContext,
    Signal,
    Step,
    StepFailed,
    StrictContext,
    outbox,
)
from tidelog.encryption import DataKeyErased, MemoryKeyStore
from tidelog.observer.log_line import log_line
from tidelog.testing import Harness
from tidelog.values.rows import ENCRYPTED_FIELDS
from tidelog_events import transitions
from tidelog_events.jsontext import JsonBytes

PARENT = "default/parent"


async def in_a_step(ctx, app):
    return await ctx.step(Step("read", retry=ONCE), ctx.dependency_output, PARENT)


async def in_a_task_group(ctx, app):
    async with asyncio.TaskGroup() as group:
        task = group.create_task(ctx.dependency_output(PARENT))
    return task.result()


async def get(ctx, app):
    return (await ctx.client.get(PARENT)).payload_value["name"]


async def wait(ctx, app):
    return json.loads((await ctx.client.wait(PARENT)).output)


async def steps(ctx, app):
    return (await ctx.client.steps(PARENT))[0].value


async def signal(ctx, app):
    return json.loads((await ctx.client.get(PARENT)).signal.payload)


async def members(ctx, app):
    return [member.output_value async for member in ctx.members()].pop()


async def client_of_the_app(ctx, app):
    async with app.client() as client:
        return (await client.get(PARENT)).output_value


def in_a_thread(ctx, app):
    return ctx.dependency_output_blocking(PARENT)


def sync_client_of_the_app(ctx, app):
    return app.sync_client().get(PARENT).output_value


def in_a_thread_without_context(ctx, app):
    record = ctx.sync_client.get(PARENT)
    with ThreadPoolExecutor() as pool:
        return pool.submit(lambda: record.output_value).result()


READS = [
    *(in_a_step, in_a_task_group, get, wait, steps, signal, members, client_of_the_app),
    *(in_a_thread, sync_client_of_the_app, in_a_thread_without_context),
]


def careless(read):
    """An application whose job `child` goes on without the value, whatever the read raises."""
    app = shop()

    @app.job("parent")
    async def parent(ctx: StrictContext, name: str) -> str:
        return await ctx.step("name", lambda: name)

    def name_of(error):
        if isinstance(error, StepFailed):
            return error.error_type
        return type(error.exceptions[0] if isinstance(error, ExceptionGroup) else error).__name__

    context = StrictContext if read is in_a_step else JobContext

    async def child(ctx: context) -> object:
        try:
            return await read(ctx, app)
        except Exception as error:
            return name_of(error)

    def child_in_thread(ctx: JobContext) -> object:
        try:
            return read(ctx, app)
        except Exception as error:
            return name_of(error)

    app.job("child", retry=ONCE)(child if inspect.iscoroutinefunction(read) else child_in_thread)
    return app


async def run_parent(h):
    """Returns the id of the child, which is due in ten seconds."""
    async with h.client.batch("child", delay=10, retry=ONCE) as batch:
        await batch.enqueue("parent", {"name": NAME}, key="parent", data_key="user-1", signal=Signal("go"))
    await h.signal("go", NAME, data_key="user-1")
    await h.run_due()
    return batch.job_id


async def no_keys(*_):
    return {}


async def store_is_away(*_):
    raise OSError


@pytest.mark.parametrize("fault", [no_keys, store_is_away])
@pytest.mark.parametrize("read", READS)
async def test_a_job_waits_for_the_key_of_what_it_reads_whatever_it_catches(read, fault, monkeypatch):
    async with Harness(careless(read)) as h:
        child = await run_parent(h)
        await h.client.erase("another")  # empties the cache
        with monkeypatch.context() as patch:
            patch.setattr(MemoryKeyStore, "get", fault)
            await h.advance(30)
        assert (h.job(child).state, h.job(child).returned > 1) == ("Scheduled", True)
        await h.run_until_idle()
        h.assert_output(child, NAME)


@pytest.mark.parametrize("read", READS)
async def test_the_read_of_an_erased_value_raises(read):
    async with Harness(careless(read)) as h:
        child = await run_parent(h)
        await h.client.erase("user-1")
        await h.run_until_idle()
        h.assert_output(child, "DataKeyErased")


@pytest.mark.parametrize(
    ("keys", "cause"), [({"old": OLD}, "which this process lacks"), (None, "no encryption")]
)
async def test_a_worker_without_the_key_reads_states_but_no_values(keys, cause):
    app, seen = shop(**keys) if keys else App(), []

    @app.job("read")
    async def read(ctx: JobContext, field: str) -> None:
        with suppress(Exception):
            seen.append(getattr(await ctx.client.get(PARENT), field))

    @app.job("tolerant")
    def tolerant(key: str = "", data: str = "") -> None:
        seen.append(data)

    async with Harness(app) as h:
        envelope = contract.encrypt(NEW, "new", b"{}", "payload", "default", "tolerant")
        await enqueue_as_is(h, "tolerant", PARENT, envelope)
        await h.run_due()
        state, value = [await h.enqueue("read", {"field": field}) for field in ("state", "payload_value")]
        await h.run_until_idle()
        h.assert_state(state, "Succeeded")
        for job_id in (PARENT, value):
            assert cause in h.assert_state(job_id, "Quarantined").terminal_cause
        assert seen == ["Quarantined"]
        assert (await h.client.get(PARENT)).payload_value == envelope


async def test_an_observer_gets_the_events_of_an_erased_job_but_no_envelope():
    app, seen = shop(), []

    @app.job("forget")
    async def forget(ctx: JobContext) -> str:
        await ctx.client.erase("user-1")
        return NAME

    app.observer("lines")(log_line())

    @app.observer("watch", states=["Succeeded"])
    async def watch(ctx: ObserverContext) -> None:
        job = await ctx.job()
        for read in (lambda: ctx.transition.output, lambda: job.payload_value, lambda: job.output_value):
            with pytest.raises(DataKeyErased, match="of default/a cannot be read: its data key 'user-1' was"):
                read()
        seen.append(
            (isinstance(ctx.transition, transitions.Succeeded), job.state, "<encrypted>" in repr(job))
        )

    async with Harness(app) as h:
        await h.enqueue(forget.job(), key="a", data_key="user-1")
        await h.run_until_idle()
        assert not h.observer_failures
    assert seen == [(True, "Succeeded", True)]


async def test_an_observer_of_an_application_without_encryption_gets_envelopes():
    app, seen = App(), []

    @app.observer("archive", states=["Scheduled"])
    async def archive(ctx: ObserverContext) -> None:
        seen.extend([json.loads(ctx.transition.payload), (await ctx.job()).payload_value])

    async with Harness(app) as h:
        envelope = contract.encrypt(NEW, "new", b"{}", "payload", "other", "export")
        await h.client.enqueue("export", envelope, queue="other", delay=3_600)
        await h.advance(60)
    assert seen == [envelope, envelope]


async def test_each_observer_without_encryption_warns_once_when_it_gets_an_envelope(caplog):
    app = App()

    @app.observer("reads-events", states=["Scheduled"])
    async def read_event(ctx: ObserverContext) -> None: ...

    @app.observer("reads-jobs", states=["Cancelled"])
    async def read_job(ctx: ObserverContext) -> None:
        await ctx.job()

    @app.observer("reads-nothing", states=["Cancelled"])
    async def count(ctx: ObserverContext) -> None: ...

    async def enqueue_and_cancel(payload):
        await h.client.cancel(await h.client.enqueue("export", payload, queue="other", delay=3_600))
        await h.advance(60)

    async with Harness(app) as h:
        await enqueue_and_cancel({"name": NAME})
        assert not caplog.messages
        for _ in range(2):
            await enqueue_and_cancel(contract.encrypt(NEW, "new", b"{}", "payload", "other", "export"))
        assert not h.observer_failures
    assert sorted(each.split()[1] for each in caplog.messages) == ["reads-events", "reads-jobs"]
    assert all("encrypted with key new" in each and "encryption=" in each for each in caplog.messages)


async def test_only_the_mark_of_a_key_makes_it_erased(monkeypatch):
    async with Harness(shop()) as h:
        erased = await h.enqueue("greet", {"name": NAME}, data_key="user-1", delay=1)
        await h.client.erase("user-1")
        lost = await h.enqueue("greet", {"name": NAME}, data_key="user-1", retry=ONCE)
        monkeypatch.setattr(MemoryKeyStore, "get", no_keys)
        await h.advance(600)
        assert (h.job(erased).state, h.job(lost).state) == ("Quarantined", "Scheduled")

        await h.client.erase("user-1")
        await h.run_until_idle()
        assert h.assert_state(lost, "Quarantined").terminal_cause == "its data key 'user-1' was erased"


async def test_the_outbox_encrypts_the_jobs_of_an_application_with_encryption():
    app = shop()

    @app.job("export")
    def export(name: str) -> str:
        return name

    async with Harness(app, outbox=True) as h:
        request = export.job(NAME)
        job_ids = [outbox.enqueue(object(), request, data_key=data_key) for data_key in (None, "user-1")]
        job_ids.append(outbox.enqueue(object(), NewJob(request)))
        for job in (request, NewJob(request)):
            copy = pickle.loads(pickle.dumps(job))  # noqa: S301
            with pytest.raises(InvalidCommand, match="would not be encrypted"):
                outbox.enqueue(object(), copy, app=App())
            job_ids.append(outbox.enqueue(object(), copy, app=app))
        await h.run_due()
        for job_id in job_ids:
            h.assert_output(job_id, NAME)
        assert MARK not in log_of(h)


def test_every_value_of_an_event_is_known_to_be_encrypted():
    for cls in vars(transitions).values():
        if isinstance(cls, type) and issubclass(cls, transitions.Transition):
            fields = msgspec.structs.fields(cls)
            values = {each.name for each in fields if each.type is JsonBytes or each.name == "failure_detail"}
            known = next(ENCRYPTED_FIELDS[base] for base in cls.__mro__ if base in ENCRYPTED_FIELDS)
            assert values == known.keys(), cls
