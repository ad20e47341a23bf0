"""Spans from an enqueue to the attempts of a job, its follow-ups and its dependents."""

import asyncio
from collections.abc import Iterator

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tidelog import App, BatchIncomplete, JobContext, NewJob, Retry, StrictContext, UnknownParent
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness

app = App()


@app.job("order", queue="shop")
async def order(ctx: JobContext) -> None:
    ctx.follow_up(mail.job(), key="mail")


@app.job("mail", queue="mail", retry=Retry(2, delays=[1]))
def mail(ctx: JobContext) -> None:
    with trace.get_tracer("app").start_as_current_span("render"):
        if ctx.attempt == 1:
            raise ConnectionError("no answer")


@app.job("report", queue="shop")
async def report() -> None: ...


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    """The SDK of the application, for one test."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    yield exporter
    provider.shutdown()


def tree(spans: tuple[ReadableSpan, ...], parent: ReadableSpan | None = None) -> dict[str, object]:
    """The names of spans, with those of their children."""
    parent_id = None if parent is None or parent.context is None else parent.context.span_id
    found = [span for span in spans if (span.parent.span_id if span.parent else None) == parent_id]
    return {f"{span.name} {number}": tree(spans, span) for number, span in enumerate(found, 1)}


async def test_one_trace_has_a_request_its_jobs_and_what_these_start(spans: InMemorySpanExporter) -> None:
    async with Harness(app) as h:
        with trace.get_tracer("app").start_as_current_span("request"):
            first = NewJob(order.job(), key="order")
            await h.client.enqueue_many([first, NewJob(report.job(), parents=[first.job_id])])
        await h.run_until_idle()
    found = spans.get_finished_spans()
    attempts: dict[str, object] = {"process mail 1": {"render 1": {}}, "process mail 2": {"render 1": {}}}
    assert tree(found) == {"request 1": {"send shop 1": {"process shop 1": attempts, "process shop 2": {}}}}
    [failed] = [span for span in found if span.attributes and "error.type" in span.attributes]
    assert failed.attributes is not None
    assert failed.attributes["error.type"] == "ConnectionError"
    assert failed.attributes["messaging.message.id"] == "mail/mail"


async def test_what_a_chunk_enqueues_continues_the_trace_of_each_job(spans: InMemorySpanExporter) -> None:
    chunks = App()
    then = chunks.job("then", queue="then")(lambda: None)

    @chunks.chunk("work", size=2, wait=1)
    async def work(contexts: list[JobContext], _: list[int]) -> None:
        for ctx in contexts:
            ctx.follow_up(then.job())
            await ctx.client.enqueue(then.job())
            await asyncio.to_thread(ctx.sync_client.enqueue_many, [then.job()])

    async with Harness(chunks) as h:
        for number in range(2):
            await h.enqueue(work.job(number))
        await h.run_until_idle()
    sent: dict[str, object] = {"process then 1": {}}
    job = {"process default 1": {"send then 1": sent, "send then 2": sent, "process then 3": {}}}
    assert tree(spans.get_finished_spans()) == {"send default 1": job, "send default 2": job}


async def test_an_empty_context_begins_a_new_trace(spans: InMemorySpanExporter) -> None:
    async with Harness(app) as h:
        await h.enqueue(report.job(), trace_context="")
        await h.run_until_idle()
    assert set(tree(spans.get_finished_spans())) == {"send shop 1", "process shop 2"}


async def test_without_an_sdk_jobs_have_no_context() -> None:
    async with Harness(app) as h:
        job_id = await h.enqueue(report.job())
        job = h.job(job_id)
    assert job is not None
    assert job.trace_context is None


async def test_spans_have_exceptions_without_their_secrets(spans):
    leaking = App()

    @leaking.job("call", retry=Retry(1))
    def call():
        raise ConnectionError("https://crm.example/?api_key=hunter2") from OSError("password=hunter2")

    async with Harness(leaking) as h:
        await h.enqueue(call.job())
        await h.run_until_idle()
    [span] = [span for span in spans.get_finished_spans() if span.events]
    assert "hunter2" not in span.to_json()
    assert span.status.description == "ConnectionError: https://crm.example/?api_key=***"
    assert (len(span.events), span.attributes["error.type"]) == (1, "ConnectionError")
    assert span.events[0].attributes["exception.type"] == "ConnectionError"
    assert "OSError: password=***" in span.events[0].attributes["exception.stacktrace"]


async def test_the_span_of_a_rejected_enqueue_has_the_error(spans: InMemorySpanExporter) -> None:
    async with Harness(app) as h:
        with pytest.raises(UnknownParent):
            await h.client.enqueue(report.job(), parents=["shop/none"])
        with pytest.raises(BatchIncomplete):
            await h.client.enqueue_many([NewJob(report.job(), parents=["shop/none"])])
    found = [(span.attributes.get("error.type"), span.status.is_ok) for span in spans.get_finished_spans()]
    assert found == [("UnknownParent", False), ("BatchIncomplete", False)]


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_each_failed_try_of_a_step_is_a_span_within_its_attempt(spans, is_encrypted):
    shop, tries = App(encryption=Encryption(Keys({"a": bytes(range(32))})) if is_encrypted else None), []

    message = "offline, api_key=hunter2"  # a traceback quotes the line that raises

    def ship():
        tries.append(trace.get_current_span().name)
        if len(tries) < 3:
            raise ConnectionError(message)

    @shop.job("order", retry=Retry(5, delays=[60]))
    async def order(ctx: StrictContext):
        await ctx.step("ship", ship)

    async with Harness(shop) as h:
        await h.enqueue(order.job())
        await h.run_until_idle()
    found = spans.get_finished_spans()
    attempts = {f"process default {number}": {"failed step 1": {}} for number in (1, 2)}
    assert tree(found) == {"send default 1": attempts | {"process default 3": {}}}
    assert tries == ["process default"] * 3
    failed = [span for span in found if not span.status.is_ok]
    names = ("tidelog.step.name", "tidelog.step.try", "error.type")
    assert [[span.attributes[name] for name in names] for span in failed] == [
        ["ship", number, "ConnectionError"] for number in (1, 2)
    ]
    assert failed[0].status.description == "ConnectionError" + ": offline, api_key=***" * (not is_encrypted)
    assert "hunter2" not in failed[0].to_json()
    assert ("offline" in failed[0].to_json()) is not is_encrypted
