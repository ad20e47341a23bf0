"""`call`, `result` and `wait` with an engine that answers, loses answers or is older."""

import asyncio
import hmac
import json
import pickle
from base64 import b64decode, b64encode
from collections.abc import Iterable
from contextlib import asynccontextmanager
from datetime import date
from decimal import Decimal
from functools import partial
from hashlib import sha256
from typing import Annotated
from unittest.mock import AsyncMock, Mock

import pytest
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from pydantic import AfterValidator, BaseModel, Field, create_model
from tests.client.core_engine import REPLY_PARTITIONS, TOPICS, until
from tests.client.test_reading import Table

from tidelog import (
    App,
    Client,
    InvalidCommand,
    JobFailed,
    JobPurged,
    JobState,
    NewJob,
    Retry,
    UnknownParent,
    ValueUnreadable,
    WaitTimeout,
)
from tidelog.client.errors import ClientClosed, NoProjection, ProjectionBehind
from tidelog.log.port import TopicPartition
from tidelog.testing import Harness, SyncHarness
from tidelog.values.typed.outputs import OutputType
from tidelog_events import sealing
from tidelog_events.commands import Claim, Report, Success, WatchJob
from tidelog_events.jsontext import dumps
from tidelog_events.parsing import COMMANDS_BY_TYPE
from tidelog_events.replies import WatchReply
from tidelog_postgres.errors import ProjectionRefused

until = partial(until, timeout=60)
app = App()
AESSIV_NAME = "cryptography.hazmat.primitives.ciphers.aead.AESSIV"


class Receipt(BaseModel):
    paid_on: date = Field(date.min, alias="paidOn")

    async def mail(self): ...


class Swapped(BaseModel):
    a: int = Field(alias="b")
    b: int = Field(alias="a")


class Refund(BaseModel):
    paid_on: date = Field(date.min, alias="paidOn")


@app.job("pay", retry=Retry(2, delays=[5]))
def pay(day: int) -> Receipt:
    return Receipt(paidOn=date(2026, 1, day))


@app.job("swap")
async def swap() -> Swapped:
    return Swapped(a=1, b=2)


@app.job("either")
async def either() -> Receipt | Refund:
    return Refund()


@app.job("wrong")
async def wrong() -> int:
    return "one"


def test_an_output_has_the_type_of_its_handler():
    with SyncHarness(app) as h:
        receipt = Receipt(paidOn=date(2026, 1, 2))
        assert app.sync_client().call(pay.job(2), key="a") == receipt
        assert h.call(pay.job(3), key="a") == h.result("default/a", pay) == receipt
        assert h.result("default/a") == h.call("pay", {"day": 2}) == {"paid_on": "2026-01-02"}


async def test_a_job_without_an_output_raises_with_its_state_and_cause():
    async with Harness(app) as h:
        with pytest.raises(WaitTimeout, match="within 1 s: it is Scheduled"):
            await h.call(pay.job(32), key="a", timeout=1)
        with pytest.raises(JobFailed, match="default/a is DeadLettered: ValueError: day") as raised:
            await h.result("default/a")
        assert pickle.loads(pickle.dumps(raised.value)).cause == h.job("default/a").terminal_cause  # noqa: S301
        with pytest.raises(InvalidCommand, match="taken by a job of the type 'pay'"):
            await h.call(swap.job(), key="a")
        with pytest.raises(ValueUnreadable, match="'pay', not 'swap'"):
            await h.result("default/a", swap)
        with pytest.raises(TypeError, match="timeout="):
            await h.result("default/a", 30)


@pytest.mark.parametrize(
    ("handler", "why"), [(swap, "misread"), (either, "several classes"), (wrong, "not fit")]
)
async def test_an_output_that_cannot_be_restored_raises(handler, why):
    async with Harness(app) as h:
        with pytest.raises(ValueUnreadable, match=f"has succeeded, but its output .*{why}"):
            await h.call(handler.job())


class OwnInit(Receipt):
    def __init__(self, **fields):
        super().__init__(**fields)


