"""A job type that producers and workers import, and a producer's test against the workers."""

# ruff: noqa: ARG001  the declarations need the arguments that their handlers ignore

import sys
from types import ModuleType
from typing import Annotated

import pytest
from pydantic import BaseModel, Field, SecretStr

from tidelog import (
    App,
    DefinitionError,
    Emitted,
    InvalidArguments,
    InvalidCommand,
    JobContext,
    Retry,
    StrictContext,
    job_type,
    outbox,
)
from tidelog.encryption import Encryption, Keys
from tidelog.testing import HarnessError, SyncHarness


class Receipt(BaseModel):
    status: int


@job_type("shared.webhook", queue="webhooks", concurrency_key="{tenant}", emits=Receipt)
def webhook(tenant: str, tries: Annotated[int, Field(gt=0)] = 1) -> Receipt:
    """Call the tenant's endpoint."""
    raise NotImplementedError


@job_type("shared.index", queue="search")
def index(document: int) -> None: ...


@pytest.fixture
def workers():
    app = App(name="workers")

    @app.handle(webhook, retry=Retry(2))
    async def send(
        ctx: JobContext, tenant: str, tries: Annotated[int, Field(gt=0)] = 1, url: str = ""
    ) -> Receipt:
        if tenant == "down":
            raise ConnectionError
        ctx.emit(Receipt(status=100))
        return Receipt(status=200)

    return app


def test_a_producer_gets_typed_results_from_the_workers(workers):
    api = App(name="api")
    with SyncHarness(workers, api) as h:
        client = api.sync_client()
        assert client.call(webhook.job("acme")) == Receipt(status=200)
        job_id = client.enqueue(webhook.job("acme"))
        emitted = [each.values for each in client.follow(job_id, webhook) if isinstance(each, Emitted)]
        assert (emitted, client.result(job_id, webhook)) == ([[Receipt(status=100)]], Receipt(status=200))
        assert h.wait(client.enqueue(webhook.job("down"))).attempt == 2


def test_wrong_arguments_are_refused_without_a_handler():
    with pytest.raises(InvalidArguments, match="tries"):
        webhook.job("acme", tries=0)
    with pytest.raises(TypeError, match="Did you mean 'tenant'"):
        webhook.job(tennant="acme")
    with pytest.raises(TypeError, match=r"no handler to call. Enqueue the result of its \.job"):
        webhook("acme")


def test_a_producer_has_its_own_hooks_and_encryption_in_the_workers_harness():
    encryption, seen = Encryption(Keys({"1": bytes(32)})), []

    @job_type("shared.sign-in")
    def sign_in(password: SecretStr) -> None: ...

    workers, api, careless = App(encryption=encryption), App(encryption=encryption), App(job_types=[sign_in])
    workers.on_enqueue(lambda: {"from": "workers"})
    api.on_enqueue(lambda: {"from": "api"})

    @workers.handle(sign_in)
    def check(ctx: JobContext, password: SecretStr) -> None:
        seen.append((password.get_secret_value(), ctx.tag("from")))
        outbox.enqueue(object(), "audit", queue="audit")

    with SyncHarness(workers, api) as h:
        api.sync_client().enqueue(sign_in.job(SecretStr("a")))
        outbox.enqueue(object(), sign_in.job(SecretStr("b")), app=api)
        with pytest.raises(HarnessError, match="'audit' would never run"):
            h.run_due()
        assert seen == [("a", "api"), ("b", "api")]
        assert {job.tags for job in h.jobs(wire_name="audit")} == {(("from", "workers"),)}
    with SyncHarness(workers, careless):
        for job in [sign_in.job(SecretStr("c"))], ["shared.sign-in", {"password": "c"}]:
            with pytest.raises(InvalidCommand, match="would not be encrypted"):
                careless.sync_client().enqueue(*job)


def test_a_producers_test_finds_a_job_that_would_never_run(workers):
    api = App(job_types=[sys.modules[__name__]])
    with SyncHarness(workers, api) as h:
        api.sync_client().enqueue("shared.webhook", {"tenant": "acme"})
        api.sync_client().enqueue("shared.index", {"document": 1})  # a third service handles it
        assert h.run_due() == 1
        api.sync_client().enqueue("shared.webhok", {"tenant": "acme"})
        with pytest.raises(HarnessError, match=r"'shared\.webhok' would never run"):
            h.run_due()


def test_a_worker_does_not_serve_the_queues_of_the_types_that_it_only_enqueues():
    app = App(job_types=[webhook, index])

    @app.handle(index)
    async def on_index(ctx: StrictContext, document: int) -> None:
        ctx.follow_up("shared.webhook", {"tenant": "acme"})

    with SyncHarness(app) as h:
        h.enqueue(on_index.job(1))
        h.run_due()
        assert [(job.queue, job.state) for job in h.jobs()] == [
            ("search", "Succeeded"),
            ("webhooks", "Scheduled"),
        ]


def test_a_chunk_can_handle_a_job_type():
    app, chunks = App(), []

    @app.chunk(index, size=10, wait=1)
    def index_all(documents: list[int]) -> None:
        chunks.append(documents)

    with SyncHarness(app) as h:
        h.enqueue_many([index.job(1), index_all.job(2), index.job(document=3)])
        h.run_until_idle()
    assert chunks == [[1, 2, 3]]
    with pytest.raises(DefinitionError, match="belongs into its @job_type"):
        App().chunk(index, size=10, wait=1, queue="other")


def lacks(tenant: str) -> Receipt: ...
def other_type(tenant: int, tries: Annotated[int, Field(gt=0)] = 1) -> Receipt: ...
def untyped(tenant, tries=1): ...
def other_default(tenant: str, tries: Annotated[int, Field(gt=0)] = 2) -> Receipt: ...
def no_default(tenant: str, tries: Annotated[int, Field(gt=0)]) -> Receipt: ...
def needs_more(tenant: str, url: str, tries: Annotated[int, Field(gt=0)] = 1) -> Receipt: ...
def other_result(tenant: str, tries: Annotated[int, Field(gt=0)] = 1) -> int: ...


@pytest.mark.parametrize(
    ("handler", "reason"),
    [
        (lacks, "it lacks the argument 'tries'"),
        (other_type, "'tenant' must have the type str, not int"),
        (untyped, "'tenant' must have the type str, not Any"),
        (other_default, "'tries' must have the default 1"),
        (no_default, "'tries' must have the default 1"),
        (needs_more, "no job has its argument 'url'"),
        (other_result, "must return Receipt, not int"),
    ],
)
def test_a_handler_that_does_not_fit_is_refused(handler, reason):
    with pytest.raises(DefinitionError, match=reason):
        App().handle(webhook)(handler)


def test_a_job_type_has_one_declaration_and_one_handler(workers):
    def again(tenant: str, tries: Annotated[int, Field(gt=0)] = 1) -> Receipt: ...
    def with_context(ctx: JobContext) -> None: ...

    empty = ModuleType("empty")
    for mistake, reason in [
        (lambda: workers.handle(webhook)(again), "has two handlers"),
        (lambda: App(job_types=[webhook]).job("shared.webhook")(again), "has two declarations"),
        (lambda: App().job(webhook), r"write @app\.handle"),
        (lambda: App().handle("shared.webhook"), r"use @app\.job"),
        (lambda: App(job_types=[empty]), "no module with one"),
        (lambda: job_type("shared.other")(with_context), "Remove 'ctx'"),
        (lambda: job_type(again), "is not a wire name"),
    ]:
        with pytest.raises(DefinitionError, match=reason):
            mistake()
