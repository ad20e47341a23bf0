"""An application factory runs more than once in a process, as it does in tests."""

from inspect import signature

import pytest
from flask import Flask

from tidelog import App, DefinitionError, JobContext, Retry, Sink, Source, StrictContext, daily
from tidelog.observer.errors import BadObserver
from tidelog.observer.webhook import webhook
from tidelog.testing import SyncHarness


def greet(name: str) -> str:
    return f"Hello, {name}"


def count(names: list[str]) -> None:
    """Does nothing."""


def plain(ctx: JobContext, name: str) -> None:
    """Does nothing."""


async def strict(ctx: StrictContext) -> None:
    """Does nothing."""


async def watch(transition) -> None:
    """Does nothing."""


def test_a_flask_factory_declares_everything_twice_and_each_runs_once():
    app, succeeded = App(), []

    def note(transition):
        succeeded.append(transition.job_id)

    def tenant():
        return {"tenant": "acme"}

    def create_app():
        web = Flask(__name__)
        job = app.job("greet", retry=Retry(3, delays=[1, 2]), timeout=5)(greet)
        app.chunk("count", size=10, wait=1)(count)
        app.schedule("default/morning", daily("08:00"), job.job("all"), tags=["red"])
        app.observer("notes", states=["Succeeded"])(note)
        app.on_enqueue(tenant)
        web.post("/<name>")(lambda name: app.sync_client().enqueue(job.job(name), key=name))
        return web

    for name in ("ann", "bob"):
        succeeded.clear()
        web = create_app()
        with SyncHarness(app) as h:
            job_id = web.test_client().post(f"/{name}").text
            h.advance(24 * 3_600)
            assert succeeded[0] == job_id
            assert len(succeeded) == 2  # with the job of the schedule


JOB_OPTIONS = {
    "queue": "other",
    "retry": Retry(jitter=0.5),
    "timeout": 5,
    "source": Source("orders"),
    "sink": Sink("receipts"),
    "version": 2,
    "removed_steps": ["audit"],
    "emits": str,
    "size": 3,
    "wait": 2,
    "calls": 1,
}
OBSERVER_OPTIONS = {
    "states": ["Succeeded"],
    "types": ["succeeded"],
    "wire_names": ["greet"],
    "queue": "mail",
    "queues": ["mail"],
    "tags": ["red"],
    "concurrency_keys": ["acme"],
    "start": "beginning",
    "timeout": 5,
    "retry": Retry(2),
    "shared_loop": True,
}


def options_of(method):
    return [name for name, each in signature(method).parameters.items() if each.kind is each.KEYWORD_ONLY]


@pytest.mark.parametrize("option", options_of(App.job))
def test_a_job_with_another_option_is_refused(option):
    app = App()
    function = strict if option in ("version", "removed_steps") else plain
    app.job("a")(function)
    with pytest.raises(DefinitionError, match=rf"differ in {option}\."):
        app.job("a", **{option: JOB_OPTIONS[option]})(function)


@pytest.mark.parametrize("option", options_of(App.chunk))
def test_a_handler_of_chunks_with_another_option_is_refused(option):
    app, first = App(), {"size": 2, "wait": 1}
    app.chunk("a", **first)(count)
    with pytest.raises(DefinitionError, match=rf"differ in {option}\."):
        app.chunk("a", **{**first, option: JOB_OPTIONS[option]})(count)


@pytest.mark.parametrize("option", options_of(App.observer))
def test_an_observer_with_another_option_is_refused(option):
    app = App()
    app.observer("a")(watch)
    with pytest.raises(BadObserver, match=f"differ in {option}"):
        app.observer("a", **{option: OBSERVER_OPTIONS[option]})(watch)


@pytest.mark.parametrize(("declaration", "error"), [(App.job, DefinitionError), (App.observer, BadObserver)])
def test_a_function_that_the_factory_creates_is_refused_with_a_remedy(declaration, error):
    """It would use the Flask application of the first run, or the wrong value of a loop."""

    def create_app(app):
        web = Flask(__name__)

        @declaration(app, "a")
        def handler(transition):
            return f"{web.name}: {transition}"

    create_app(shared := App())
    with pytest.raises(error, match="create it outside the factory, or let the factory create the App too"):
        create_app(shared)
    create_app(App())


def test_a_factory_declares_a_webhook_twice_unless_its_arguments_differ():
    app = App()

    def create_app(secret):
        app.observer("crm", states=["Succeeded"])(webhook("https://crm.example/hook", secret=secret))

    create_app("a" * 16)
    create_app("a" * 16)
    with pytest.raises(BadObserver, match="Two observers have the id 'crm'") as refused:
        create_app("b" * 16)
    assert "a" * 16 not in str(refused.value)
