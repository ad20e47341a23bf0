"""Jobs with large values in the harness: what the log has, and what handlers, clients and observers get."""

import asyncio
import json
import logging
import pickle
import tracemalloc
from unittest.mock import Mock, patch

import pytest

from tidelog import (
    App,
    InvalidCommand,
    JobContext,
    NewJob,
    ObserverContext,
    PayloadTooLarge,
    Schedule,
    Settings,
    SettingsError,
    Signal,
    StrictContext,
    ValueUnreadable,
    Workflow,
    outbox,
)
from tidelog.encryption import Encryption, Keys
from tidelog.observer.log_line import log_line
from tidelog.testing import Harness
from tidelog.values.stores import FileValues

BIG = "Zoë Quillfeather " * 10_000
LOOKALIKE = {"$large": "0" * 32, "size": 4, "sha256": "AAAA"}


def shop(*, encrypts=False, **settings):
    encryption = Encryption(Keys({"k": bytes(range(32))}, current="k")) if encrypts else None
    app = App(Settings(**{"large_values": "postgres", **settings}), encryption=encryption)

    @app.job("echo")
    def echo(ctx: JobContext, text: str, times: int = 1) -> str:
        return text * times + (ctx.signal or "")

    app.echo = echo
    return app


@pytest.fixture(params=[False, True], ids=["plain", "encrypted"])
def app(request):
    return shop(encrypts=request.param)


async def stored(harness):
    store = harness.client.large_values.store
    return {each: await store.get(each) for each in await store.ids()}


async def test_every_kind_of_value_arrives_and_none_is_in_the_log(app):
    seen = []

    @app.job("all")
    async def everything(ctx: StrictContext, text: str) -> str:
        step = await ctx.step("step", lambda: text + "s")
        call = await ctx.call("call", app.echo.job(text=step + "c"))
        named = await ctx.call("named", "echo", {"text": call + "n"})
        signal = await ctx.wait_for("go", str, timeout=60)
        ctx.follow_up("echo", {"text": named}, key="next", signal=Signal("on"))
        return named + signal

    @app.observer("watch", states=["Succeeded"], wire_names=["all"])
    async def watch(ctx: ObserverContext):
        seen.append((json.loads(ctx.transition.output), (await ctx.job()).payload_value))

    async with Harness(app, raise_failures=True) as harness:
        client = harness.client
        job_id = await client.enqueue(everything.job(text=BIG))
        await harness.run_due()
        await client.signal_job(job_id, "go", BIG)
        whole = BIG + "scn" + BIG
        assert (await client.wait(job_id)).output_value == whole
        assert await client.signal("on", BIG) == 1
        await harness.run_due()
        assert harness.assert_output("default/next", whole).signal.payload.decode() == f'"{BIG}"'
        assert seen == [(whole, {"text": BIG})]
        assert {s.name: s.value for s in await client.steps(job_id)}["call"] == BIG + "sc"
        assert max(map(len, harness.script())) < 2_000
        # Letters alone occur by chance in the base64 of the envelopes, which never has a space.
        assert {b" Quill" in each for each in (await stored(harness)).values()} == {app.encryption is None}
        if app.encryption is None:
            assert harness.job(job_id).output_value == harness.jobs()[0].output_value == whole


async def test_every_way_to_enqueue_takes_a_large_payload(app, monkeypatch):
    job = app.echo.job(text=BIG)
    async with Harness(app, outbox=True) as harness:
        client = harness.client
        await client.enqueue("echo", {"text": BIG}, key="first")
        await client.send("echo", {"text": BIG})
        await client.enqueue_many([job, NewJob(job)], atomic=True)
        await client.send_many([job])
        async with client.batch("echo", {"text": BIG}) as batch:
            await batch.enqueue("echo", {"text": BIG})
        flow = Workflow("flow")
        flow.add("only", job)
        await client.start_workflow(flow)
        await client.execute(NewJob(job).command())
        outbox.enqueue(object(), job)
        monkeypatch.setenv("TIDELOG_LARGE_VALUES", "postgres")
        await client.enqueue(pickle.loads(pickle.dumps(NewJob("echo", {"text": BIG}))))  # noqa: S301
        await harness.run_due()
        await client.rerun("default/first")
        await harness.run_due()
        assert len([harness.assert_output(each.job_id, BIG) for each in harness.jobs()]) == 12


