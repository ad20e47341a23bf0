"""Treats folders as packages, starts `early` tests first, and makes the collection cheaper."""

import fcntl
import gc
from pathlib import Path

import pytest


class _Folder(pytest.Package):
    """Without an `__init__.py`, pytest would keep a fixture with the scope "package" until the run ends.

    Its idle installation would then take CPU time from all later tests.
    """

    def setup(self) -> None:
        """There is no file to import."""


def pytest_collect_directory(path: Path, parent: pytest.Collector) -> pytest.Collector:
    return _Folder.from_parent(parent, path=path)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """In a new checkout, one process of xdist compiles a file and its imports, and the others wait for it."""
    path = collector.path
    if not isinstance(collector, pytest.Module) or any(path.with_name("__pycache__").glob(f"{path.stem}.*")):
        return (yield)
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: item.get_closest_marker("early") is None)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    gc.disable()  # imports create many objects, and little garbage
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()
