"""An argument of the wrong shape means what its user meant, or is refused at once with the remedy."""

import re
from asyncio import CancelledError
from datetime import time, timedelta
from pathlib import Path

import pytest
from django.utils.functional import SimpleLazyObject

from tidelog import (
    App,
    JobContext,
    NewJob,
    OutputRecord,
    Redactor,
    Retry,
    Schedule,
    Settings,
    Sink,
    Source,
    Step,
    StrictContext,
    TidelogError,
    daily,
    weekly,
)
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness, WorkerSettings

REFUSED = [
    (lambda: App("shop"), 'App(name="shop")'),
    (lambda: App("postgresql://ann:sesame@db/shop"), "App(Settings(postgres="),
    (lambda: App({"prefix": "shop"}), "App(Settings("),
    (lambda: App(Path("tidelog.toml")), "App(Settings("),
    (lambda: App(Settings), "App(Settings("),
    (lambda: App(name=3), "must be a string"),
    (lambda: App(middleware=print), "middleware=[function]"),
    (lambda: App(middleware=["shop.timing"]), "middleware=[function]"),
    (lambda: App(thread_hooks=print), "thread_hooks=[hook]"),
    (lambda: App(lifespan="shop.lifespan"), "asynccontextmanager"),
    (lambda: App().job(print), '@app.job("'),
    (lambda: App().job("a", queue=["mail"]), "['mail'] is not a queue name"),
    (lambda: App().job("a", retry=3), "Retry(max_attempts="),
    (lambda: App().observer(print), '@app.observer("'),
    (lambda: App().observer("a", states="Succeeded"), "must be a list"),
    (lambda: App().observer("a", queues="mail"), "must be a list"),
    (lambda: App().observer("a", timeout=None), "more than 0 s"),
    (lambda: Settings("postgresql://ann:sesame@db/shop"), "Settings(postgres="),
    (lambda: Settings(large_values="~/values"), "an absolute path"),
    (lambda: Retry("3"), "Retry(max_attempts=3"),
    (lambda: Retry(None), "Retry(max_attempts=3"),
    (lambda: Retry(give_up_on="KeyError"), "give_up_on=(ConnectionError"),
    (lambda: Retry(give_up_on=(OSError, KeyError())), "give_up_on=(ConnectionError"),
    (lambda: NewJob("a", tags="mail"), "['mail']"),
    (lambda: NewJob("a", tags=[["tenant", "acme"]]), '{"key": "value"}'),
    (lambda: NewJob("a", parents="mail/1"), "['mail/1']"),
    (lambda: NewJob("a", signal="paid"), "Signal(key="),
    (lambda: Schedule("mail/a", "@daily", "a", tags="mail"), "['mail']"),
    (lambda: Step("a", retry=3), "Retry(max_attempts="),
    (lambda: Step(print), 'ctx.step(Step("name"), function)'),
    (lambda: Source(["orders"]), "the name of a topic"),
    (lambda: Sink("orders", key="id"), "must be a function"),
    (lambda: OutputRecord("a", headers=("id", "42")), 'headers={"name"'),
    (lambda: Keys("sesame"), "Keys({"),
    (lambda: Encryption("sesame"), "Keys({"),
    (lambda: daily(time(9)), "'03:00'"),
    (lambda: WorkerSettings(weights=["mail"]), '{"mail": 3}'),
    (lambda: WorkerSettings(concurrency="3"), "concurrency is '3'; it must be 1 to"),
    (lambda: Harness("shop:app"), "import your App"),
    (lambda: Harness(App(), worker={"concurrency": 1}), "WorkerSettings("),
    (lambda: Harness(App(), start="2026-01-01"), "must be a datetime"),
]


@pytest.mark.parametrize(("slip", "remedy"), REFUSED)
def test_a_slip_is_refused_with_its_remedy(slip, remedy):
    with pytest.raises((TidelogError, TypeError, ValueError), match=re.escape(remedy)) as refused:
        slip()
    assert "sesame" not in str(refused.value)


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        (lambda: Retry(delays=15), Retry(delays=(15,))),
        (lambda: Retry(delays="15"), Retry(delays=("15",))),
        (lambda: Retry(delays=timedelta(1)), Retry(delays=(timedelta(1),))),
        (lambda: Retry(delays=(2**n for n in range(3))), Retry(delays=(1, 2, 4))),
        (lambda: Retry(give_up_on=None), Retry()),
        (lambda: Retry(retry_on=iter([OSError])), Retry(retry_on=OSError)),
        (lambda: WorkerSettings(queues="mail"), WorkerSettings(queues=("mail",))),
        (lambda: WorkerSettings(queues="mail, orders"), WorkerSettings(queues=("mail", "orders"))),
        (lambda: Redactor(names="pin")("pin=1 p=2"), "pin=*** p=2"),
        (lambda: weekly({"mon"}, "09:00"), weekly("mon", "09:00")),
    ],
)
def test_another_shape_has_the_same_meaning(written, meant):
    assert written() == meant


@pytest.mark.parametrize(
    "classes",
    [
        [KeyError],
        {KeyError},
        [CancelledError, KeyError],
        KeyError,
        KeyError | OSError,
        ((KeyError,), OSError),
    ],
)
async def test_jobs_and_steps_give_up_on_any_collection_of_classes(classes):
    app, retry, tried = App(), Retry(2, give_up_on=classes), []

    @app.job("fail", retry=retry)
    async def fail(is_final: bool) -> None:
        tried.append(is_final)
        raise KeyError if is_final else ValueError

    @app.job("in-step", retry=Retry(1))
    async def in_step(ctx: StrictContext, is_final: bool) -> None:
        await ctx.step(Step("fail", retry=retry), fail.function, is_final)

    async with Harness(app) as h:
        for job in (fail.job(True), fail.job(False), in_step.job(True), in_step.job(False)):
            assert (await h.wait(await h.enqueue(job))).state == "DeadLettered"
    assert tried == [True, False, False] * 2


async def test_a_lifespan_works_without_its_decorator():
    async def lifespan(_):
        yield "pool"

    app = App(lifespan=lifespan)

    @app.job("state")
    async def state(ctx: JobContext) -> str:
        return ctx.state

    async with Harness(app) as h:
        assert await h.call(state.job()) == "pool"


def test_lazy_settings_stay_lazy():
    given = {}
    app = App(SimpleLazyObject(lambda: Settings(**given)))
    given["prefix"] = "late"
    assert app.settings.prefix == "late"


async def test_slips_with_a_client_name_the_remedy_and_enqueue_nothing():
    app = App()
    greet = app.job("greet")(lambda: None)
    async with Harness(app) as h, app.client() as client:
        job = await client.get(await client.enqueue(greet.job()))
        for slip, remedy in [
            (lambda: app.client().enqueue(greet.job()), "async with app.client() as client"),
            (lambda: client.wait(job.job_id, timeout=None), "timeout=3600"),
            (lambda: client.result(job.job_id, timeout=None), "timeout=3600"),
            (lambda: client.call(greet.job(), timeout=None), "timeout=3600"),
            (lambda: client.enqueue_many("greet"), "a list of jobs"),
            (lambda: client.send_many(greet.job()), "a list of jobs"),
            (lambda: client.jobs("mail"), "jobs(queue="),
            (lambda: client.jobs(since=job.enqueued_at), "to_datetime()"),
        ]:
            with pytest.raises((TypeError, AttributeError), match=re.escape(remedy)):
                await slip()
        assert len((await h.client.jobs().page()).jobs) == 1
