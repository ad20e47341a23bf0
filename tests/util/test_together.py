"""Several things at once."""

import asyncio
import gc

import pytest
from tests.log.memory import MemoryLog, MemoryStore

from tidelog.admin.doctor.findings import CheckContext
from tidelog.admin.doctor.readers import check_lag
from tidelog.log.topics import Topics
from tidelog.util.clock import gather


class Work:
    """Works until it is ended, and notes that it was."""

    def __init__(self) -> None:
        self.began = asyncio.Event()
        self.is_over = False

    async def work(self) -> str:
        self.began.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            self.is_over = True
        return "never"


async def test_what_is_returned_comes_in_order() -> None:
    first = asyncio.Event()

    async def slow() -> str:
        await first.wait()
        return "slow"

    async def quick() -> str:
        first.set()
        return "quick"

    assert await gather([slow(), quick()]) == ["slow", "quick"]
    assert await gather([]) == []


async def test_when_one_fails_nothing_of_the_others_goes_on() -> None:
    other = Work()

    async def fails() -> str:
        await other.began.wait()
        raise LookupError("by design")

    with pytest.raises(LookupError, match="by design"):
        await gather([other.work(), fails()])
    assert other.is_over


async def test_a_cancellation_ends_them_all() -> None:
    works = [Work(), Work()]
    call = asyncio.create_task(gather([work.work() for work in works]))
    for work in works:
        await work.began.wait()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    assert all(work.is_over for work in works)


async def test_a_check_of_doctor_that_is_cancelled_at_once_leaves_no_coroutine(recwarn):
    checking = asyncio.create_task(check_lag(CheckContext(MemoryLog(MemoryStore()), Topics("t"), 1)))
    await asyncio.sleep(0)  # it creates its tasks, which have not started yet
    checking.cancel()
    await asyncio.wait([checking])
    assert checking.cancelled()
    del checking
    gc.collect()
    assert [str(each.message) for each in recwarn] == []
