"""A handler continues once the log has the record of its step. Real roles, on a log in memory."""

import asyncio
import threading
from contextlib import asynccontextmanager

import orjson
import pytest
from tests.providers.waiting import until
from tests.roles.worker.installation import SECONDS, TOPICS

from tidelog import Retry, StrictContext
from tidelog.handler.definitions import declare
from tidelog_events.codec import values_in
from tidelog_events.instants import SECOND
from tidelog_events.transitions import Cancelled, DeadLettered, Leased, Returned, StepRecorded, Succeeded

JOB = "default/a"

with_both_kinds_of_handlers = pytest.mark.parametrize("is_plain", [False, True], ids=["async", "plain"])


class Chain:
    """A job of numbered steps, and what the log gets meanwhile.

    Attributes:
        ran: the steps that have begun, in order.
        now: the clock by which a handler tells the age of the engine's last answer. It stands still, so
            that a busy machine changes nothing.
        sent: the commands about steps that were appended, including lost ones.
        transactions: how many transactions have stored steps.
        lose: the steps whose next record the log loses, after it has confirmed it.
        ignored_headers: those that the engine does not see.
    """

    def __init__(self, installation, monkeypatch):
        self.installation, self.client = installation, installation.client
        self.ran, self.sent = [], []
        self.now = self.transactions = 0
        self.lose, self.ignored_headers = set(), set()
        self._stops_in = None
        self._continues = threading.Event()
        self._append = installation.log.store.append
        monkeypatch.setattr(installation.log.store, "append", self._on_append)
        monkeypatch.setattr("tidelog.handler.durable.lead.wall_clock", lambda: self.now)

    async def step(self, number):
        self.ran.append(number)
        if number == self._stops_in:
            await until(self._continues.is_set)
        return number

    def plain_step(self, number):
        self.ran.append(number)
        if number == self._stops_in:
            assert self._continues.wait(SECONDS)
        return number

    def declare(self, length, *, is_plain=False, then=None):
        """The handler returns the sum of its steps, or else what `then` returns for its context."""

        async def work(ctx: StrictContext):
            values = [await ctx.step(f"s{number}", self.step, number) for number in range(length)]
            return await then(ctx) if then else sum(values)

        def plain_work(ctx: StrictContext):
            values = [ctx.step_blocking(f"s{number}", self.plain_step, number) for number in range(length)]
            return then(ctx) if then else sum(values)

        plain_work.__name__ = "work"
        self.installation.job(plain_work if is_plain else work, retry=Retry(2, delays=[0]))

    @asynccontextmanager
    async def running(self, stops_in=None):
        """Run the job. If it stops in a step, the block begins there, and `resume` ends that step."""
        self._stops_in = stops_in
        async with self.installation.running_worker() as worker:
            try:
                await self.client.enqueue("work", key="a")
                if stops_in is not None:
                    await until(lambda: stops_in in self.ran)
                yield worker
            finally:
                self.resume()

    def resume(self):
        self._continues.set()

    async def output(self):
        return orjson.loads(bytes((await self.installation.until(JOB, Succeeded)).output))

    @property
    def awaited(self):
        """The names of the steps whose records have asked for a reply. None stands for a poll."""
        return [command.get("name") for command in self.sent if command.get("reply_to")]

    @property
    def recorded(self):
        """The stored steps, without signals."""
        return [
            each.name for each in self.installation.events(JOB, StepRecorded) if type(each) is StepRecorded
        ]

    @property
    def attempts(self):
        return len(self.installation.events(JOB, Leased))

    def _on_append(self, records, **options):
        if any(each.topic == TOPICS.transitions and b'"step_recorded"' in each.value for each in records):
            self.transactions += 1
        self._append([kept for record in records for kept in self._kept(record)], **options)

    def _kept(self, record):
        if record.topic != TOPICS.commands:
            return [record]
        for command in map(orjson.loads, values_in(record.value)):
            if command["type"] in {"record_step", "poll_steps"}:
                self.sent.append(command)
                if command.get("name") in self.lose:
                    self.lose.remove(command["name"])
                    return []
        headers = tuple(each for each in record.headers if each[0] not in self.ignored_headers)
        return [type(record)(record.topic, record.partition, record.key, record.value, headers)]


@pytest.fixture
def chain(installation, monkeypatch):
    return Chain(installation, monkeypatch)


def names(length):
    return [f"s{number}" for number in range(length)]


def wait_for_go(is_plain):
    if is_plain:
        return lambda ctx: ctx.wait_for_blocking("go", timeout=3_600)
    return lambda ctx: ctx.wait_for("go", timeout=3_600)


