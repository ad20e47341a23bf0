"""A wire name means its declaration, wherever a job is enqueued."""

# ruff: noqa: ARG001, ARG005  the declarations need the arguments that their handlers ignore

import pickle
from unittest.mock import Mock

import pytest

from tidelog import (
    App,
    Debounce,
    DefinitionError,
    InvalidArguments,
    InvalidCommand,
    JobContext,
    NewJob,
    Schedule,
    StrictContext,
    Workflow,
    job_type,
    outbox,
)
from tidelog.admin.check.report import CheckTally
from tidelog.encryption import Encryption, Keys
from tidelog.testing import SyncHarness

PAYLOAD = {"tenant": "acme", "endpoint": "e1"}
DECLARED = ("webhooks", 3, "acme", "e1", (("tenant", "acme"),))


class Connection:
    """A harness records what the outbox would write."""


def options_of(job):
    return job.queue, job.priority, job.concurrency_key, job.order_key, tuple(job.tags)


@pytest.fixture
def app():
    app = App()

    @app.job(
        "send-webhook",
        queue="webhooks",
        priority="high",
        concurrency_key="{tenant}",
        order_key="{endpoint}",
        tags=[{"tenant": "{tenant}"}],
    )
    async def send_webhook(tenant: str, endpoint: str) -> int:
        return 200

    @app.job("follow")
    async def follow(ctx: JobContext) -> None:
        ctx.follow_up("send-webhook", PAYLOAD)

    @app.job("call")
    async def call(ctx: StrictContext) -> None:
        await ctx.call("webhook", "send-webhook", PAYLOAD)

    @app.job("call-blocking")
    def call_blocking(ctx: StrictContext) -> None:
        ctx.call_blocking("webhook", "send-webhook", PAYLOAD)

    @app.job("enqueue")
    async def enqueue(ctx: JobContext) -> None:
        await ctx.client.enqueue("send-webhook", PAYLOAD)

    @app.job("report", queue="webhooks")
    async def report() -> None: ...

    return app


def tidelog_check(app):
    CheckTally(app, ()).check_declarations()


def by_name():
    return NewJob("send-webhook", PAYLOAD, queue="webhooks")


def in_workflow(h, _):
    workflow = Workflow("order")
    workflow.add("webhook", "send-webhook", PAYLOAD, queue="webhooks")
    h.start_workflow(workflow)


def in_batch(h, _):
    with h.batch("report") as batch:
        batch.enqueue("send-webhook", PAYLOAD)


def in_schedule(h, _):
    h.put_schedule(Schedule("webhooks/ping", "0 0 1 1 *", "send-webhook", PAYLOAD))
    h.trigger_schedule("webhooks/ping")


WAYS = {
    "enqueue": lambda h, _: h.enqueue("send-webhook", PAYLOAD),
    "send": lambda h, _: h.send("send-webhook", PAYLOAD),
    "client.call": lambda h, _: h.call("send-webhook", PAYLOAD),
    "enqueue_many": lambda h, _: h.enqueue_many([by_name()]),
    "pickled": lambda h, _: h.enqueue(pickle.loads(pickle.dumps(by_name()))),  # noqa: S301
    "outbox": lambda _, app: outbox.enqueue(Connection(), "send-webhook", PAYLOAD, app=app),
    "outbox with NewJob": lambda _, app: outbox.enqueue(Connection(), by_name(), app=app),
    "follow-up": lambda h, _: h.enqueue("follow"),
    "ctx.call": lambda h, _: h.enqueue("call"),
    "ctx.call_blocking": lambda h, _: h.enqueue("call-blocking"),
    "ctx.client": lambda h, _: h.enqueue("enqueue"),
    "workflow": in_workflow,
    "batch": in_batch,
    "schedule": in_schedule,
}


@pytest.mark.parametrize("way", WAYS)
def test_a_job_by_name_gets_its_declared_options_and_runs(app, way):
    with SyncHarness(app, raise_failures=True) as h:
        WAYS[way](h, app)
        h.run_until_idle()
        [job] = h.jobs(wire_name="send-webhook")
        assert (job.state, options_of(job)) == ("Succeeded", DECLARED)


def test_a_handler_resolves_a_new_job_in_its_own_application_beside_a_producer(app):
    @app.job("many")
    async def many(ctx: JobContext) -> None:
        await ctx.client.enqueue_many([by_name()])

    with SyncHarness(app, App(), raise_failures=True) as h:
        h.enqueue(many.job())
        assert h.run_due() == 2


def test_the_joins_of_a_job_by_name_get_its_declared_priority(app):
    workflow = Workflow("order")
    parts = [workflow.add(f"part-{number}", "report", queue="webhooks") for number in range(17)]
    workflow.add("webhook", "send-webhook", PAYLOAD, queue="webhooks", after=parts, order_key=False)
    workflow.add("summary", "report", queue="webhooks", after=parts)
    with SyncHarness(app) as h:
        h.start_workflow(workflow)
        assert [job.priority for job in h.jobs(wire_name="tidelog.join")] == [3, 3]


def test_a_pickled_job_by_name_gets_its_options_from_a_producer_that_lacks_its_type(app):
    producer = App()
    with SyncHarness(app, producer) as h:
        job_id = producer.sync_client().enqueue(pickle.loads(pickle.dumps(by_name())))  # noqa: S301
        assert options_of(h.job(job_id)) == DECLARED


