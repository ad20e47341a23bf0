"""Values that never reach Postgres, or that it loses: a follower has the whole text, or is told."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random

import pytest
from tests.at_work import BOUND
from tests.following.generated import declare
from tests.following.readers import Reader
from tests.one_process import OneProcess, template_dsn  # noqa: F401
from tests.providers.waiting import until

from tidelog import InvalidCursor, JobContext, Snooze, StrictContext

# ruff: noqa: S311


@pytest.fixture
async def site(postgres_dsn):
    async with OneProcess(postgres_dsn) as site, site.engine(), site.projector():
        yield site


@asynccontextmanager
async def blocked_values(site):
    """No value can be written, while the log works. A statement that waits is lost with its worker."""
    async with site.projection.postgres.session() as connection, connection.transaction():
        await connection.execute("LOCK TABLE tidelog.job_values IN EXCLUSIVE MODE")
        yield
        await connection.execute(
            "SELECT pg_terminate_backend(pid, 10000) FROM pg_locks"
            " WHERE NOT granted AND relation = 'tidelog.job_values'::regclass"
            " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
        )


def dictation(app):
    """A job that emits the words of a queue, until it gets None. An exception fails its attempt."""
    words = asyncio.Queue()

    @app.job("dictate", emits=str)
    async def dictate(ctx: JobContext) -> None:
        while (word := await words.get()) is not None:
            if isinstance(word, Exception):
                raise word
            ctx.emit(word)

    return dictate, words


async def say(site, words, *spoken):
    """Let each word get a row of its own."""
    for word in spoken:
        words.put_nowait(word)
        await until(
            lambda word=word: site.sql("SELECT FROM tidelog.job_values WHERE value = $1", row(word)), BOUND
        )


async def lose(site, *lost):
    """As a failover to a standby that lacks these words."""
    await site.sql("DELETE FROM tidelog.job_values WHERE value = ANY($1)", [*map(row, lost)])


def row(word):
    return f'["{word}"]'.encode()


async def reader_at(site, job_id, word):
    reader = Reader()
    async for update in site.client.follow(job_id):
        reader.apply(update)
        if word in reader.shown.get(None, ()):
            break
    return reader


async def test_after_a_failover_each_reader_continues_and_is_told(site):
    dictate, words = dictation(site.app)
    async with site.worker():
        job_id = await site.client.enqueue(dictate.job())
        await say(site, words, *"abcd")
        before, within, behind = [await reader_at(site, job_id, word) for word in "bcd"]
        await lose(site, "c", "d")
        reconnecting = asyncio.create_task(behind.follow(site.client, job_id))  # no row is behind it yet
        await say(site, words, *"efg")
        later = await reader_at(site, job_id, "g")
        words.put_nowait(None)
        readers = [await each.follow(site.client, job_id) for each in (Reader(), before, within, later)]
        readers.append(await reconnecting)
    assert ["".join(each.shown[None]) for each in readers] == ["abefg", "abefg", "abcefg", "abefg", "abcdefg"]
    assert all(each.status.dropped for each in readers)


async def test_rows_that_are_missing_from_a_withdrawn_try_spoil_nothing(site):
    dictate, words = dictation(site.app)
    async with site.worker():
        job_id = await site.client.enqueue(dictate.job())
        await say(site, words, *"abc")
        await lose(site, "b")
        for word in (Snooze(0), "x", None):
            words.put_nowait(word)
        reader = await Reader().follow(site.client, job_id)
    assert (reader.shown, reader.status.dropped) == ({None: ["x"]}, False)


async def test_whichever_rows_are_lost_a_follower_has_the_output_or_is_told(site):
    generated, client = declare(site.app, tick=0.01), site.client
    seeds = [seed for seed in range(200, 230) if seed % 3]
    async with site.worker():
        ids = await client.enqueue_many([generated.job(seed) for seed in seeds])
        outputs = await asyncio.gather(*map(client.result, ids))
    await site.sql("CREATE TABLE whole AS TABLE tidelog.job_values")

    async def check(job_id, output, random):
        rows = await site.sql("SELECT lease, part FROM whole WHERE job_id = $1 ORDER BY 1, 2", job_id)
        lost = rows[(first := random.randrange(len(rows))) : first + random.choice([1, 1, 2, 5])]
        await site.sql(
            "DELETE FROM tidelog.job_values"
            " WHERE job_id = $1 AND (lease, part) BETWEEN ($2, $3) AND ($4, $5)",
            *(job_id, *lost[0], *lost[-1]),
        )
        reader = await Reader().follow(client, job_id, generated)
        is_missing = any(reader.shown.get(step) != words for step, words in output.items())
        assert reader.status.dropped or not is_missing, (job_id, lost)
        return is_missing

    missing = []
    for number in range(10):
        randoms = [Random(f"{seed} {number}") for seed in seeds]
        missing += await asyncio.gather(*map(check, ids, outputs, randoms, strict=True))
        await site.sql("INSERT INTO tidelog.job_values TABLE whole ON CONFLICT DO NOTHING")
    assert sum(missing) > 20


@pytest.mark.parametrize("idle_attempts", [0, 1])
async def test_a_cursor_that_was_saved_before_its_values_sets_dropped(site, idle_attempts):
    is_halfway = asyncio.Event()

    @site.app.job("import", emits=int)
    async def import_rows(ctx: JobContext) -> None:
        if ctx.attempt <= idle_attempts:
            ctx.save_cursor(0)
            raise Snooze(600)
        for number in range(ctx.cursor or 0, 4):
            if number == 2 and not is_halfway.is_set():
                is_halfway.set()
                await asyncio.Event().wait()
            ctx.emit(number)
            ctx.save_cursor(number + 1)

    job_id = await site.client.enqueue(import_rows.job())
    if idle_attempts:
        async with site.worker():
            await until(
                lambda: site.sql("SELECT FROM tidelog.jobs WHERE attempt = 1 AND state <> 'Leased'"), BOUND
            )
        await site.client.reschedule(job_id, delay=0)
    async with blocked_values(site), site.worker(grace_seconds=0):
        await is_halfway.wait()
    async with site.worker():
        reader = await Reader().follow(site.client, job_id)
    assert (reader.shown, reader.status.dropped) == ({None: [2, 3]}, True)


@pytest.mark.parametrize(("grace", "is_strict"), [(0, False), (10, False), (10, True)])
async def test_a_worker_that_stops_does_not_give_finished_work_back_for_its_values(site, grace, is_strict):
    runs = []

    async def pay(ctx: JobContext) -> None:
        ctx.emit("paid for")
        runs.append(ctx.attempt)

    async def pay_in_step(ctx: StrictContext) -> None:
        await ctx.step("pay", pay, ctx)

    answer = site.app.job("answer", emits=str)(pay_in_step if is_strict else pay)
    async with blocked_values(site), site.worker(grace_seconds=grace):
        job_id = await site.client.enqueue(answer.job())
        await until(lambda: runs, BOUND)
    async with site.worker():
        reader = await Reader().follow(site.client, job_id)
    assert (runs, reader.status.state, reader.status.dropped) == ([1], "Succeeded", True)


async def test_a_worker_that_stops_waits_for_values_while_it_has_time(site):
    has_emitted = asyncio.Event()

    @site.app.job("answer", emits=str)
    async def answer(ctx: JobContext) -> None:
        ctx.emit("paid for")
        has_emitted.set()

    async with AsyncExitStack() as worker, site.projection.postgres.session() as connection:
        async with connection.transaction():
            await connection.execute("LOCK TABLE tidelog.job_values IN EXCLUSIVE MODE")
            await worker.enter_async_context(site.worker(grace_seconds=60))
            job_id = await site.client.enqueue(answer.job())
            await has_emitted.wait()
            stopping = asyncio.ensure_future(worker.aclose())
            await asyncio.wait([stopping], timeout=3)  # as long as a short migration
        await stopping
    reader = await Reader().follow(site.client, job_id)
    assert (reader.shown, reader.status.dropped) == ({None: ["paid for"]}, False)


async def test_a_foreign_cursor_is_refused_once_its_row_cannot_come(site):
    dictate, words = dictation(site.app)
    async with site.worker():
        job_id = await site.client.enqueue(dictate.job())
        await say(site, words, "a")
        with pytest.raises(InvalidCursor):
            await anext(site.client.follow(job_id, after="999-1", timeout=0.3, keep_alive=0.01))
        waiting = asyncio.ensure_future(anext(site.client.follow(job_id, after="999-1", timeout=3_600)))
        words.put_nowait(None)
        with pytest.raises(InvalidCursor):
            await waiting