@pytest.mark.slow
async def test_many_middle_sized_values_end_no_job(app):
    @app.job("steps")
    async def steps(ctx: StrictContext) -> int:
        values = [await ctx.step(f"tool-call-{n}", lambda: "x" * 10_000) for n in range(999)]
        await ctx.sleep("replay", 1)
        return sum(map(len, values))

    @app.job("others")
    async def others(ctx: StrictContext) -> int:
        jobs = [app.echo.job(text=BIG if n == 30 else "x" * 10_000) for n in range(60)]
        values = await ctx.gather(*(ctx.call(f"call-{n}", job) for n, job in enumerate(jobs)), limit=10)
        signals = [await ctx.wait_for(f"signal-{n}", str, timeout=60) for n in range(30)]
        for _ in range(100):
            ctx.follow_up(jobs[0])
        return sum(map(len, [*values, *signals]))

    async with Harness(app, raise_failures=True, patience=60) as harness:
        first, second = await harness.client.enqueue_many([steps.job(), others.job()])
        for n in range(30):
            await harness.client.signal_job(second, f"signal-{n}", "x" * 10_000)
        await harness.advance(2)
        harness.assert_output(first, 9_990_000)
        harness.assert_output(second, 890_000 + len(BIG))
        assert len(harness.jobs(wire_name="echo", state="Succeeded")) == 160


@pytest.mark.slow
async def test_memory_does_not_grow_with_the_steps_that_a_replay_skips(app):
    @app.job("pages")
    async def pages(ctx: StrictContext) -> int:
        total = sum([len(await ctx.step(f"page-{n}", lambda: "x" * 1_100_000)) for n in range(30)])
        await ctx.sleep("replay", 1)
        return total

    async with Harness(app, patience=60) as harness:
        job_id = await harness.client.enqueue(pages.job())
        await harness.run_due()
        tracemalloc.start()
        try:
            await harness.advance(1)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        harness.assert_output(job_id, 33_000_000)
        assert peak < 10_000_000


async def test_a_large_signal_reaches_a_handler_that_is_running(app):
    @app.job("busy")
    async def busy(ctx: StrictContext) -> str:
        async def send() -> None:
            await ctx.client.signal_job(ctx.job_id, "go", BIG)

        await ctx.step("work", send)
        return await ctx.wait_for("go", str, timeout=60)

    async with Harness(app) as harness:
        job = await harness.client.wait(await harness.client.enqueue(busy.job()))
        assert (job.attempt, job.output_value) == (1, BIG)


@pytest.mark.parametrize("wire_name", ["async", "plain"])
async def test_a_running_job_is_returned_if_the_store_fails_to_give_it_a_signal(wire_name, caplog):
    app = shop()

    @app.job("async")
    async def on_loop(ctx: StrictContext) -> str:
        await ctx.step("work", lambda: ctx.sync_client.signal_job(ctx.job_id, "go", BIG))
        return await ctx.wait_for("go", str, timeout=60)

    @app.job("plain")
    def in_thread(ctx: StrictContext) -> str:
        ctx.step_blocking("work", lambda: ctx.sync_client.signal_job(ctx.job_id, "go", BIG))
        return ctx.wait_for_blocking("go", str, timeout=60)

    async with Harness(app) as harness:
        job_id = await harness.client.enqueue(wire_name)
        with patch.object(harness.client.large_values.store, "get", side_effect=OSError):
            await harness.run_due()
        assert "it waits for the store of large values" in caplog.text
        assert "quarantined" not in caplog.text
        assert (await harness.client.wait(job_id)).output_value == BIG


