"""The most used public names have an example in their docstring, and its assertions hold."""

import ast
import asyncio
import inspect
import re
from functools import cache
from pkgutil import resolve_name
from textwrap import dedent

import pytest
from scripts.docs_site.api import api_page

import tidelog
from tidelog.testing import Harness, SyncHarness

MOST_USED = [
    "App",
    "App.chunk",
    "App.client",
    "App.job",
    "App.observer",
    "App.queue",
    "App.sync_client",
    "CallFailed",
    "Client.call",
    "Client.enqueue",
    "Client.follow",
    "Client.jobs",
    "Client.past_jobs",
    "Client.wait",
    "Debounce",
    "Duplicate",
    "GiveUp",
    "JobContext",
    "JobContext.emit",
    "Retry",
    "Snooze",
    "Step",
    "StrictContext",
    "StrictContext.call",
    "StrictContext.on_cancel",
    "StrictContext.step",
    "StrictContext.wait_for",
    "TryAgain",
    "job_type",
    "running",
    "testing.Harness",
    "testing.Harness.job",
    "testing.Harness.run_due",
    "testing.SyncHarness",
]
"""The names that the manual uses most often."""

IMPORTS = {name: getattr(tidelog, name) for name in tidelog.__all__}
IMPORTS |= {"asyncio": asyncio, "Harness": Harness, "SyncHarness": SyncHarness}


@cache
def reference() -> str:
    return "".join(map(api_page, ["python.md", "errors.md", "testing.md"]))


def code_after(heading: str, text: str) -> str:
    found = re.search(rf"{heading}\n.*?```python\n(.*?) *```", text, re.DOTALL)
    assert found, f"there is no code after {heading!r}"
    return dedent(found[1])


def example_of(name: str) -> str:
    return code_after("Example:", inspect.cleandoc(resolve_name(f"tidelog.{name}").__doc__))


def run(example: str) -> None:
    """Run an example with the application that the reference shows. If it opens no harness, it gets one."""
    names = {"__name__": __name__, **IMPORTS}
    exec(code_after("About the examples", reference()), names)  # noqa: S102 - a page of this repository
    code = compile(example, "<example>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)

    def start():
        return eval(code, names)  # noqa: S307 - `exec` cannot return the coroutine

    async def with_client() -> None:
        async with Harness(names["app"]) as harness:
            names["client"] = harness.client
            await start()

    if "Harness(app)" not in example:
        asyncio.run(with_client())
    elif coroutine := start():
        asyncio.run(coroutine)


@pytest.mark.parametrize("name", MOST_USED)
def test_the_example_runs_and_checks_its_result(name: str) -> None:
    example = example_of(name)
    assert name.rpartition(".")[2] in example
    run(example)
    with pytest.raises(AssertionError):  # This shows that the example reaches an assertion.
        run(example.replace("assert ", "assert not "))


def test_the_reference_shows_exactly_these_examples() -> None:
    shown = re.findall(r"\*\*Example\*\*\n\n```python\n(.*?)```", reference(), re.DOTALL)
    assert set(shown) == set(map(example_of, MOST_USED))
