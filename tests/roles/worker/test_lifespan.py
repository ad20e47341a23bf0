"""A lifespan that fails: at its start, while the worker runs, and at its end."""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial, wraps

import pytest

from tidelog import App, DefinitionError
from tidelog.roles.worker.lifespan import Lifespan, LifespanFailed


@asynccontextmanager
async def failing(when):
    if when == "start":
        raise OSError("password=hunter2")
    yield
    raise OSError("password=hunter2")


async def without_app():
    yield


async def with_settings(app, settings):
    yield app, settings


@pytest.mark.parametrize("function", [without_app, with_settings])
@pytest.mark.parametrize("decorate", [asynccontextmanager, lambda function: function])
def test_a_wrong_signature_is_refused_where_it_is_declared(function, decorate):
    with pytest.raises(DefinitionError, match=f"async def {function.__name__}.app."):
        App(lifespan=decorate(function))


def test_a_decorator_may_supply_further_arguments():
    opening = asynccontextmanager(with_settings)
    for lifespan in (wraps(opening)(lambda *given: opening(*given, 1)), partial(opening, settings=1)):
        assert App(lifespan=lifespan).lifespan is lifespan


@pytest.mark.parametrize("when", ["start", "end"])
async def test_its_error_is_raised_with_the_traceback_and_without_secrets(when):
    has_run = False
    with pytest.raises(LifespanFailed, match=r"failed: OSError: password=\*\*\*") as caught:
        async with Lifespan(failing(when)):
            has_run = True
    assert has_run == (when == "end")
    [traceback] = caught.value.__notes__
    assert "in failing" in traceback
    assert "hunter2" not in traceback


async def test_its_error_does_not_hide_that_of_the_worker(caplog):
    with pytest.raises(KeyError):
        async with Lifespan(failing("end")):
            raise KeyError
    assert caplog.messages == ["The lifespan of the application failed: OSError: password=***"]


async def test_it_must_not_end_before_the_worker():
    @asynccontextmanager
    async def impatient():
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                yield limit

    async def work():
        async with Lifespan(impatient()) as lifespan:
            lifespan.state.reschedule(0)
            await asyncio.wait([lifespan.task])

    with pytest.raises(LifespanFailed, match="it ended before the worker"):
        await work()


async def test_a_start_that_hangs_ends_with_the_worker():
    started, ended = asyncio.Event(), asyncio.Event()

    @asynccontextmanager
    async def hanging():
        started.set()
        try:
            yield await asyncio.Future()
        finally:
            ended.set()

    starting = asyncio.create_task(Lifespan(hanging()).__aenter__())
    await started.wait()
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert ended.is_set()
