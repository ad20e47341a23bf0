"""The monotonic clock of tests without a server, whose short timeouts a busy machine would exceed."""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import pytest

_TICK_SECONDS = 0.008
_LONGEST_TICK_SECONDS = 0.014
"""A tick may have to wait 5 ms for the interpreter lock."""
_real_time = time.monotonic


class _SteadyClock:
    """Stands still while this process does not get to run: a tick that comes late counts as a short one.

    A tick is also late while another thread holds the interpreter lock and waits for a core.
    """

    def __init__(self) -> None:
        self.has_ended = False
        self._last_tick = _real_time(), _real_time()

    def tick(self) -> None:
        self._last_tick = self._read()

    def monotonic(self) -> float:
        """A fork, or a module that is imported meanwhile, may keep this method without the ticks."""
        return _real_time() if self.has_ended else self._read()[1]

    def _read(self) -> tuple[float, float]:
        (real_then, steady_then), now = self._last_tick, _real_time()
        return now, steady_then + min(now - real_then, _LONGEST_TICK_SECONDS)


class _Ticker(threading.Thread):
    """Ticks the clock of the running test. A thread for each test would cost more than many tests do."""

    def __init__(self) -> None:
        super().__init__(name="steady-clock", daemon=True)
        self._clock = _SteadyClock()
        self._is_needed = threading.Event()
        self._is_stopped = False
        os.register_at_fork(after_in_child=self._end_clock)

    def run(self) -> None:
        sleep = threading.Event().wait  # a test may replace `time.sleep`
        while self._is_needed.wait() and not self._is_stopped:
            sleep(_TICK_SECONDS)
            self._clock.tick()

    def stop(self) -> None:
        self._is_stopped = True
        self._is_needed.set()
        self.join()

    @contextmanager
    def steady_clock(self) -> Iterator[None]:
        """Give `time.monotonic`, and so asyncio, a new clock."""
        self._clock = _SteadyClock()
        self._is_needed.set()
        time.monotonic = self._clock.monotonic
        try:
            yield
        finally:
            time.monotonic = _real_time
            self._is_needed.clear()
            self._end_clock()

    def _end_clock(self) -> None:
        self._clock.has_ended = True


@pytest.fixture(scope="session")
def clock_ticker() -> Iterator[_Ticker]:
    ticker = _Ticker()
    ticker.start()
    yield ticker
    ticker.stop()


@pytest.fixture(autouse=True)
def choose_clock(request: pytest.FixtureRequest, clock_ticker: _Ticker) -> Iterator[None]:
    """A server's clock does not stand still, so heartbeats to it must keep real time."""
    is_real = any(map(request.node.get_closest_marker, ("system", "long", "real_clock")))
    with nullcontext() if is_real else clock_ticker.steady_clock():
        yield