@with_both_kinds_of_handlers
async def test_a_chain_needs_a_reply_and_a_transaction_for_each_hundred_steps(chain, monkeypatch, is_plain):
    monkeypatch.setattr("tidelog.roles.engine.commit_batch._LINGER_SECONDS", 3_600)
    chain.declare(250, is_plain=is_plain)
    async with chain.running():
        assert await chain.output() == sum(range(250))
    assert (chain.ran, chain.recorded) == (list(range(250)), names(250))
    assert (chain.awaited, len(chain.sent)) == (["s100", "s201"], 250)
    assert 0 < chain.transactions <= 5


@with_both_kinds_of_handlers
async def test_a_handler_gets_a_hundred_steps_ahead_of_an_absent_engine(chain, installation, is_plain):
    chain.declare(150, is_plain=is_plain)
    async with chain.running(stops_in=0):
        await installation.stop_engine()
        chain.resume()
        await until(lambda: chain.awaited)
        assert (chain.awaited[0], chain.ran) == ("s100", list(range(101)))
        await installation.start_engine()
        assert await chain.output() == sum(range(150))
    assert (chain.ran, chain.recorded, chain.attempts) == (list(range(150)), names(150), 1)


@pytest.mark.parametrize("seconds", [1, -1], ids=["a second passes", "the clock is set back"])
async def test_a_step_waits_for_the_engine_if_its_last_answer_is_old(chain, seconds):
    chain.declare(10)
    async with chain.running(stops_in=4):
        chain.now += seconds * SECOND
        chain.resume()
        await chain.output()
    assert chain.awaited == ["s4"]


@with_both_kinds_of_handlers
@pytest.mark.parametrize("lost", ["s0", "s50", "s99"])
async def test_a_lost_record_is_sent_again_and_leaves_no_hole(chain, lost, is_plain):
    chain.declare(105, is_plain=is_plain)
    chain.lose = {lost}
    async with chain.running():
        assert await chain.output() == sum(range(105))
    assert lost in chain.awaited
    assert (chain.ran, chain.recorded, chain.attempts) == (list(range(105)), names(105), 1)


async def test_nothing_is_stored_behind_a_lost_record_if_the_job_succeeds_first(chain):
    chain.declare(5)
    chain.lose = {"s2"}
    async with chain.running():
        assert await chain.output() == sum(range(5))
    assert chain.recorded == names(2)


@with_both_kinds_of_handlers
async def test_a_failed_attempt_leaves_all_of_its_steps_to_the_next_one(chain, is_plain):
    def fail_once(ctx):
        if ctx.attempt == 1:
            raise ConnectionError
        return "done" if is_plain else asyncio.sleep(0, "done")

    chain.declare(5, is_plain=is_plain, then=fail_once)
    chain.lose = {"s2"}
    async with chain.running():
        assert await chain.output() == "done"
    assert (chain.ran, chain.recorded, chain.attempts) == (list(range(5)), names(5), 2)


async def test_a_chain_is_confirmed_with_one_poll_before_a_wait(chain, installation):
    chain.declare(5, then=wait_for_go(is_plain=False))
    async with chain.running():
        await installation.until(JOB, Returned)
        assert (chain.awaited, chain.recorded) == ([None], names(5))
        await chain.client.signal_job(JOB, "go", "now")
        assert await chain.output() == "now"
    assert chain.ran == list(range(5))


@with_both_kinds_of_handlers
@pytest.mark.parametrize("during", [0, 2, 4])
async def test_a_wait_sees_a_signal_from_within_the_chain_without_a_suspension(chain, during, is_plain):
    chain.declare(5, is_plain=is_plain, then=wait_for_go(is_plain))
    async with chain.running(stops_in=during):
        await chain.client.signal_job(JOB, "go", "now")
        chain.resume()
        assert await chain.output() == "now"
    assert (chain.ran, chain.attempts) == (list(range(5)), 1)


@pytest.mark.parametrize("during", [0, 2, 4])
async def test_a_signal_from_within_the_chain_wins_a_race_whose_step_never_starts(chain, during):
    async def race(ctx):
        winner = await ctx.race(
            "race", work=ctx.step("loser", chain.step, 99), go=ctx.wait_for("go", timeout=3_600)
        )
        await ctx.sleep("replay", 0.001)
        return winner

    chain.declare(5, then=race)
    async with chain.running(stops_in=during):
        await chain.client.signal_job(JOB, "go", "now")
        chain.resume()
        assert await chain.output() == ["go", "now"]
    assert chain.ran == list(range(5))