@pytest.mark.parametrize(
    ("hint", "stored"),
    [
        (Annotated[int, AfterValidator(lambda euros: euros * 100)], 200),
        (Annotated[list[str], AfterValidator(lambda rows: rows[1:])], ["first", "second"]),
        (OwnInit, {"paid_on": "2026-01-02"}),
        (list[Receipt], [{"former_name": "2026-01-02"}]),
        (create_model("Cart", items=(list[int], [])), {"former_name": [1]}),
    ],
)
def test_an_output_that_its_type_would_change_raises(hint, stored):
    with pytest.raises(ValueUnreadable, match="misread"):
        OutputType(hint).restore("default/a", bytes(dumps(stored)))


def test_an_output_may_have_aliases_another_order_and_more_or_fewer_fields():
    def restore(hint, stored):
        return OutputType(hint).restore("default/a", bytes(dumps(stored)))

    assert restore(Receipt, {"paidOn": "2026-01-02", "newer": 1}).paid_on == date(2026, 1, 2)
    assert restore(create_model("Sum", total=(Decimal, ...), newer=(int, 1)), {"total": 0}).total == 0
    assert restore(set[float], [3, 2, 1]) == {1, 2, 3}
    assert list(restore(Iterable[int], [1, 2])) == [1, 2]


async def succeed(log, engine, *, watches=1):
    """Run the job `default/a`, once so many watches have arrived."""
    await until(lambda: len(watches_of(engine)) >= watches and "default/a" in engine.jobs)
    async with Client.open(log, TOPICS) as worker:
        await worker.execute(Claim(worker_id="w", queue="default"))
        done = Success(job_id="default/a", attempt=1, output=dumps("confidential"))
        await worker.execute(Report(worker_id="w", outcomes=(done,)))


def watches_of(engine):
    return [
        each
        for each in engine.commands
        if "watch_job" in (getattr(each, "TYPE", 0), getattr(each, "type", 0))
    ]


@asynccontextmanager
async def reading_client(log, engine):
    table = Table(engine)
    table.caught_up.set()
    async with Client.open(log, TOPICS, projection=table.open) as client:
        yield client, table


async def test_only_the_caller_can_read_the_output_and_needs_no_postgres(log, engine, client):
    output, _ = await asyncio.gather(client.call("work", key="a"), succeed(log, engine))
    assert (output, log.appends[0]) == ("confidential", 2)
    for guess in (None, engine.jobs["default/a"].enqueue_command_id):
        reply = await client.execute(WatchJob(job_id="default/a", result_secret=guess))
        assert (reply.state, reply.sealed) == ("Succeeded", None)
    reader = await log.reader({TopicPartition(TOPICS.replies, each): 0 for each in range(REPLY_PARTITIONS)})
    replies = b"".join(record.value for record in await reader.read(max_records=100, timeout=1))
    assert b"sealed" in replies
    assert b"confidential" not in replies


@pytest.mark.parametrize("change", ["one bit", "no base64", "too short", "another state"])
async def test_a_changed_reply_is_not_believed(log, engine, monkeypatch, change):
    def changed(text, secret, job_id, state):
        data = b64decode(sealing.seal(text, secret, job_id, state))
        return {
            "one bit": b64encode(data[:-2] + bytes([data[-2] ^ 1]) + data[-1:]).decode(),
            "no base64": "é",
            "too short": b64encode(data[:16]).decode(),
            "another state": sealing.seal(b'"stopped"', secret, job_id, JobState.CANCELLED),
        }[change]

    monkeypatch.setattr("tidelog.core.decision.seal", changed)
    monkeypatch.setattr("tidelog.client.methods.results._HEAD_START", 60)
    async with reading_client(log, engine) as (client, table):
        output, _ = await asyncio.gather(client.call("work", key="a"), succeed(log, engine))
        assert (output, table.opened) == ("confidential", 1)


