"""A data key passes to all that its job starts or receives."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.values.encryption.test_jobs import OLD

from tidelog import (
    App,
    InvalidCommand,
    JobContext,
    NewJob,
    ObserverContext,
    Schedule,
    Signal,
    StrictContext,
    Workflow,
    outbox,
)
from tidelog.client.building.checking import check_command
from tidelog.encryption import DataKeyErased, Encryption, Keys, MemoryKeyStore
from tidelog.testing import Harness
from tidelog_events.bounds import MAX_DESCRIBED_JOBS
from tidelog_events.commands import Enqueue

TEXT = {"text": "of Ann"}


def shop(*, is_encrypted=True):
    app = App(encryption=Encryption(Keys({"old": OLD})) if is_encrypted else None)

    @app.job("mail")
    async def mail(ctx: JobContext, text: str = "") -> object:
        return ctx.signal or text

    @app.job("report", data_key="user-{user}") if is_encrypted else app.job("report")
    async def report(user: int) -> None: ...

    @app.job("verify")
    async def verify(ctx: StrictContext) -> str:
        return await ctx.wait_for("passport", str, timeout=3_600)

    return app


def events_of(h, kind):
    return [event for event in h.transitions() if kind == event.TYPE]


def data_keys(h, kind="enqueued", field="payload"):
    """The data key of each stored value, by the key of its job."""
    return {
        event.job_id.partition("/")[2]: json.loads(getattr(event, field)).get("data_key")
        for event in events_of(h, kind)
    }


def lookups(h):
    return sum(b'"describe_data_keys"' in command for command in h.script())


def forget_batches(app):
    """As in another process."""
    app.encryption.batch_keys = Encryption(Keys({"old": OLD})).batch_keys


async def test_a_handler_passes_its_key_through_every_client():
    app = shop()

    @app.job("start")
    async def start(ctx: JobContext) -> None:
        client = ctx.client
        await client.enqueue("mail", TEXT, key="enqueue")
        await client.send("mail", TEXT, key="send")
        await client.enqueue_many([NewJob("mail", TEXT, key="many")], atomic=True)
        await client.execute(check_command(Enqueue, wire_name="mail", job_id="default/execute", payload=TEXT))
        async with client.batch("mail", TEXT, key="batch") as batch:
            await batch.enqueue("mail", TEXT, key="member")
        async with app.client() as own:
            await own.enqueue("mail", TEXT, key="of-app")
        flow = Workflow("flow")
        flow.add("one", "mail", TEXT)
        await client.start_workflow(flow)
        await client.put_schedule(Schedule("default/digest", "@hourly", "mail", TEXT))

    @app.job("start-in-thread")
    def start_in_thread(ctx: JobContext) -> None:
        ctx.sync_client.enqueue("mail", TEXT, key="sync")
        app.sync_client().enqueue("mail", TEXT, key="sync-of-app")
        outbox.enqueue(object(), "mail", TEXT, key="outbox")
        with ThreadPoolExecutor(1) as pool:  # its thread lacks the context of the attempt
            pool.submit(ctx.sync_client.enqueue, "mail", TEXT, key="pool").result()

    async with Harness(app, outbox=True) as h:
        await h.enqueue(start.job(), data_key="ann")
        await h.enqueue(start_in_thread.job(), data_key="ann")
        await h.advance(3_600)

        assert {job.state for job in h.jobs()} == {"Succeeded"}
        assert list(data_keys(h).values()) == ["ann"] * 15


async def test_a_handler_may_name_another_key_or_none():
    app = shop()

    @app.job("start")
    async def start(ctx: StrictContext) -> None:
        async def send():
            await ctx.client.enqueue("mail", TEXT, key="other", data_key="bob")
            await ctx.client.enqueue("mail", TEXT, key="nobody", data_key=False)
            await ctx.client.enqueue("report", {"user": 7}, key="declared")
            await ctx.client.put_schedule(Schedule("default/all", "@yearly", "mail", TEXT), data_key=False)

        await ctx.step("send", send)
        await ctx.call("call", "mail", TEXT, key="child", data_key=False)
        ctx.follow_up("mail", TEXT, key="follow-up", data_key=False)

    async with Harness(app, outbox=True) as h:
        await h.enqueue(start.job(), key="start", data_key="ann")
        await h.run_due()

        named = {"start": "ann", "other": "bob", "declared": "user-7"}
        assert data_keys(h) == named | dict.fromkeys(["nobody", "child", "follow-up"])
        assert b"data_key" not in events_of(h, "schedule_put")[0].payload


async def test_an_enqueue_after_the_erasure_creates_no_new_key():
    app = shop()

    @app.job("forget")
    async def forget(ctx: JobContext) -> None:
        await ctx.client.erase("user-7")
        await ctx.client.enqueue("mail", TEXT, key="inherits")
        await ctx.client.enqueue("report", {"user": 7}, key="declares")
        outbox.enqueue(object(), "mail", TEXT, key="names", data_key="user-7")
        await ctx.client.enqueue("mail", {"text": "done"}, key="confirms", data_key=False)

    async with Harness(app, outbox=True) as h:
        await h.enqueue(forget.job(), key="forget", data_key="user-7")
        await h.run_due()

        ran = {job.job_id for job in h.jobs(state="Succeeded")}
        assert (ran, len(h.jobs(state="Quarantined"))) == ({"default/forget", "default/confirms"}, 3)
        assert await h.erase("user-7") is False


@pytest.mark.parametrize(
    ("encryption", "reason"),
    [
        (None, "its sender has no encryption"),
        (Encryption(Keys({"other": bytes(32)}), store=MemoryKeyStore()), "other keys or another key store"),
    ],
)
async def test_a_client_that_cannot_pass_the_key_on_refuses(encryption, reason):
    app, other, errors = shop(), App(encryption=encryption), []

    @app.job("start")
    async def start() -> None:
        async with other.client() as client:
            try:
                await client.enqueue("foreign", TEXT, queue="other", key="refused")
            except InvalidCommand as error:
                errors.append(str(error))
            await client.cancel(
                await client.enqueue("foreign", TEXT, queue="other", key="sent", data_key=False)
            )

    async with Harness(app, other) as h:
        await h.enqueue(start.job(), key="start", data_key="ann")
        await h.run_due()

        assert data_keys(h) == {"start": "ann", "sent": None}
        assert [reason in error and "data_key=False" in error for error in errors] == [True]


async def test_each_job_of_a_chunk_passes_on_its_own_key():
    app, errors = shop(), []

    @app.chunk("notify", size=2, wait=1)
    async def notify(contexts: list[JobContext], names: list[str]) -> None:
        for ctx, name in zip(contexts, names, strict=True):
            await ctx.client.enqueue("mail", TEXT, key=f"to-{name}")
        async with app.client() as client:
            try:
                await client.enqueue("mail", TEXT, key=f"all-{names[0]}")
            except InvalidCommand as error:
                errors.append(str(error))

    async with Harness(app, outbox=True) as h:
        for keys in ({"a": "ann", "b": "bob"}, {"c": "cy", "d": "cy"}):
            await h.enqueue_many([NewJob(notify.job(name), key=name, data_key=keys[name]) for name in keys])
            await h.advance(2)

        started = {name: key for name, key in data_keys(h).items() if "-" in name}
        assert started == {"to-a": "ann", "to-b": "bob", "to-c": "cy", "to-d": "cy", "all-c": "cy"}
        assert ["ctx.client of the job" in error for error in errors] == [True]


async def test_an_observer_passes_no_key_on_so_it_can_report_an_erased_job():
    app = shop()

    @app.observer("alert", states=["Quarantined"], start="beginning")
    async def alert(ctx: ObserverContext) -> None:
        async with app.client() as client:
            await client.enqueue("mail", {"text": ctx.transition.job_id}, key="alert")

    async with Harness(app, outbox=True) as h:
        await h.enqueue("mail", TEXT, data_key="ann", delay=1)
        await h.erase("ann")
        await h.advance(2)

        assert h.job("default/alert").state == "Succeeded"


async def test_members_get_the_key_of_their_batch_whoever_enqueues_them():
    app = shop()

    @app.job("add")
    async def add(ctx: JobContext) -> None:
        forget_batches(app)
        await ctx.client.enqueue("mail", TEXT, key="of-handler", member_of="default/batch")
        ctx.follow_up("mail", TEXT, key="follow-up", member_of="default/batch")

    async with Harness(app, outbox=True) as h:
        batch = NewJob("report", {"user": 7}, key="batch", batch=True)
        member = {"member_of": batch.job_id}
        await h.enqueue_many([batch, NewJob("mail", TEXT, key="same-call", **member)], atomic=True)
        await h.enqueue("mail", TEXT, key="later", **member)
        await h.enqueue("mail", TEXT, key="own", data_key="bob", **member)
        await h.enqueue("mail", TEXT, key="nobody", data_key=False, **member)
        assert lookups(h) == 0
        forget_batches(app)
        await h.send("mail", TEXT, key="elsewhere", **member)
        forget_batches(app)
        outbox.enqueue(object(), "mail", TEXT, key="outbox", app=app, **member)
        await h.enqueue(add.job(), key="add", data_key="bob")
        await h.run_due()

        inherit = ["batch", "same-call", "later", "elsewhere", "outbox", "of-handler", "follow-up"]
        assert data_keys(h) == dict.fromkeys(inherit, "user-7") | {"own": "bob", "nobody": None, "add": "bob"}

        await h.erase("user-7")
        with pytest.raises(DataKeyErased):
            await h.enqueue("mail", TEXT, **member)


async def test_a_repeated_batch_keeps_the_key_that_it_has():
    async with Harness(shop()) as h:
        await h.enqueue("mail", TEXT, key="batch", batch=True, data_key="ann")
        async with h.client.batch("mail", TEXT, key="batch") as batch:
            await batch.enqueue("mail", TEXT, key="member")

        assert data_keys(h) == {"batch": "ann", "member": "ann"}


async def test_follow_ups_get_the_key_of_a_batch_that_starts_with_them_and_a_member_keeps_its_own():
    app = shop()

    @app.job("start")
    async def start(ctx: JobContext) -> None:
        batch_id = ctx.follow_up("report", {"user": 7}, key="batch", batch=True)
        ctx.follow_up("mail", TEXT, key="member", member_of=batch_id)
        ctx.follow_up(page.job(), key="page", member_of=batch_id, data_key="bob")

    @app.job("page")
    async def page(ctx: JobContext) -> None:
        ctx.follow_up("mail", TEXT, key="next", same_batch=True)

    async with Harness(app, outbox=True) as h:
        await h.enqueue(start.job(), key="start")
        await h.run_due()

        of_batch = {"batch": "user-7", "member": "user-7"}
        assert data_keys(h) == {"start": None, "page": "bob", "next": "bob"} | of_batch
        assert lookups(h) == 0


async def test_a_signal_to_a_job_gets_its_key():
    async with Harness(shop()) as h:
        for key, data_key in {"a": None, "b": "bob", "c": False}.items():
            job_id = await h.enqueue("verify", key=key, data_key="ann")
            assert await h.signal_job(job_id, "passport", "C01X", data_key=data_key) == "Ok"
        await h.run_due()

        assert data_keys(h, "job_signalled", "value") == {"a": "ann", "b": "bob", "c": None}
        assert [await h.client.result(job.job_id) for job in h.jobs()] == ["C01X"] * 3


async def test_a_client_without_encryption_cannot_give_a_job_with_a_data_key_a_payload():
    plain = App()
    async with Harness(shop(), plain) as h, plain.client() as client:
        job_id = await h.enqueue("verify", signal=Signal("go"), data_key="ann")

        with pytest.raises(InvalidCommand, match="would stay readable"):
            await client.signal_job(job_id, "passport", "C01X")
        with pytest.raises(InvalidCommand, match="would stay readable"):
            await client.signal("go", "C01X")

        assert await client.signal("go") == 1
        assert [event.payload for event in events_of(h, "signalled")] == [b"null"]
        assert events_of(h, "job_signalled") == []


async def test_no_payload_is_written_for_a_job_that_is_missing_or_erased():
    async with Harness(shop()) as h:
        erased = await h.enqueue("verify", data_key="ann")
        await h.erase("ann")

        results = [await h.signal_job(job_id, "passport", "C01X") for job_id in (erased, "default/early")]

        assert results == ["NotWaiting"] * 2
        assert not any(b'"signal_job"' in command for command in h.script())


async def test_one_signal_reaches_each_job_with_its_own_key():
    async with Harness(shop()) as h:
        keys = {"a": "ann", "b": "bob", "c": None, "d": "ann"}
        keys |= {f"n{number}": None for number in range(MAX_DESCRIBED_JOBS)} | {"last": "bob"}
        waits = {"signal": Signal("prices"), "queue": "idle"}
        await h.enqueue_many([NewJob("idle", key=key, data_key=keys[key], **waits) for key in keys])
        await h.enqueue("idle", key="erased", data_key="cy", **waits)
        await h.erase("cy")

        assert await h.signal("prices", "new", queue="idle") == len(keys) + 1

        *readable, erased = sorted(events_of(h, "signalled"), key=lambda each: each.job_id == "idle/erased")
        assert {each.job_id[5:]: json.loads(each.payload).get("data_key") for each in readable} == keys
        assert erased.payload == b"null"
        assert (await h.client.get("idle/last")).signal.payload == b'"new"'


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_only_a_payload_of_an_application_with_encryption_costs_a_lookup(is_encrypted):
    async with Harness(shop(is_encrypted=is_encrypted)) as h:
        async with h.client.batch("mail") as batch:
            job_id = await batch.enqueue("verify")
        await h.signal_job(job_id, "ready")
        await h.signal_job(job_id, "passport", "C01X")

        assert lookups(h) == (1 if is_encrypted else 0)


async def test_a_task_of_an_earlier_attempt_sends_for_the_job_whose_client_it_uses():
    app, clients, tasks = shop(), asyncio.Queue(), []

    async def serve():
        client, sent = await clients.get()
        sent.set_result(await client.enqueue("mail", TEXT, key="sent"))

    @app.job("first")
    async def first() -> None:
        tasks.append(asyncio.create_task(serve()))

    @app.job("second")
    async def second(ctx: JobContext) -> None:
        clients.put_nowait((ctx.client, sent := asyncio.Future()))
        await sent

    async with Harness(app, outbox=True) as h:
        await h.enqueue(first.job(), data_key="ann")
        await h.enqueue(second.job(), data_key="bob", delay=1)
        await h.advance(2)

        assert data_keys(h)["sent"] == "bob"
