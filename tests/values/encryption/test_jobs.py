"""Encrypted jobs in the harness: what the log has, and what handlers, clients and observers get."""

import asyncio
import json
import logging
import subprocess
import sys
from contextlib import suppress

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic import BaseModel, SecretBytes, SecretStr, field_validator
from tests.values.encryption import contract

from tidelog import (
    App,
    InvalidArguments,
    InvalidCommand,
    JobContext,
    NewJob,
    ObserverContext,
    PayloadTooLarge,
    Retry,
    Schedule,
    Settings,
    Signal,
    StrictContext,
    Workflow,
)
from tidelog.client.building.checking import check_command
from tidelog.client.sending.encoding import open_codec
from tidelog.encryption import Encryption, Keys, KeyStoreUnavailable, MemoryKeyStore
from tidelog.handler.attempt_log import split_detail
from tidelog.testing import Harness
from tidelog.values.envelope import Place
from tidelog_events.commands import Enqueue, SendSignal, SignalJob

OLD, NEW = bytes(range(32)), bytes(range(1, 33))
NAME = "Zoë Quillfeather"
MARK = "Quillfeather"
ONCE = Retry(max_attempts=1)


def shop(**keys):
    keys = keys or {"old": OLD}
    app = App(encryption=Encryption(Keys(keys, current=list(keys)[-1])))

    @app.job("greet")
    async def greet(ctx: JobContext, name: str) -> str:
        return f"hello {name}{ctx.signal or ''}"

    @app.job("echo")
    def echo(value: object) -> object:
        return value

    return app


def log_of(h):
    """Every command, and every event."""
    return b"\n".join(h.script()).decode() + repr(h.transitions())


async def enqueue_as_is(h, wire_name, job_id, payload):
    """As a job from before the encryption was stored."""
    command = check_command(Enqueue, wire_name=wire_name, job_id=job_id, payload=payload, complete=True)
    assert (await h.client._dispatcher.execute(command, "enqueue", 10)).result == "Ok"  # noqa: SLF001
    return job_id


async def test_no_way_to_create_a_job_leaves_its_values_in_the_log():
    app, payload, seen = shop(), {"name": NAME}, []
    app.schedule("default/hourly", "@hourly", "greet", payload)

    def built(key):
        return check_command(
            Enqueue, wire_name="greet", job_id=f"default/{key}", payload=payload, command_id=key
        )

    @app.job("spread")
    def spread(ctx: JobContext, parent: str) -> None:
        ctx.follow_up("greet", {"name": ctx.dependency_output_blocking(parent)}, key="followed")

    @app.job("sum")
    async def sum_up(ctx: JobContext) -> list[str]:
        return [member.output_value async for member in ctx.members()]

    @app.observer("all", types=["enqueued", "succeeded", "signalled"])
    async def watch(ctx: ObserverContext) -> None:
        if ctx.transition.job_id == "default/waiting":
            event, job = ctx.transition, await ctx.job()
            seen.append((json.loads(getattr(event, "payload", None) or event.output), job.payload_value))

    async with Harness(app, raise_failures=True) as h:
        workflow = Workflow("w")
        greeted = [
            await h.enqueue("greet", payload),
            await h.send("greet", payload),
            app.sync_client().enqueue("greet", payload),
            *await h.enqueue_many([NewJob("greet", payload)], atomic=True),
            *await h.send_many([NewJob("greet", payload)]),
            workflow.add("step", "greet", payload),
            await h.trigger_schedule("default/hourly"),
            (await h.client.execute(built("one"))).job_id,
            *(reply.job_id for reply in await h.client.execute_enqueues([built("many")])),
        ]
        await h.start_workflow(workflow)
        async with h.client.batch("sum") as batch:
            await batch.enqueue("greet", payload)
        await h.enqueue("spread", {"parent": greeted[0]}, parents=greeted[:1])
        waiting = await h.enqueue("greet", payload, key="waiting", signal=Signal("go"))
        await h.signal("go", f" and Al {MARK}")
        await h.run_due()

        for job_id in greeted:
            record = await h.client.get(job_id)
            assert (record.payload_value, record.output_value) == (payload, f"hello {NAME}")
        assert (await h.client.wait("default/followed")).output_value == f"hello hello {NAME}"
        h.assert_output(batch.job_id, [f"hello {NAME}"])
        assert len(h.assert_enqueued("greet", payload=payload)) == 11
        both = f"hello {NAME} and Al {MARK}"
        assert json.loads(h.assert_output(waiting, both).signal.payload) == f" and Al {MARK}"
        assert seen == [(payload, payload), (f" and Al {MARK}", payload), (both, payload)]
        assert (await h.client.schedule("default/hourly")).payload_value == payload
        assert MARK not in log_of(h)
        assert len({h.job(job_id).payload for job_id in greeted}) == len(greeted)

        plain = await enqueue_as_is(h, "greet", "default/plain", payload)
        await h.run_due()
        h.assert_output(plain, f"hello {NAME}")
        assert MARK in log_of(h)
        assert MARK not in h.job(plain).output.decode()