async def test_a_call_reads_postgres_if_the_engine_lacks_the_cipher(log, engine, monkeypatch):
    """OpenSSL has no AES-SIV in FIPS mode."""
    monkeypatch.setattr(AESSIV_NAME, Mock(side_effect=UnsupportedAlgorithm("no AES-SIV")))
    monkeypatch.setattr("tidelog.client.methods.results._HEAD_START", 60)
    async with reading_client(log, engine) as (client, table):
        output, _ = await asyncio.gather(client.call("work", key="a"), succeed(log, engine))
        assert (output, table.opened) == ("confidential", 1)


def test_a_client_that_lacks_the_cipher_ignores_the_sealed_result(monkeypatch):
    context = ("s" * 32, "default/a", JobState.SUCCEEDED)
    sealed = sealing.seal(b"1", *context)
    monkeypatch.setattr(AESSIV_NAME, Mock(side_effect=UnsupportedAlgorithm("no AES-SIV")))
    assert sealing.unseal(sealed, *context) is None


@pytest.mark.usefixtures("engine")
async def test_a_sealed_result_opens_as_the_contract_says(client):
    secret = "ä" * 32
    await client.enqueue("work", key="a", command_id=sha256(secret.encode()).hexdigest()[:32])
    await client.cancel("default/a", actor="änn")
    reply = await client.execute(WatchJob(job_id="default/a", result_secret=secret))
    extracted = hmac.digest(b"", secret.encode(), "sha256")
    key = hmac.digest(extracted, b"tidelog result\x01", "sha256")
    key += hmac.digest(extracted, key + b"tidelog result\x02", "sha256")
    assert "änn" in json.loads(AESSIV(key).decrypt(b64decode(reply.sealed), [b"default/a", b"Cancelled"]))


async def test_a_lost_reply_is_asked_for_again(log, engine, client, monkeypatch):
    monkeypatch.setattr("tidelog.client.sending.exchange._WATCH_PAUSES", (0.05, 0.05))
    monkeypatch.setattr("tidelog.client.methods.results._HEAD_START", 0)
    losses = [True, True]
    engine.loses = lambda reply: isinstance(reply, WatchReply) and bool(losses) and losses.pop()
    output, _ = await asyncio.gather(client.call("work", key="a"), succeed(log, engine))
    assert (output, losses) == ("confidential", [])


@pytest.mark.parametrize("fault", ["no reply", "rejected", "no secret"])
async def test_postgres_has_the_output_that_the_engine_does_not_send(log, engine, monkeypatch, fault):
    monkeypatch.setattr("tidelog.client.methods.results._HEAD_START", 60 if fault == "no secret" else 0)
    if fault == "no reply":
        engine.loses = lambda reply: isinstance(reply, WatchReply)
    elif fault == "rejected":
        monkeypatch.delitem(COMMANDS_BY_TYPE, "watch_job")
    async with reading_client(log, engine) as (client, table):
        call = client.call(NewJob("work", key="a")) if fault == "no secret" else client.call("work", key="a")
        output, _ = await asyncio.gather(call, succeed(log, engine))
        assert (output, table.opened) == ("confidential", 1)


async def test_a_failure_comes_from_the_engine_and_later_reads_wait_for_it(log, engine, client):
    async with reading_client(log, engine) as (caller, table):
        table.caught_up.clear()
        call = asyncio.create_task(caller.call("work", key="a"))
        await until(lambda: engine.jobs)
        await client.cancel("default/a", actor="änn")
        with pytest.raises(JobFailed, match="default/a is Cancelled: änn"):
            await call
        with pytest.raises(ProjectionBehind):
            await caller.get("default/a", timeout=0)
        assert table.waits[-1][1] == engine.jobs["default/a"].version


async def test_a_job_that_is_purged_before_its_row_is_read_raises(log, engine, client, monkeypatch):
    monkeypatch.setattr("tidelog.client.methods.results._HEAD_START", 60)
    async with reading_client(log, engine) as (reader, table):
        table.caught_up.clear()
        result = asyncio.create_task(reader.result(await client.enqueue("work", key="a"), timeout=240))
        await succeed(log, engine)
        await client.purge("default/a")
        table.caught_up.set()
        with pytest.raises(JobPurged):
            await result


