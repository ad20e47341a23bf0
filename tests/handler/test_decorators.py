"""Handlers behind decorators that keep their names with `functools.wraps`."""

from functools import wraps

import pytest

from tidelog import App, DefinitionError
from tidelog.observer.errors import BadObserver
from tidelog.testing import Harness


def timed(function):
    @wraps(function)
    def measure(*args, **kwargs):
        return function(*args, **kwargs)

    return measure


def awaited(function):
    @wraps(function)
    async def wait(*args, **kwargs):
        return await function(*args, **kwargs)

    return wait


async def greet(name: str) -> str:
    return f"Hello, {name}"


def shout(name: str) -> str:
    return name.upper()


@pytest.mark.parametrize("kind", ["job", "chunk", "observer"])
def test_an_async_function_behind_a_plain_decorator_is_refused_with_the_decorator_named(kind):
    async def handle(names: list[str]) -> None:
        """Does nothing."""

    declare = getattr(App(), kind)("handle", **({"size": 2, "wait": 1} if kind == "chunk" else {}))
    with pytest.raises((DefinitionError, BadObserver), match=r"handle is an `async def`.*timed\..*measure"):
        declare(timed(handle))


async def test_decorators_that_keep_the_kind_of_a_function_work():
    app = App()
    jobs = [
        app.job("plain")(timed(shout)),
        app.job("async")(awaited(greet)),
        app.job("repaired")(awaited(timed(greet))),
    ]
    async with Harness(app) as h:
        outputs = [(await h.wait(await h.enqueue(job.job("Ann")))).output_value for job in jobs]
    assert outputs == ["ANN", "Hello, Ann", "Hello, Ann"]