async def test_another_language_can_read_and_write_envelopes_by_the_contract():
    app, text = shop(), json.dumps({"name": NAME}, ensure_ascii=False, separators=(",", ":")).encode()
    schedule = app.schedule("default/hourly", "@hourly", "greet", {"name": NAME})
    async with Harness(app) as h:
        ours = await h.enqueue("greet", {"name": NAME}, signal=Signal("go"))
        await h.signal("go", "!")
        envelope = contract.encrypt(OLD, "old", text, "payload", "default", "greet", salt=b"s" * 24)
        theirs = await enqueue_as_is(h, "greet", "default/theirs", dict(reversed(envelope.items())))
        await h.put_schedule(schedule, actor="app")
        await h.run_due()

        job = h.job(ours)
        assert contract.decrypt(OLD, job.payload, "payload", "default", "greet") == text
        assert contract.decrypt(OLD, job.output, "output", "default", "greet") == f'"hello {NAME}!"'.encode()
        assert contract.decrypt(OLD, job.signal.payload, "signal", "default") == b'"!"'
        h.assert_output(theirs, f"hello {NAME}")
        [put] = [event for event in h.transitions() if event.TYPE == "schedule_put"]
        assert json.loads(put.payload) == contract.encrypt(OLD, "old", text, "payload", "default", "greet")


@pytest.mark.parametrize(
    ("key", "place", "cause"),
    [
        ((OLD, "old"), ("payload", "other", "greet"), "does not match key old"),
        ((OLD, "old"), ("payload", "default", "echo"), "does not match key old"),
        ((OLD, "old"), ("output", "default", "greet"), "does not match key old"),
        ((OLD, "old"), ("payload", "defaultg", "reet"), "does not match key old"),
        ((NEW, "old"), ("payload", "default", "greet"), "does not match key old"),
        ((NEW, "new"), ("payload", "default", "greet"), "encrypted with key new, which this process lacks"),
    ],
)
async def test_an_envelope_is_only_read_in_its_place_and_with_its_key(key, place, cause):
    envelope = contract.encrypt(*key, b'{"name":"x"}', *place)
    async with Harness(shop()) as h:
        job_id = await enqueue_as_is(h, "greet", "default/moved", envelope)
        await h.run_due()
        assert cause in h.assert_state(job_id, "Quarantined").terminal_cause
        assert (await h.client.get(job_id)).payload_value == envelope


async def test_after_a_rotation_old_jobs_run_and_new_values_have_the_new_key():
    async with Harness(shop(old=OLD, new=NEW)) as h:
        envelope = contract.encrypt(OLD, "old", b'{"name":"x"}', "payload", "default", "greet")
        job_id = await enqueue_as_is(h, "greet", "default/old", envelope)
        await h.run_due()
        assert contract.decrypt(NEW, h.job(job_id).output, "output", "default", "greet") == b'"hello x"'