def test_a_declared_tag_comes_before_that_of_a_hook(app):
    app.on_enqueue(lambda: {"tenant": "other", "request": "r1"})
    with SyncHarness(app, raise_failures=True) as h:
        for way in ("enqueue", "outbox", "follow-up", "ctx.call"):
            WAYS[way](h, app)
        h.run_until_idle()
        tags = [tuple(job.tags) for job in h.jobs(wire_name="send-webhook")]
    assert tags == [(("tenant", "acme"), ("request", "r1"))] * 4


def test_a_payload_from_which_no_key_follows_is_refused(app):
    with SyncHarness(app) as h:
        with pytest.raises(InvalidArguments, match="tenant: Field required"):
            h.enqueue("send-webhook", {"tennant": "acme", "endpoint": "e1"})
        assert not h.jobs()


def test_a_name_without_a_declaration_is_sent_as_it_is(app):
    with SyncHarness(app) as h:
        assert options_of(h.job(h.enqueue("foreign", [1]))) == ("default", 2, None, None, ())


def test_a_job_whose_id_was_fixed_without_its_declaration_is_refused(app):
    app.job("charge", key="order-{order}")(lambda order: None)
    workflow = Workflow("order")
    workflow.add("webhook", "send-webhook", PAYLOAD)
    with SyncHarness(app) as h:
        for job, job_id in (
            (NewJob("send-webhook", PAYLOAD), "webhooks/"),
            (NewJob("charge", {"order": 7}), "default/order-7"),
        ):
            with pytest.raises(InvalidCommand, match=rf"its id would be {job_id}.* pass its queue"):
                h.enqueue(job)
            with pytest.raises(InvalidCommand, match=f"its id would be {job_id}"):
                outbox.enqueue(Connection(), job, app=app)
        with pytest.raises(InvalidCommand, match="its id would be webhooks/"):
            h.start_workflow(workflow)
        assert not h.jobs()


def test_a_job_type_that_the_application_lacks_is_refused():
    @job_type("unlisted", queue="elsewhere")
    def unlisted() -> None: ...

    with SyncHarness(App()) as h:
        with pytest.raises(InvalidCommand, match=r"App\(job_types=\[\.\.\.\]\)"):
            h.enqueue("unlisted")
        assert h.enqueue(unlisted.job()).startswith("elsewhere/")


# Schedules


def test_a_schedule_may_name_a_job_that_is_declared_later():
    app = App()
    app.schedule("reports/nightly", "0 3 * * *", "report", {"tenant": "acme"}, priority="low")
    app.job("report", queue="reports", priority="high", concurrency_key="{tenant}", key="r-{tenant}")(
        lambda tenant: None
    )
    with SyncHarness(app) as h:
        h.advance(2 * 86_400 - 1)
        ticks = [event for event in h.transitions() if event.TYPE == "enqueued"]
    assert [(each.priority, each.concurrency_key) for each in ticks] == [(1, "acme")] * 2


def test_a_tick_waits_for_its_turn(app):
    app.schedule("webhooks/ping", "* * * * *", "send-webhook", PAYLOAD)
    with SyncHarness(app) as h:
        h.enqueue("send-webhook", PAYLOAD, delay=90)
        h.advance(61)
        assert [job.state for job in h.jobs()] == ["Scheduled", "AwaitingParent"]
        h.advance(30)
        assert [job.state for job in h.jobs()] == ["Succeeded", "Succeeded"]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"queue": "reports"}, "Call the schedule reports/nightly"),
        ({"unique_key": "one"}, "declares a unique_key"),
        ({"data_key": "one"}, "declares a data_key"),
        ({"debounce": Debounce("one", quiet=1, at_most=2)}, "declares a debounce.*ctx.follow_up"),
    ],
)
def test_a_schedule_that_would_lose_a_declared_option_is_refused(options, reason):
    app = App(encryption=Encryption(Keys({"1": bytes(32)})))
    app.schedule("default/nightly", "0 3 * * *", "report")
    app.job("report", **options)(lambda: None)
    with pytest.raises(DefinitionError, match=reason):
        SyncHarness(app)
    with pytest.raises(DefinitionError, match=reason):
        tidelog_check(app)


def test_a_schedule_may_choose_another_queue_of_its_application(app):
    app.schedule("default/ping", "* * * * *", "send-webhook", PAYLOAD)
    with SyncHarness(app) as h:
        h.advance(60)
        assert [(job.queue, job.order_key, job.state) for job in h.jobs()] == [("default", "e1", "Succeeded")]


def test_the_deploy_check_finds_a_misspelt_queue_with_limits(app):
    app.queue("webhoks", limit=1)
    with pytest.raises(DefinitionError, match="'webhooks' would run without limits"):
        tidelog_check(app)
    CheckTally(app, ()).check_declarations(served=["webhoks"])


# The application of the outbox


def test_the_outbox_refuses_a_job_whose_application_it_does_not_know():
    @job_type("mail.send", queue="mail-queue")
    def send(to: str) -> None: ...

    app = App(encryption=Encryption(Keys({"1": bytes(32)})), job_types=[send])
    app.on_enqueue(lambda: {"tenant": "acme"})
    to = {"to": "ann@example.org"}
    for job in ([send.job(**to)], [NewJob(send.job(**to))], ["mail.send", to]):
        connection = Mock(["execute"])
        for options in ({}, {"encryption": app.encryption}):
            with pytest.raises(InvalidCommand, match="Pass app="):
                outbox.enqueue(connection, *job, **options)
        with SyncHarness(app), pytest.raises(InvalidCommand, match="Pass app="):
            outbox.enqueue(connection, *job)
        outbox.enqueue(connection, *job, app=app)
        [call] = connection.execute.call_args_list
        assert [word in str(call.args[1]) for word in ("mail-queue", "acme", "ann@")] == [True, True, False]
