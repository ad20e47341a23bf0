"""Makes the collection cheaper, which each process of pytest-xdist repeats for all files."""

from __future__ import annotations

import gc

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    gc.disable()  # imports create many objects, and little garbage
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()