@with_both_kinds_of_handlers
@pytest.mark.parametrize("length", [5, 150], ids=["at a wait", "after a hundred steps"])
async def test_a_signal_with_the_name_of_a_step_dead_letters_the_job_at_the_next_reply(
    chain, installation, length, is_plain
):
    chain.declare(length, is_plain=is_plain, then=wait_for_go(is_plain))
    async with chain.running(stops_in=1):
        await chain.client.signal_job(JOB, "s3", "mistake")
        chain.resume()
        dead = await installation.until(JOB, DeadLettered)
    assert "The name 's3' is that of a signal, not of a step" in dead.terminal_cause
    assert (chain.recorded, chain.ran) == (names(3), list(range(min(length, 101))))


async def test_a_step_keeps_its_own_value_if_a_signal_has_its_name_and_the_job_succeeds_first(chain):
    chain.declare(5)
    async with chain.running(stops_in=1):
        await chain.client.signal_job(JOB, "s3", 1_000)
        chain.resume()
        assert await chain.output() == sum(range(5))


async def test_no_step_of_an_async_chain_begins_after_a_cancel(chain, installation):
    chain.declare(50)
    async with chain.running(stops_in=10):
        await chain.client.cancel(JOB)
        await installation.until(JOB, Cancelled)
    assert (chain.ran, chain.recorded, chain.awaited) == (list(range(11)), names(10), [])


async def test_a_plain_chain_ends_with_the_step_in_which_it_is_cancelled(chain, installation):
    def work(ctx: StrictContext):
        for number in range(10):
            ctx.step_blocking(f"s{number}", chain.plain_step, number)
        ctx.step_blocking("s10", ctx.cancelled.wait_blocking, SECONDS)
        ctx.step_blocking("s11", chain.plain_step, 11)

    installation.job(work)
    async with chain.running():
        await until(lambda: len(chain.sent) == 10)
        await chain.client.cancel(JOB)
        await installation.until(JOB, Cancelled)
    assert chain.ran == list(range(10))
    assert chain.recorded[:10] == names(10)


@with_both_kinds_of_handlers
async def test_an_undo_that_went_ahead_of_an_absent_engine_runs_after_a_cancel(chain, installation, is_plain):
    undone = []

    @declare("unbook", register=installation.registry.add)
    async def unbook(what: str) -> None:
        undone.append(what)

    async def work(ctx: StrictContext):
        await ctx.step("s0", chain.step, 0)
        await ctx.on_cancel("room", unbook.job("room"))
        await ctx.step("s1", chain.step, 1)
        await asyncio.sleep(SECONDS)

    def plain_work(ctx: StrictContext):
        ctx.step_blocking("s0", chain.plain_step, 0)
        ctx.on_cancel_blocking("room", unbook.job("room"))
        ctx.step_blocking("s1", chain.plain_step, 1)
        ctx.cancelled.wait_blocking(SECONDS)
        ctx.step_blocking("s2", chain.plain_step, 2)

    plain_work.__name__ = "work"
    installation.job(plain_work if is_plain else work)
    async with chain.running(stops_in=0):
        await installation.stop_engine()
        chain.resume()
        await until(lambda: len(chain.sent) == 3)
        assert (chain.ran, chain.awaited) == ([0, 1], [])
        await installation.start_engine()
        await chain.client.cancel(JOB)
        await installation.until(JOB, Cancelled)
    assert (undone, chain.ran) == (["room"], [0, 1])


async def test_the_steps_of_a_gather_wait_for_the_engine(chain):
    chain.declare(2, then=lambda ctx: ctx.gather(*(ctx.step(f"g{n}", chain.step, n) for n in (7, 8))))
    async with chain.running():
        assert await chain.output() == [7, 8]
    assert chain.awaited == [None, "g7", "g8"]


@with_both_kinds_of_handlers
async def test_a_chain_works_with_an_engine_that_ignores_the_new_headers(chain, is_plain):
    chain.ignored_headers = {"new-fields", "can-wait"}
    chain.declare(120, is_plain=is_plain, then=wait_for_go(is_plain))
    async with chain.running(stops_in=110):
        await chain.client.signal_job(JOB, "go", "now")
        chain.resume()
        assert await chain.output() == "now"
    assert (chain.ran, chain.recorded, chain.attempts) == (list(range(120)), names(120), 1)
    assert set(chain.awaited) == {*names(120), None}, "such an engine confirms each step by itself"


async def test_a_stopping_worker_leaves_its_chain_to_the_next_one(chain, installation):
    chain.declare(20)
    async with chain.running(stops_in=10) as worker:
        worker.request_stop(grace_seconds=0)
        await installation.until(JOB, Returned)
    async with installation.running_worker():
        assert await chain.output() == sum(range(20))
    assert (chain.ran, chain.recorded) == ([*range(11), *range(10, 20)], names(20))