async def test_the_download_of_a_signal_does_not_change_the_order_of_steps():
    app, orders, is_loading = shop(), [], asyncio.Event()

    @app.job("both")
    async def both(ctx: StrictContext) -> None:
        async def send() -> None:
            await ctx.client.signal_job(ctx.job_id, "go", BIG)

        async def step(name, function):
            await ctx.step(name, function)
            orders[-1].append(name)

        orders.append([])
        await ctx.gather(step("first", send), step("second", is_loading.wait))
        await ctx.sleep("replay", 1)

    async with Harness(app) as harness:
        store = harness.client.large_values.store

        async def get_slowly(value_id, get=store.get):
            is_loading.set()
            for _ in range(100):
                await asyncio.sleep(0)
            return await get(value_id)

        store.get = get_slowly
        await harness.client.wait(await harness.client.enqueue(both.job()))
        assert orders == [["first", "second"]] * 2


def test_an_outbox_sends_a_reference_only_to_the_installation_that_has_the_value(tmp_path):
    asyncio.run(FileValues(str(tmp_path), "ours").create())
    job, connection = shop(large_values=str(tmp_path), prefix="ours").echo.job(text=BIG), Mock(["execute"])
    with pytest.raises(ValueError, match="TIDELOG_PREFIX"):
        outbox.enqueue(connection, job, prefix="theirs")
    outbox.enqueue(connection, job)
    assert connection.execute.call_args.args[1]["prefix"] == "ours"


async def test_data_that_looks_like_a_reference_stays_data(app):
    @app.job("mirror")
    async def mirror(ctx: StrictContext) -> dict:
        assert await ctx.step("step", lambda: LOOKALIKE) == ctx.signal == LOOKALIKE
        assert ctx.cursor in (None, LOOKALIKE)
        ctx.save_cursor(LOOKALIKE)
        ctx.follow_up("elsewhere", LOOKALIKE, key="next", delay=60)
        return await ctx.wait_for("go", timeout=60)

    async with Harness(app, raise_failures=True) as harness:
        client = harness.client
        job_id = await client.enqueue(mirror.job(), signal=Signal("on"))
        await client.signal("on", LOOKALIKE)
        await harness.run_due()
        await client.signal_job(job_id, "go", LOOKALIKE)
        assert (await client.wait(job_id)).output_value == LOOKALIKE
        for other in ("default/next", *await client.enqueue_many([NewJob("elsewhere", LOOKALIKE)])):
            assert (await client.get(other)).payload_value == LOOKALIKE
        if app.encryption is None:
            with pytest.raises(InvalidCommand, match="looks like the reference"):
                await client.put_schedule(Schedule("default/s", "* * * * *", "elsewhere", LOOKALIKE))


async def test_a_process_without_the_setting_passes_no_reference_on_and_keeps_its_bounds():
    app = shop(large_values=None)
    async with Harness(app) as harness:
        client = harness.client
        for job in (app.echo.job(text=BIG), shop().echo.job(text=BIG)):
            with pytest.raises(PayloadTooLarge, match=r"65536.*set TIDELOG_LARGE_VALUES\."):
                await client.enqueue(job)
        job = await client.wait(await client.enqueue("echo", LOOKALIKE), 3_600)
        assert job.state == "Quarantined"
        assert "TIDELOG_LARGE_VALUES is not set" in job.terminal_cause
        with pytest.raises(ValueUnreadable):
            _ = job.payload_value
        for path in ("../../etc/passwd", "0" * 32 + "\n", "s3://other/" + "0" * 32):
            data = LOOKALIKE | {"$large": path}
            assert (await client.get(await client.enqueue("elsewhere", data))).payload_value == data


@pytest.mark.parametrize("fault", ["is not in the store", "does not match its checksum"])
async def test_a_lost_or_changed_value_stops_its_job_until_it_is_restored(app, fault):
    async with Harness(app) as harness:
        client, store = harness.client, harness.client.large_values.store
        job_id = await client.enqueue(app.echo.job(text=BIG))
        [(value_id, text)] = (await stored(harness)).items()
        await (
            store.put(value_id, text.replace(b"Q", b"R")) if "checksum" in fault else store.delete([value_id])
        )
        job = await client.wait(job_id, 3_600)
        assert (job.state, fault in job.terminal_cause) == ("Quarantined", True)
        with pytest.raises(ValueUnreadable, match=fault):
            _ = job.payload
        await store.put(value_id, text)
        await client.requeue(job_id)
        assert (await client.wait(job_id)).output_value == BIG


