"""A wait ends when it is told to stop. `make newest` also runs this with eager tasks."""

import asyncio

from tidelog.util.clock import pause, unless_stopped


async def test_a_wait_ends_if_the_stop_came_before_it():
    (stop := asyncio.Event()).set()
    async with asyncio.timeout(10):
        assert await unless_stopped(stop, asyncio.Event().wait()) is None


async def test_a_pause_of_no_time_still_says_whether_the_event_is_set():
    event = asyncio.Event()
    assert await pause(event, 0) is False
    event.set()
    assert await pause(event, 0) is True