async def test_a_value_that_looks_like_an_envelope_stays_what_it_is():
    valid = contract.encrypt(OLD, "old", b"1", "output", "default", "echo")
    async with Harness(shop()) as h:
        inside = await h.enqueue("echo", {"value": valid})
        whole = await h.enqueue(
            "echo", contract.encrypt(OLD, "old", b"1", "payload", "default", "echo"), delay=9
        )
        almost = {**valid, "data_key": "\x00"}
        malformed = await enqueue_as_is(h, "echo", "default/malformed", almost)
        await h.run_due()
        assert (await h.client.get(inside)).output_value == valid
        assert (await h.client.get(whole)).payload_value["key"] == "old"
        assert (await h.client.get(malformed)).payload_value == almost
        assert "does not fit" in h.assert_state(malformed, "Quarantined").terminal_cause

    plain = App()
    plain.job("echo")(lambda value: value)
    async with Harness(plain) as h:
        inside, whole = await h.enqueue("echo", {"value": valid}), await h.enqueue("echo", valid)
        await h.run_due()
        h.assert_output(inside, valid)
        assert "this application has no encryption" in h.assert_state(whole, "Quarantined").terminal_cause


class Customer(BaseModel):
    emails: dict[str, int]

    @field_validator("emails")
    @classmethod
    def _known(cls, emails):
        raise ValueError(f"unknown: {emails}")


async def test_errors_quote_no_value_in_the_log_in_log_records_or_in_spans(caplog, monkeypatch):
    spans, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    monkeypatch.setattr(
        "tidelog.roles.worker.runner.tracing.current_tracer", lambda: provider.get_tracer("test")
    )
    caplog.set_level(logging.DEBUG, "tidelog")
    app, details = shop(), {}
    own_log = logging.getLogger("encrypted-shop")
    monkeypatch.setattr(own_log, "propagate", False)
    monkeypatch.setattr(own_log, "handlers", [logging.NullHandler()])

    @app.job("fail", retry=Retry(max_attempts=2))
    async def fail(name: str) -> None:
        for _ in range(200):
            own_log.warning("looking for %s", name)
        error = ExceptionGroup(f"{name} ü" * 900, [KeyError(name)])
        error.add_note(name)
        raise error from OSError(name)

    @app.job("hang", retry=ONCE, timeout=1)
    async def hang(name: str) -> None:
        own_log.warning("waiting for %s", name)
        for _ in range(2):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(20)

    class Unstorable:
        def __init__(self, name):
            type(self).__qualname__ = name

    @app.job("unstorable")
    async def unstorable(name: str) -> object:
        return Unstorable(name)

    @app.job("picky")
    async def picky(customer: Customer) -> None: ...

    @app.observer("errors", states=["DeadLettered"])
    async def watch(ctx: ObserverContext) -> None:
        details[ctx.transition.wire_name] = (ctx.error, ctx.failure_detail)

    async with Harness(app) as h:
        failed, *_ = [await h.enqueue(each.job(NAME)) for each in (fail, hang, unstorable)]
        unfit = [await h.enqueue("picky", {"customer": {"emails": {NAME: value}}}) for value in (1, "x")]
        await h.advance(60)

        assert [h.job(job_id).terminal_cause.partition("handler: ")[2] for job_id in unfit] == [
            "customer: value_error",
            "customer: int_parsing",
        ]
        assert {name: (error.partition(":")[0], MARK in text) for name, (error, text) in details.items()} == {
            "fail": ("ExceptionGroup", True),
            "hang": ("TimedOut", True),
            "unstorable": ("OutputNotStored", True),
        }
        stored = h.history(failed)[-1].failure_detail
        assert 8_000 < len(stored.encode()) <= 8_192
        assert contract.decrypt(OLD, stored, "traceback", "default", "fail").decode() == details["fail"][1]
        traceback, lines = split_detail(details["fail"][1])
        assert (traceback.endswith(f"OSError: {NAME}"), lines.endswith(NAME)) == (True, True)
        assert MARK not in log_of(h)
    exported = "".join(span.to_json() for span in spans.get_finished_spans())
    for text in (caplog.text, exported):
        assert ("in fail" in text, "KeyError" in text, MARK in text) == (True, True, False)
    assert not any(MARK in repr(record.exc_info) for record in caplog.records)


async def test_bounds_count_the_envelope():
    app = shop()
    app.job("large")(lambda: "x" * 50_000)
    async with Harness(app) as h:
        parent = NewJob("echo", {"value": "x" * 48_000})
        with pytest.raises(PayloadTooLarge, match="once it is encrypted"):
            await h.enqueue_many([parent, NewJob("echo", {"value": "x" * 50_000}, parents=[parent.job_id])])
        with pytest.raises(PayloadTooLarge):
            await h.put_schedule(Schedule("default/large", "@daily", "echo", "x" * 50_000))
        with pytest.raises(InvalidCommand, match="8192"):
            await h.signal("go", "x" * 7_000)
        h.assert_not_enqueued()
        fits, large = await h.enqueue(parent), await h.enqueue("large")
        await h.run_due()
        h.assert_output(fits, "x" * 48_000)
        assert h.assert_state(large, "DeadLettered").terminal_cause.startswith("OutputTooLarge")


