"""Followers and waiters whose tables lack what another process has done."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from tests.at_work import BOUND
from tests.following.readers import Reader
from tests.one_process import OneProcess, OnRealLog
from tests.providers.postgres_pair import running_pair
from tests.providers.waiting import until

from tidelog import App, Emitted, GiveUp, JobContext, ProjectionBehind
from tidelog.log.port import LogError
from tidelog_projections.projection import Projection


def answerer(app):
    tried = set()

    @app.job("answer", emits=str)
    async def answer(ctx: JobContext, text: str) -> str:
        ctx.emit(text)
        if text not in tried and text.startswith("fails"):
            tried.add(text)
            raise GiveUp("no credit")
        return text

    return answer


async def following(client, job_id):
    return "".join((await Reader().follow(client, job_id)).shown.get(None, ()))


async def waiting(client, job_id):
    return (await client.wait(job_id)).output_value


async def asking(client, job_id):
    return await client.result(job_id)


@asynccontextmanager
async def wake_ups(site):
    """The calls with which readers wake a projector."""
    heard = []
    async with site.projection.postgres.session() as connection:
        await connection.add_listener("tidelog_projectors", listener := lambda *_: heard.append(True))
        yield heard
        await connection.remove_listener("tidelog_projectors", listener)


@pytest.mark.parametrize("read", [following, waiting, asking])
async def test_no_reader_ends_with_a_state_that_another_process_has_replaced(log_address, postgres_dsn, read):
    async with OnRealLog(log_address, postgres_dsn).running() as site:
        answer, first = answerer(site.app), site.client
        async with site.projector():
            async with site.worker():
                ids = requeued, replaced = [
                    await first.enqueue(answer.job(f"fails {k}"), key=k) for k in "ab"
                ]
                assert {(await first.wait(each)).state for each in ids} == {"DeadLettered"}
            ids.append(live := await first.enqueue(answer.job("old"), key="c"))
            await first.get(live)
        await first.requeue(requeued)
        await first.cancel(live)
        for job_id, key in ((replaced, "b"), (live, "c")):
            await first.purge(job_id)
            await first.enqueue(answer.job("new"), key=key)

        async with App(site.settings).client() as second, wake_ups(site) as heard:
            readers = asyncio.gather(*(read(second, each) for each in ids))
            await until(lambda: len(heard) > 2 or readers.done(), BOUND)
            async with site.projector(), site.worker():
                assert await readers == ["fails a", "new", "new"]
                # The projector also passes the marker that ends the last transaction.
                assert (await Reader().follow(second, live, timeout=3_600)).shown == {None: ["new"]}


async def test_without_a_catch_up_only_a_success_is_returned(postgres_dsn, monkeypatch):
    async with OnRealLog(postgres_dsn, postgres_dsn).running() as site:
        answer = answerer(site.app)
        async with site.projector(), site.worker():
            ids = right, wrong = await site.client.enqueue_many([answer.job("right"), answer.job("fails")])
            await asyncio.gather(*map(site.client.wait, ids))
        await site.client.enqueue(answer.job("unprojected"), key="awaited")

        async with App(site.settings).client() as second:
            assert (await second.wait(right, timeout=3_600)).state == "Succeeded"
            readers = Reader().follow(second, wrong, timeout=0), second.wait(wrong, timeout=0)
            errors = await asyncio.gather(*readers, return_exceptions=True)
            assert [type(error) for error in errors] == [ProjectionBehind] * 2

            async def refuse(*_):
                raise LogError("not authorized")

            monkeypatch.setattr(type(site.log), "end_offset", refuse)
            with pytest.raises(LogError, match="not authorized"):
                await second.wait(wrong)
            monkeypatch.undo()


async def test_many_late_readers_share_their_questions_to_the_log(postgres_dsn, monkeypatch):
    async with OnRealLog(postgres_dsn, postgres_dsn).running() as site:
        async with site.projector():
            await site.client.cancel(job_id := await site.client.enqueue(answerer(site.app).job("word")))
            await site.client.wait(job_id)
        end_offset, asked = type(site.log).end_offset, []

        async def count(log, tp, *arguments):
            asked.append(tp.topic)
            return await end_offset(log, tp, *arguments)

        async with App(site.settings).client() as second:
            monkeypatch.setattr(type(site.log), "end_offset", count)
            await asyncio.gather(*(read(second, job_id) for read in (following, waiting) * 200))
    assert 0 < asked.count(site.topics.transitions) < 10


@pytest.mark.usefixtures("own_postgres")
async def test_a_cursor_that_is_ahead_of_a_replica_waits_for_it():
    words = asyncio.Queue()

    async def follow_until(reader, client, word):
        async for update in client.follow(job_id, after=reader.cursor):
            reader.apply(update)
            if isinstance(update, Emitted) and word in update.values:
                return

    with running_pair() as pair:
        await (await Projection.connect(pair.primary.dsn, migrate=True)).close()
        async with OneProcess(pair.primary.dsn) as site, site.engine(), site.projector():

            @site.app.job("talk", emits=str)
            async def talk(ctx: JobContext) -> None:
                while word := await words.get():
                    ctx.emit(word)

            on_replica = App(site.settings.model_copy(update={"postgres": pair.standby.dsn}))
            job_id, reader = await site.client.enqueue(talk.job()), Reader()
            await site.client.get(job_id)
            await until(
                lambda: pair.standby.sql("SELECT 1 FROM pg_tables WHERE tablename = 'job_values'"), BOUND
            )
            async with site.worker(), on_replica.client() as second:
                words.put_nowait("one")
                await follow_until(reader, second, "one")
                pair.standby.sql("SELECT pg_wal_replay_pause()")
                await until(
                    lambda: pair.standby.sql("SELECT pg_get_wal_replay_pause_state()") == [("paused",)], BOUND
                )
                words.put_nowait("two")
                await follow_until(reader, site.client, "two")
                waiting = asyncio.create_task(reader.follow(second, job_id))
                await follow_until(Reader(), second, "one")  # it shares its polls with the waiting follower
                pair.standby.sql("SELECT pg_wal_replay_resume()")
                for word in ("three", ""):
                    words.put_nowait(word)
                await waiting
    assert (reader.shown, reader.status.dropped) == ({None: ["one", "two", "three"]}, False)