async def test_an_erasure_covers_the_large_values_of_a_job_and_its_follow_ups():
    app = shop(encrypts=True)

    @app.job("parent")
    async def parent(ctx: StrictContext, text: str) -> str:
        ctx.follow_up(app.echo.job(text=text), key="same", delay=10)
        ctx.follow_up(app.echo.job(text=text), key="other", delay=10, data_key="bob")
        return await ctx.step("copy", lambda: text)

    async with Harness(app) as harness:
        client = harness.client
        job_id = await client.enqueue(parent.job(text=BIG), data_key="zoe")
        await harness.run_due()
        await client.erase("zoe")
        job, [step] = await asyncio.gather(client.get(job_id), client.steps(job_id))
        assert {each["data_key"] for each in (job.payload_value, job.output_value, step.value)} == {"zoe"}
        with pytest.raises(InvalidCommand, match="erased"):
            await client.rerun(job_id)
        await harness.advance(10)
        harness.assert_state("default/same", "Quarantined")
        harness.assert_output("default/other", BIG)


async def test_small_values_and_those_over_the_limit_are_not_stored():
    app = shop(large_values_limit="100 kB")

    @app.job("step")
    async def step(ctx: StrictContext) -> None:
        await ctx.step("big", lambda: BIG)

    async with Harness(app) as harness:
        client = harness.client
        with pytest.raises(PayloadTooLarge, match=r"100000.*TIDELOG_LARGE_VALUES_LIMIT"):
            await client.enqueue(app.echo.job(text=BIG))
        with pytest.raises(PayloadTooLarge):
            await client.signal_job("default/any", "go", BIG)
        for job in (app.echo.job(text="x", times=100_000), step.job()):
            assert "at most 100" in (await client.wait(await client.enqueue(job))).terminal_cause
        assert (await client.wait(await client.enqueue(app.echo.job(text="x" * 65_000)))).state == "Succeeded"
        assert not await stored(harness)


@pytest.mark.parametrize(
    "wrong",
    [
        {"large_values": "values"},
        {"large_values": "postgresql://shop:hunter2@db/shop"},
        {"large_values": "s4://key:hunter2@bucket"},
        {"large_values": "memory://values"},
        {"large_values_limit": "16"},
        {"large_values_grace": "0s"},
    ],
)
def test_wrong_settings_are_refused_without_their_secrets(wrong):
    with pytest.raises(SettingsError, match="TIDELOG_LARGE_VALUES") as raised:
        Settings(**wrong)
    assert "hunter2" not in str(raised.value)


async def test_the_log_line_of_a_step_leaves_out_its_large_value(caplog):
    app = shop()
    app.observer("log", types=["step_recorded"])(log_line(level=logging.WARNING))

    @app.job("steps")
    async def steps(ctx: StrictContext) -> None:
        await ctx.step("small", lambda: ["tiny"])
        await ctx.step("large", lambda: [BIG])

    async with Harness(app, eager=True) as harness:
        await harness.client.enqueue(steps.job())
    small, large = (str(vars(each)) for each in caplog.records if each.name == "tidelog.events")
    assert ("tiny" in small, "Quill" in large) == (True, False)


async def test_the_steps_of_earlier_attempts_count_towards_the_room_in_the_log():
    app = shop()

    @app.job("pages")
    async def pages(ctx: StrictContext) -> int:
        size = 0
        for number in range(7):
            size += len(await ctx.step(f"page-{number}", lambda: "x" * 50_000))
            await ctx.sleep(f"pause-{number}", 60)
        return size

    async with Harness(app) as harness:
        job_id = await harness.enqueue(pages.job())
        await harness.run_until_idle()
        harness.assert_output(job_id, 350_000)
        assert len(await stored(harness)) == 6