class Login(BaseModel):
    password: SecretStr
    keys: dict[int, list[SecretBytes]]


async def test_secret_arguments_arrive_whole_and_only_encrypted(caplog):
    app, got = shop(), []

    @app.job("login")
    async def login(login: Login, token: SecretStr, note: object = None) -> None:
        got.append((login, token.get_secret_value(), note))

    assert not caplog.records
    sent = [
        Login(password=MARK, keys={1: [b"text"]}),
        Login(password="**********", keys={1: [b"", bytes(range(256))]}),  # noqa: S106
    ]
    jobs = [login.job(each, SecretStr(NAME), note={"$base64": [["token"]]}) for each in sent]
    assert MARK not in repr(jobs)
    with pytest.raises(InvalidArguments, match=r"'note'.*type hint must say so"):
        login.job(sent[0], SecretStr(""), note=SecretStr(MARK))
    async with Harness(app, raise_failures=True) as h:
        await h.enqueue_many(jobs)
        await h.run_due()
        assert got == [(each, NAME, {"$base64": [["token"]]}) for each in sent]
        assert MARK not in log_of(h)

    plain = App()

    @plain.job("forward", retry=ONCE)
    async def forward(ctx: JobContext) -> None:
        ctx.follow_up(jobs[0])

    async with Harness(plain) as h:
        for call in (
            h.enqueue(jobs[0]),
            h.send("greet", data_key="user-1"),
            h.put_schedule(Schedule("default/login", "@daily", jobs[0])),
            h.signal("go", NAME, data_key="user-1"),
        ):
            with pytest.raises(InvalidCommand, match="would not be encrypted"):
                await call
        job_id = await h.enqueue(forward.job())
        await h.run_due()
        assert "would not be encrypted" in h.job(job_id).terminal_cause
        assert MARK not in log_of(h)


async def test_erase_makes_all_that_inherits_a_data_key_unreadable_and_nothing_else():
    app = shop()

    @app.job("spread")
    async def spread(ctx: JobContext, erase: bool) -> str:
        if erase:
            await ctx.client.erase("user-1")
        for key, data_key in {"inherits": None, "names": "user-1", "other": "user-2"}.items():
            ctx.follow_up("greet", {"name": NAME}, key=f"{key}-{erase}", data_key=data_key, delay=9 * erase)
        return NAME

    async with Harness(app) as h:
        first = await h.enqueue(spread.job(erase=False), data_key="user-1")
        signalled = await h.enqueue("greet", {"name": "x"}, signal=Signal("go"), delay=5)
        await h.signal("go", NAME, data_key="user-1")
        await h.run_due()
        h.assert_output("default/inherits-False", f"hello {NAME}")

        last = await h.enqueue(spread.job(erase=True), data_key="user-1")
        await h.run_due()
        assert await h.client.erase("user-1") is False
        again = await h.enqueue("greet", {"name": "new"}, data_key="user-1")
        await h.run_until_idle()

        for job_id in (first, last, "default/inherits-False", "default/names-False"):
            record = await h.client.get(job_id)
            assert record.payload_value["data_key"] == record.output_value["data_key"] == "user-1"
        for job_id in (signalled, "default/inherits-True", "default/names-True"):
            record = h.assert_state(job_id, "Quarantined")
            assert (record.attempt, record.terminal_cause) == (1, "its data key 'user-1' was erased")
        h.assert_output(again, "hello new")
        with pytest.raises(InvalidCommand, match="cannot be rerun: its data key 'user-1' was erased"):
            await h.rerun(first)  # although the name has a new key
        reruns = await h.client.jobs(wire_name="greet").rerun(dry_run=True)
        assert sorted(reruns.skipped) == [
            (f"default/{key}-False", "Invalid") for key in ("inherits", "names")
        ]
        assert reruns.matched == 5
        for job_id in ("default/other-False", "default/other-True"):
            h.assert_output(job_id, f"hello {NAME}")
        assert await h.client.erase("user-2") is True
        assert (await h.client.get("default/other-True")).output_value["data_key"] == "user-2"


