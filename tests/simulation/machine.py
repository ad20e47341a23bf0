"""Replaces what the product gets from the operating system: clocks, randomness, threads and the disk.

The replacements are global. So a process that simulates does nothing else meanwhile.
"""

import asyncio
import gc
import os
import random
import socket
import sys
import threading
import time
import warnings
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context
from pkgutil import resolve_name

from tests.simulation.scheduler import Loop, outcome_of, settle

from tidelog.core.replay import START
from tidelog.handler import failure
from tidelog.roles.engine import cpu_share, disk, store, takeover
from tidelog.roles.worker import neighbours, pump
from tidelog.util.threads import LoopThread
from tidelog_events.instants import SECOND

EPOCH = START / SECOND
"""The true time at which each run starts."""


@contextmanager
def replaced(target, **values):
    """Replace attributes of a module or class, which must have them. Much faster than `mock.patch`."""
    before = {name: getattr(target, name) for name in values}
    for name, value in values.items():
        setattr(target, name, value)
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(target, name, value)


class _NoStallWatch:
    """The real one reads /proc, and only writes warnings."""

    def __init__(self, _lease_seconds=None):
        self.check = self.check_from_handler = self.has_just_ended = lambda: False
        self.run = _nothing


async def _nothing(*_):
    pass


def _refuse_thread(thread):
    raise AssertionError(f"The thread {thread.name} would make the simulation unrepeatable.")


@contextmanager
def simulated_machine(scheduler, disks, rng, constants):
    """Within the block the product runs on the scheduler. `constants` are replaced too, as `module:name`."""

    def wall_clock():
        return EPOCH + scheduler.now + scheduler.process.host.clock_offset

    def start_thread(self, main):
        self._loop = Loop(scheduler.process)
        self._task = self._loop.create_task(main(), context=Context())
        self._task.add_done_callback(lambda task: settle(self.ended, *outcome_of(task.result)))

    replacements = [
        replaced(
            time,
            monotonic=lambda: scheduler.now,
            time=wall_clock,
            time_ns=lambda: round(wall_clock() * 1e6) * 1_000,
            sleep=lambda _: None,
        ),
        replaced(os, urandom=rng.randbytes, getpid=lambda: scheduler.process.pid),
        replaced(random, _urandom=rng.randbytes, random=rng.random, uniform=rng.uniform),
        replaced(socket, gethostname=lambda: scheduler.process.host.name),
        replaced(threading.Thread, start=_refuse_thread),
        replaced(LoopThread, start=start_thread),
        replaced(pump, StallWatch=_NoStallWatch, report_liveness=_nothing),
        replaced(neighbours, remove_file_of=lambda _: None),
        # Tracebacks have paths and line numbers, so a plan would not repeat in another checkout.
        replaced(failure, _chain_lines=lambda *_: []),
        replaced(takeover, release_free_memory=lambda: None),
        replaced(store, **disks.replacements()),
        replaced(disk, **disks.replacements_of_folder()),
        replaced(cpu_share, thread_time=lambda: 0.0),
    ]
    for path, value in constants.items():
        module, name = path.split(":")
        replacements.append(replaced(resolve_name(module), **{name: value}))
    with ExitStack() as stack:
        for replacement in replacements:
            stack.enter_context(replacement)
        try:
            yield
        finally:
            _close_tasks(scheduler)


def _close_tasks(scheduler):
    """End all coroutines now, so that none of their `finally` blocks runs during a later simulation."""
    asyncio._set_running_loop(scheduler.outside.loop)  # noqa: SLF001  for the tasks that those blocks start
    for task in scheduler.tasks:
        while not task.done() and task.get_coro().cr_frame is not None:
            with suppress(Exception, BaseExceptionGroup, asyncio.CancelledError):
                task.get_coro().close()
    asyncio._set_running_loop(None)  # noqa: SLF001


@contextmanager
def garbage_at_the_end():
    """Collect garbage only after the block. During a run, finalizers would run at unrepeatable moments."""
    gc.disable()
    with replaced(sys, unraisablehook=lambda _: None), warnings.catch_warnings():
        warnings.simplefilter("ignore", RuntimeWarning)  # a crash leaves coroutines that were never awaited
        try:
            yield
        finally:
            gc.collect(0)  # all objects of the run are in the youngest generation
            gc.enable()
