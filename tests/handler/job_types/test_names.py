"""A wire name means its declaration, wherever a job is enqueued."""

# ruff: noqa: ARG001, ARG005  the declarations need the arguments that their handlers ignore

import pickle
import subprocess
import sys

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


def in_workflow(h):
    workflow = Workflow("order")
    workflow.add("webhook", "send-webhook", PAYLOAD)
    h.start_workflow(workflow)


def in_batch(h):
    with h.batch("report") as batch:
        batch.enqueue("send-webhook", PAYLOAD)


def in_schedule(h):
    h.put_schedule(Schedule("webhooks/ping", "0 0 1 1 *", "send-webhook", PAYLOAD))
    h.trigger_schedule("webhooks/ping")


WAYS = {
    "enqueue": lambda h: h.enqueue("send-webhook", PAYLOAD),
    "send": lambda h: h.send("send-webhook", PAYLOAD),
    "client.call": lambda h: h.call("send-webhook", PAYLOAD),
    "enqueue_many": lambda h: h.enqueue_many([NewJob("send-webhook", PAYLOAD)]),
    "pickled": lambda h: h.enqueue(pickle.loads(pickle.dumps(NewJob("send-webhook", PAYLOAD)))),  # noqa: S301
    "outbox": lambda _: outbox.enqueue(Connection(), "send-webhook", PAYLOAD),
    "outbox with NewJob": lambda _: outbox.enqueue(Connection(), NewJob("send-webhook", PAYLOAD)),
    "follow-up": lambda h: h.enqueue("follow"),
    "ctx.call": lambda h: h.enqueue("call"),
    "ctx.call_blocking": lambda h: h.enqueue("call-blocking"),
    "ctx.client": lambda h: h.enqueue("enqueue"),
    "workflow": in_workflow,
    "batch": in_batch,
    "schedule": in_schedule,
}


@pytest.mark.parametrize("way", WAYS)
def test_a_job_by_name_gets_its_declared_options_and_runs(app, way):
    with SyncHarness(app, raise_failures=True) as h:
        WAYS[way](h)
        h.run_until_idle()
        [job] = h.jobs(wire_name="send-webhook")
        assert (job.state, options_of(job)) == ("Succeeded", DECLARED)


def test_a_handler_resolves_a_new_job_in_its_own_application_beside_a_producer(app):
    @app.job("many")
    async def many(ctx: JobContext) -> None:
        await ctx.client.enqueue_many([NewJob("send-webhook", PAYLOAD)])

    with SyncHarness(app, App(), raise_failures=True) as h:
        h.enqueue(many.job())
        assert h.run_due() == 2


def test_a_declared_tag_comes_before_that_of_a_hook(app):
    app.on_enqueue(lambda: {"tenant": "other", "request": "r1"})
    with SyncHarness(app, raise_failures=True) as h:
        for way in ("enqueue", "outbox", "follow-up", "ctx.call"):
            WAYS[way](h)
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


def test_a_new_job_that_was_made_before_the_declaration_gets_it_or_is_refused():
    app = App()
    with SyncHarness(app) as h:
        with_queue, without = NewJob("late", {"n": 1}, queue="q"), NewJob("late", {"n": 1})
        app.job("late", queue="q", concurrency_key="{n}")(lambda n: None)
        assert h.enqueue(with_queue) == with_queue.job_id
        assert h.job(with_queue.job_id).concurrency_key == "1"
        with pytest.raises(InvalidCommand, match=r"its id would be q/.* pass its queue"):
            h.enqueue(without)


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

OUTBOX = """
from tidelog import App, InvalidCommand, job_type, outbox
from tidelog.encryption import Encryption, Keys

class Cursor:
    rowcount = 1
    def cursor(self): return self
    def __enter__(self): return self
    def __exit__(self, *_): pass
    def execute(self, statement, values): self.written = " ".join(values)

def written(job, *payload, **options):
    try:
        outbox.enqueue(connection := Cursor(), job, *payload, **options)
    except InvalidCommand as error:
        return "refused" if "Pass app=" in str(error) else error
    return "+".join(word for word in ("ann@", "acme", "mail-queue") if word in connection.written)

def new_app(**options):
    app = App(encryption=Encryption(Keys({"1": bytes(32)})), **options)
    app.on_enqueue(lambda: {"tenant": "acme"})
    return app

@job_type("send", queue="mail-queue")
def send(to: str) -> None: ...

TO = {"to": "ann@example.org"}
new_app(job_types=[send])  # nothing refers to it
app = new_app(job_types=[send])
print(written("send", TO), written(send.job(**TO)), written("foreign", TO))
other = App()
print(written("send", TO), written(send.job(**TO)), written("foreign", TO), written("foreign", TO, app=other))
print(written("foreign", TO, encryption=app.encryption))
print(written(send.job(**TO), app=other))
"""


def test_the_outbox_uses_the_application_of_its_process_unless_that_is_ambiguous():
    done = subprocess.run([sys.executable, "-c", OUTBOX], capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == [
        "acme+mail-queue acme+mail-queue acme",
        "refused refused refused ann@",
        "acme",
        "ann@+mail-queue",
    ], done.stderr