async def test_a_secret_in_a_signal_is_refused_without_a_claim_that_nothing_is_encrypted():
    async with Harness(shop()) as h:
        with pytest.raises(InvalidCommand, match="payload is a secret, which a step or a signal cannot hold"):
            await h.client.signal_job("default/a", "token", SecretStr(NAME))


async def test_a_key_store_that_is_away_never_looks_like_an_erasure(monkeypatch):
    async def fail(*_):
        raise OSError("password=hunter2")

    async with Harness(shop()) as h:
        job_id = await h.enqueue("greet", {"name": NAME}, data_key="user-1", retry=ONCE)
        with monkeypatch.context() as patch:
            for method in ("get", "delete"):
                patch.setattr(MemoryKeyStore, method, fail)
            await h.advance(600)
            for call in (
                h.client.get(job_id),
                h.enqueue("greet", data_key="user-1"),
                h.client.erase("user-1"),
            ):
                with pytest.raises(KeyStoreUnavailable, match=r"failed with OSError\.$"):
                    await call
        assert (len(h.jobs()), h.job(job_id).state, h.job(job_id).returned > 5) == (1, "Scheduled", True)
        await h.run_until_idle()
        h.assert_output(job_id, f"hello {NAME}")


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda: Keys({}), "at least one"),
        (lambda: Keys({"a": b"short"}), "has 5 bytes, not 32"),
        (lambda: Keys({"a": "x" * 32}), "is a str, not bytes"),
        (lambda: Keys({OLD: "a"}), "^the id of a key must be"),
        (lambda: Keys({"a": OLD, "b": NEW}), "current must be the id of one of the keys: a, b"),
        (lambda: Keys({"a": OLD}, current="b"), "current must be"),
        (lambda: Encryption({"a": OLD}), "pass Keys"),
        (lambda: Encryption(Keys({"a": OLD}), store={}), "get, add and delete"),
        (lambda: Encryption(Keys({"a": OLD}), cache=-1), "0 seconds or more"),
        (lambda: App(encryption=Keys({"a": OLD})), "pass Encryption"),
        (lambda: NewJob("greet", data_key=""), "1 to 200 printable"),
        (lambda: NewJob("greet", data_key=42), "1 to 200 printable"),
    ],
)
def test_a_mistake_is_named(create, message):
    with pytest.raises(Exception, match=message):
        create()