async def test_wait_polls_at_once_when_the_engine_has_answered_and_needs_none_for_an_ended_job(log, engine):
    async def poll_once(job_id, timeout):
        return job if (job := engine.jobs[job_id]).state.is_terminal else await asyncio.sleep(timeout)

    async with reading_client(log, engine) as (client, table):
        table.wait_terminal = poll_once
        waiting = asyncio.create_task(client.wait(await client.enqueue("work", key="a")))
        await until(lambda: watches_of(engine) and table.waits)
        assert client.pending == 0
        await succeed(log, engine)
        assert (await waiting).output_value == "confidential"
        log.gate.clear()
        assert (await client.wait("default/a")).state == "Succeeded"


async def test_wait_does_not_wait_for_commands_that_were_sent_after_it_began(log, engine):
    async def poll(job_id, timeout):
        table.caught_up.clear()
        return job if (job := engine.jobs[job_id]).state.is_terminal else await asyncio.sleep(timeout)

    async with reading_client(log, engine) as (client, table):
        table.wait_terminal = poll
        waiting = asyncio.create_task(client.wait(await client.enqueue("work", key="a")))
        await until(lambda: not table.caught_up.is_set())
        await client.enqueue("work", key="b", delay=3_600)
        await succeed(log, engine)
        assert (await waiting).state == "Succeeded"


async def test_a_call_that_times_out_names_its_job_even_if_postgres_is_behind(log, engine):
    async with reading_client(log, engine) as (client, table):
        table.wait_for = AsyncMock(return_value=False)
        with pytest.raises(WaitTimeout) as raised:
            await client.call("work")
        assert [raised.value.job_id] == [*engine.jobs]


async def test_wait_sends_nothing_for_a_client_that_only_reads(log, engine):
    async with reading_client(log, engine) as (client, _):
        with pytest.raises(WaitTimeout):
            await client.wait("default/a", 0.3)
    assert log.appends == []


async def test_a_refused_cancelled_or_closed_call_leaves_no_task(log, engine):
    async with reading_client(log, engine) as (client, _):
        tasks = asyncio.all_tasks()
        with pytest.raises(UnknownParent):
            await client.call("work", parents=["default/unknown"])
        call = asyncio.create_task(client.call("work"))
        await until(lambda: engine.jobs and not client.pending)
        call.cancel()
        await until(lambda: asyncio.all_tasks() <= tasks)
        call = asyncio.create_task(client.call("work"))
        await until(lambda: client.pending)
    with pytest.raises(ClientClosed):
        await call


async def test_calls_that_share_an_error_each_learn_their_own_job(log, engine):
    async with reading_client(log, engine) as (client, table):
        table.wait_terminal = AsyncMock(side_effect=ProjectionRefused("Postgres returned an error."))
        calls = (client.call("work", key=key, timeout=4) for key in "ab")
        errors = await asyncio.gather(*calls, return_exceptions=True)
    assert [(type(each), each.job_id) for each in errors] == [
        (ProjectionRefused, "default/a"),
        (ProjectionRefused, "default/b"),
    ]


async def test_a_call_keeps_its_timeout_if_postgres_is_silent(log, engine, monkeypatch):
    monkeypatch.setattr("tidelog.client.methods.results._LATE_SECONDS", 0.01)
    async with reading_client(log, engine) as (client, table):
        table.wait_terminal = lambda *_, **__: asyncio.Event().wait()
        with pytest.raises(WaitTimeout) as raised:
            await asyncio.wait_for(client.call("work", key="a", timeout=0.5), 30)
    assert raised.value.job_id == "default/a"


@pytest.mark.parametrize(("has_reply", "error"), [(False, ClientClosed), (True, NoProjection)])
async def test_a_call_names_its_job_if_its_client_is_closed(log, engine, has_reply, error):
    engine.loses = lambda _: not has_reply
    async with Client.open(log, TOPICS) as client:
        call = asyncio.create_task(client.call("work", key="a"))
        await until(lambda: engine.jobs and client.pending == (not has_reply))
    with pytest.raises(error) as raised:
        await call
    assert raised.value.job_id == "default/a"
