"""`--eager-tasks` runs the async tests on event loops whose tasks start before `create_task` returns."""

import asyncio

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--eager-tasks", action="store_true", help="use eager tasks")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.eager_tasks:
        config.pluginmanager.register(EagerLoops())


def _new_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    return loop


class EagerLoops:
    def pytest_asyncio_loop_factories(self):
        return {"eager": _new_loop}