def test_only_keys_import_cryptography():
    program = """
import sys
sys.modules["cryptography"] = None
import tidelog.outbox, tidelog.testing, tidelog.runtime.worker_role, tidelog.runtime.observer_role
from tidelog.encryption import Keys
print("imported")
Keys({"a": bytes(32)})
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr.splitlines()[-1].partition(":")[0]) == (
        "imported\n",
        "ModuleNotFoundError",
    )


async def test_steps_the_cursor_and_signals_for_a_handler_are_encrypted_and_erased():
    app, paid, seen = shop(), [], []

    def pay(name: str) -> str:
        paid.append(name)
        return f"paid by {name}"

    @app.job("order")
    async def order(ctx: StrictContext, name: str) -> list[object]:
        receipt = await ctx.step("pay", pay, name)
        if ctx.cursor is None:
            with pytest.raises(ValueError, match=r"the limit is 6\d\d\d\."):
                ctx.save_cursor("x" * 7_000)
            ctx.save_cursor({"after": name})
        await ctx.sleep("rest", 1)
        return [receipt, ctx.cursor, await ctx.wait_for("approval", timeout=60)]

    @app.job("picky")
    async def picky(ctx: StrictContext) -> None:
        await ctx.wait_for("approval", Customer, timeout=60)

    @app.observer("steps", types=["step_recorded", "job_signalled", "cursor_saved"], wire_names=["order"])
    async def watch(event) -> None:
        seen.append((getattr(event, "value", None) or event.cursor).decode())

    async with Harness(app) as h:
        own = await h.enqueue(order.job(NAME), data_key="user-1")
        shared, unfit = await h.enqueue(order.job(NAME)), await h.enqueue(picky.job())
        await h.advance(2)
        for job_id, data_key in ((own, "user-1"), (shared, None), (unfit, None)):
            await h.client.signal_job(job_id, "approval", {"emails": {NAME: 1}}, data_key=data_key)
        await h.run_due()

        values = [f"paid by {NAME}", {"after": NAME}, {"emails": {NAME: 1}}]
        for job_id in (own, shared):
            h.assert_output(job_id, values)
            assert [step.value for step in await h.client.steps(job_id)][::2] == values[::2]
        assert (paid, sum(MARK in text for text in seen)) == ([NAME, NAME], 6)
        assert "'approval' does not fit" in h.assert_state(unfit, "Quarantined").terminal_cause
        assert MARK not in log_of(h)
        events = [event for event in h.transitions() if event.record_key == shared]
        step, _, signal = (event.value for event in events if hasattr(event, "value"))
        [cursor] = (event.cursor for event in events if hasattr(event, "cursor"))
        places = [(step, "step:pay", "order"), (cursor, "cursor", "order"), (signal, "signal:approval", "")]
        read = [contract.decrypt(OLD, text, field, "default", name) for text, field, name in places]
        assert list(map(json.loads, read)) == values

        await h.client.erase("user-1")
        assert [step.value["data_key"] for step in (await h.client.steps(own))[::2]] == ["user-1"] * 2
        stored = [
            event.cursor for event in h.transitions() if event.record_key == own and hasattr(event, "cursor")
        ]
        assert [json.loads(each)["data_key"] for each in stored] == ["user-1"]


async def test_a_worker_without_encryption_gives_no_signal_in_an_envelope_to_a_handler():
    app = App()

    @app.job("order")
    async def order(ctx: StrictContext) -> object:
        return await ctx.wait_for("approval", timeout=60)

    async with Harness(app) as h:
        job_id = await h.enqueue(order.job())
        await h.client.signal_job(
            job_id, "approval", contract.encrypt(OLD, "old", b"1", "signal:approval", "default", "")
        )
        gated = await h.enqueue(order.job(), signal=Signal("go"))
        await h.signal("go", contract.encrypt(OLD, "old", b"1", "signal", "default", ""))
        await h.run_due()
        for each in (job_id, gated):
            assert "this application has no encryption" in h.assert_state(each, "Quarantined").terminal_cause


async def test_signals_that_are_passed_on_as_commands_are_encrypted():
    app = shop()

    @app.job("order")
    async def order(ctx: StrictContext) -> object:
        return [ctx.signal, await ctx.wait_for("name", timeout=60), await ctx.wait_for("nothing", timeout=60)]

    async with Harness(app) as h:
        job_id = await h.enqueue(order.job(), signal=Signal("go"))
        await h.client.execute(check_command(SendSignal, queue="default", key="go", payload=NAME))
        await h.client.execute(check_command(SignalJob, job_id=job_id, name="name", payload=NAME))
        await h.client.execute(check_command(SignalJob, job_id=job_id, name="nothing"))
        await h.run_due()
        assert (await h.client.get(job_id)).output_value == [NAME, NAME, None]
        assert MARK not in log_of(h)
        assert (await h.client.jobs().page(arguments="tidelog")).jobs == []


async def test_a_cipher_without_a_client_connects_to_postgres_only_for_data_keys():
    async with open_codec(None, settings := Settings(postgres="postgresql://127.0.0.1:1/unused")) as codec:
        assert codec.key is None
    async with open_codec(Encryption(Keys({"old": OLD})), settings) as codec:
        assert MARK.encode() not in codec.key.encrypt(f'"{MARK}"'.encode(), Place("signal", "default"))


async def test_a_defect_in_the_encryption_of_a_traceback_does_not_store_it_in_the_clear(monkeypatch):
    app = shop()

    @app.job("leak", retry=ONCE)
    async def leak() -> None:
        raise ValueError(NAME)

    monkeypatch.setattr("tidelog.roles.worker.outcomes.add_log", None)
    async with Harness(app) as h:
        job = await h.wait(await h.enqueue(leak.job()))
        assert (job.state, job.terminal_cause) == ("DeadLettered", "ValueError")
        assert MARK not in repr(h.history(job.job_id))
