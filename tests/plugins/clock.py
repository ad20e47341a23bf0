"""The monotonic clock of tests without a server, whose short timeouts a busy machine would exceed."""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from unittest.mock import patch

import pytest

_TICK_SECONDS = 0.004
_LONGEST_TICK_SECONDS = 0.01


@pytest.fixture(autouse=True)
def choose_clock(request: pytest.FixtureRequest) -> Iterator[None]:
    """A server's clock does not stand still, so heartbeats to it must keep real time."""
    is_real = any(map(request.node.get_closest_marker, ("system", "long", "real_clock")))
    with nullcontext() if is_real else _steady_clock():
        yield


@contextmanager
def _steady_clock() -> Iterator[None]:
    """Let `time.monotonic`, and so asyncio, stand still while this process does not get to run.

    A thread ticks, and a tick that comes late counts as a short one. The thread is also late while another
    thread holds the interpreter lock and waits for a core.
    """
    real, has_ended, pid = time.monotonic, threading.Event(), os.getpid()
    last_tick = real(), real()

    def read() -> tuple[float, float]:
        (real_then, steady_then), now = last_tick, real()
        return now, steady_then + min(now - real_then, _LONGEST_TICK_SECONDS)

    def tick() -> None:
        nonlocal last_tick
        while not has_ended.wait(_TICK_SECONDS):
            last_tick = read()

    def monotonic() -> float:
        """A fork, or a module that is imported meanwhile, may keep this function without the thread."""
        return real() if has_ended.is_set() or os.getpid() != pid else read()[1]

    ticker = threading.Thread(target=tick, name="steady-clock", daemon=True)
    ticker.start()
    with patch.object(time, "monotonic", monotonic):
        yield
    has_ended.set()
    ticker.join()
