"""Emitted values in a real Postgres: their bounds, their deletion, rights and outages."""

import asyncio
import time
from contextlib import aclosing, suppress
from functools import partial
from uuid import uuid4

import asyncpg
import pytest
from tests.at_work import BOUND
from tests.following.generated import declare
from tests.following.readers import Reader
from tests.one_process import OneProcess, template_dsn  # noqa: F401
from tests.postgres.test_attachments import role  # noqa: F401
from tests.providers.proxy import Link, Proxy
from tests.providers.waiting import until

from tidelog import App, Client, JobContext, JobPurged, Snooze, StrictContext, WaitTimeout
from tidelog.admin.doctor.findings import CheckContext
from tidelog.admin.doctor.queues import check_failures
from tidelog.encryption import DataKeyErased, Encryption, Keys
from tidelog.roles.projector import rebuild
from tidelog.roles.worker.runner import value_writer
from tidelog.util.clock import wall_clock
from tidelog_postgres.errors import ProjectionRefused
from tidelog_projections.errors import ProjectionUnavailable
from tidelog_projections.projection import Projection
from tidelog_projections.read.inspection import inspect
from tidelog_projections.versions import PROJECTION

# ruff: noqa: F811, S608


@pytest.fixture
async def site(role, postgres_dsn):  # noqa: ARG001  the database must be dropped before the role
    async with OneProcess(postgres_dsn) as site, site.engine(), site.projector():
        yield site


def app_at(site, dsn, **options):
    """The application of the site's workers, with another address of Postgres."""
    site.app = App(site.settings.model_copy(update={"postgres": dsn}), **options)
    return site.app


def as_role(dsn, role):
    return f"postgresql://{role}:secret@{dsn.partition('@')[2]}"


def talker(app, **options):
    """A job with two steps, and an optional wait between them."""

    @app.job("talk", emits=str, **options)
    async def talk(ctx: StrictContext, waits: bool = False) -> None:
        await ctx.step("first", ctx.emit, "secret")
        if waits:
            await ctx.wait_for("go", timeout=600)
        await ctx.step("second", ctx.emit, "word")

    return talk


TALK = {"first": ["secret"], "second": ["word"]}


async def rows(site):
    return await site.sql("SELECT * FROM tidelog.job_values ORDER BY 1, 2, 3")


async def warnings(site):
    postgres = await inspect(site.settings.postgres, retry_seconds=0)
    findings = await check_failures(CheckContext(site.log, site.topics, 2, postgres=postgres))
    return " ".join(f"{each.message} {each.advice}" for each in findings if each.name == "emits")


async def test_three_readers_agree_with_the_output(site):
    generated, client = declare(site.app, tick=0.03), site.client

    async def check(seed):
        job_id, early, hopping = await client.send(generated.job(seed)), Reader(), Reader()
        await asyncio.gather(early.follow(client, job_id), hopping.reconnect(client, job_id))
        if seed % 3 == 0:
            await client.requeue(job_id, from_step="s0" if seed % 2 else None)
            await asyncio.gather(early.follow(client, job_id), hopping.reconnect(client, job_id))
        for reader in (early, hopping, await Reader().follow(client, job_id)):
            assert (reader.shown, reader.status.dropped) == (await client.result(job_id), False), seed

    async with site.worker():
        await asyncio.gather(*map(check, range(100, 118)))
    assert not await warnings(site)


async def test_the_followers_of_a_client_share_a_connection_and_its_statements(site):
    talk = talker(site.app)
    async with site.worker(), Proxy.running(site.settings.postgres) as proxy:
        ids = await site.client.enqueue_many([talk.job() for _ in range(20)])
        await asyncio.gather(*map(site.client.wait, ids))
        async with app_at(site, proxy.dsn).client() as client:
            readers = await asyncio.gather(*(Reader().follow(client, each) for each in ids * 15))
    assert all(each.shown == TALK for each in readers)
    assert proxy.connections == 1
    assert proxy.round_trips < 50


@pytest.mark.parametrize("size", [0, 60_000])
async def test_endless_attempts_store_a_bounded_amount(site, caplog, size):
    async def poll(ctx) -> None:
        for _ in range(20 if size else 0):
            ctx.emit("x" * size)
        if ctx.attempt < 30:
            raise Snooze(0)

    @site.app.job("poller", emits=str)
    async def poller(ctx: StrictContext) -> None:
        await ctx.step("poll", poll, ctx)

    async with site.worker():
        reader = await Reader().follow(site.client, await site.client.enqueue(poller.job()))
    stored = await rows(site)
    assert (reader.status.state, reader.status.dropped, reader.shown) == ("Succeeded", size > 0, {})
    assert sum(len(getattr(each, "values", ())) for each in reader.updates) == (70 if size else 0)
    assert len({row["lease"] for row in stored}) == (6 if size else 1)
    assert caplog.text.count("has stored its 4,194,304 bytes") == (size > 0)


async def test_values_are_encrypted_erased_and_purged_with_their_job(site):
    app = app_at(site, site.settings.postgres, encryption=Encryption(Keys({"k": b"k" * 32}, current="k")))
    talk = talker(app)
    async with site.worker(), app.client() as client:
        gone, kept = [await client.enqueue(talk.job(), data_key=key) for key in ("ann", "bob")]
        assert (await Reader().follow(client, gone)).shown == TALK
        assert "secret" not in str([tuple(row) for row in await rows(site)])
        waiting = client.follow(await client.enqueue(talk.job(), data_key="ann", delay=600), keep_alive=0.1)
        await anext(waiting)
        await client.erase("ann")
        for follower in (client.follow(gone), waiting):
            with pytest.raises(DataKeyErased):
                await anext(follower)
        await client.purge(gone)
        assert (await Reader().follow(client, kept)).shown == TALK
        assert {row["job_id"] for row in await rows(site)} == {kept}


async def test_late_rows_are_swept_and_early_ones_stay_until_the_log_proves_them_lost(site):
    talk = talker(site.app)
    async with site.worker():
        job = await site.client.wait(await site.client.enqueue(talk.job()))
    own = await rows(site)
    insert = "INSERT INTO tidelog.job_values SELECT id, $2, 5, $3, 0, 'drop' FROM unnest($1::text[]) AS id"
    await site.sql(insert, [f"default/{uuid4()}" for _ in range(2_500)], job.sequence - 1, job.partition)
    await site.sql(insert, [job.job_id], job.enqueue_sequence - 1, job.partition)
    await site.sql(insert, ["default/unprojected", job.job_id], job.sequence + 2, job.partition)
    await site.projection.delete_old(wall_clock())
    assert [row["lease"] for row in await rows(site) if row not in own] == [job.sequence + 2] * 2
    await rebuild(site.log, site.topics, site.projection)
    assert await rows(site) == own


@pytest.mark.parametrize(("data_key", "more"), [(None, ()), ("ann", ("data_keys", "erasures"))])
async def test_a_follower_needs_only_the_rights_that_the_contract_lists(role, site, data_key, more):
    await site.sql(f"GRANT USAGE ON SCHEMA tidelog TO {role}")
    for table in ("job_values", "jobs", "job_tags", "projection_position", *more):
        await site.sql(f"GRANT SELECT ON tidelog.{table} TO {role}")
    encryption = Encryption(Keys({"k": b"k" * 32}, current="k"))
    talk = talker(app_at(site, site.settings.postgres, encryption=encryption))
    async with site.worker(), site.app.client() as owner:
        job_id = await owner.enqueue(talk.job(), data_key=data_key)
        limited = app_at(site, as_role(site.settings.postgres, role), encryption=encryption)
        async with limited.client() as client:
            await client.enqueue(talk.job())  # so that the follower has to catch up
            assert (await Reader().follow(client, job_id)).shown == TALK


async def test_a_wait_that_cannot_tell_whether_a_cancellation_is_current_names_the_grant(role, site):
    await site.sql(f"GRANT USAGE ON SCHEMA tidelog TO {role}")
    await site.sql(f"GRANT SELECT ON ALL TABLES IN SCHEMA tidelog TO {role}")
    await site.sql(f"REVOKE SELECT ON tidelog.projection_position FROM {role}")
    await site.client.cancel(job_id := await site.client.enqueue(talker(site.app).job()))
    async with app_at(site, as_role(site.settings.postgres, role)).client() as client:
        with pytest.raises(ProjectionRefused, match="projection_position"):
            await client.wait(job_id)


async def test_a_job_succeeds_without_the_right_to_write_and_everybody_is_told(role, site, caplog):
    await site.sql(f"GRANT USAGE ON SCHEMA tidelog TO {role}")
    talk, client = talker(app_at(site, as_role(site.settings.postgres, role))), site.client
    async with site.worker():
        waiting = await client.enqueue(talk.job(waits=True))
        reader = await Reader().follow(client, refused := await client.enqueue(talk.job()))
        assert (reader.status.state, reader.status.dropped) == ("Succeeded", True)
        assert "permission denied for table job_values" in caplog.text
        assert f"{refused}, are missing, because Postgres has refused them Grant" in await warnings(site)
        await until(lambda: site.sql("SELECT FROM tidelog.jobs WHERE wait IS NOT NULL"), BOUND)

        await site.sql(f"GRANT SELECT, INSERT ON tidelog.job_values TO {role}")
        await site.sql(f"GRANT SELECT (job_id, state, sequence) ON tidelog.jobs TO {role}")
        await client.signal_job(waiting, "go")
        reader = await Reader().follow(client, waiting)
        assert (reader.shown, reader.status.dropped) == ({"second": ["word"]}, True)
        reader = await Reader().follow(client, await client.rerun(refused))
        assert (reader.shown, reader.status.dropped) == (TALK, False)
    await site.sql("ALTER TABLE tidelog.job_values ENABLE ROW LEVEL SECURITY")
    assert "row security without a policy" in await warnings(site)


@pytest.mark.parametrize("is_long", [False, True])
async def test_a_silent_postgres_does_not_make_a_job_time_out(site, monkeypatch, is_long):
    if is_long:
        monkeypatch.setattr(value_writer, "_OUTAGE_SECONDS", 5)
    signals = []

    async def note(ctx, call_next):
        signals.append(ctx.cancelled)
        await call_next()

    async with Link.running(site.settings.postgres) as link:
        talk = talker(app_at(site, link.dsn, middleware=[note]), timeout=4)
        async with site.worker():
            link.is_up.clear()
            job_id = await site.client.enqueue(talk.job())
            if is_long:
                await site.client.wait(job_id)
            await until(lambda: site.sql("SELECT FROM tidelog.job_steps WHERE name = 'second'"), BOUND)
            link.restore()
            reader = await Reader().follow(site.client, job_id)
    assert (reader.status.state, reader.status.attempt, reader.status.dropped) == ("Succeeded", 1, is_long)
    assert [each.is_set() for each in signals] == [False]
    assert reader.shown == ({} if is_long else TALK)
    assert ("could not reach Postgres" in await warnings(site)) == is_long


async def test_a_slow_follower_waits_for_postgres_for_its_whole_timeout(site):
    job_id = await site.client.enqueue(talker(site.app).job())
    await site.client.get(job_id)
    async with Proxy.running(site.settings.postgres) as proxy:
        connect = partial(Projection.connect, proxy.dsn, retry_seconds=0)
        async with Client.open(site.log, site.topics, projection=connect) as client:
            updates = client.follow(job_id, keep_alive=0.001, timeout=1)
            first = await anext(updates)
            await asyncio.sleep(1)  # the reader is busy for longer than the timeout
            began = time.monotonic()
            with pytest.raises(ProjectionUnavailable):  # noqa: PT012
                while True:
                    proxy.swallow = job_id.encode()
                    assert await anext(updates) == first
            assert time.monotonic() - began >= 1


async def test_a_follower_continues_after_each_short_outage(site):
    job_id = await site.client.enqueue(talker(site.app).job())
    await site.client.get(job_id)
    async with Proxy.running(site.settings.postgres) as proxy:
        connect = partial(Projection.connect, proxy.dsn, retry_seconds=0)
        async with Client.open(site.log, site.topics, projection=connect) as client:
            updates = client.follow(job_id, keep_alive=0.001, timeout=1)
            first, began = await anext(updates), time.monotonic()
            while time.monotonic() < began + 2:  # the outages span more than the timeout
                proxy.swallow = job_id.encode()
                assert await anext(updates) == first
                assert await anext(updates) == first


async def test_a_follower_ends_if_its_job_is_unknown_or_purged(site):
    client = site.client
    with pytest.raises(WaitTimeout):
        await anext(client.follow("default/unknown", timeout=0.2))
    updates = client.follow(job_id := await client.enqueue(talker(site.app).job()))
    first = await anext(updates)
    await client.cancel(job_id)
    await client.purge(job_id)
    assert await client.get(job_id) is None
    for follower in (updates, client.follow(job_id, after=first.cursor, timeout=0.2)):
        with pytest.raises(JobPurged):
            await anext(follower)


async def test_the_values_of_a_step_are_stored_before_its_record(site):
    async def kinds() -> list[str]:
        return [row["kind"] for row in await rows(site)]

    async with Proxy.running(site.settings.postgres) as proxy:
        proxy.delay = 0.05

        @app_at(site, proxy.dsn).job("look", emits=str)
        async def look(ctx: StrictContext) -> list[str]:
            await ctx.step("first", ctx.emit, "word")
            return await ctx.step("look", kinds)

        async with site.worker():
            assert await site.client.call(look.job()) == ["begin", "values", "finish"]


async def test_a_follower_does_not_download_the_values_before_its_cursor(site):
    @site.app.job("long", emits=str)
    async def long(ctx: JobContext) -> None:
        for _ in range(50):
            ctx.emit("x" * 20_000)

    async with site.worker(), Proxy.running(site.settings.postgres) as proxy:
        reader = await Reader().follow(site.client, job_id := await site.client.enqueue(long.job()))
        async with app_at(site, proxy.dsn).client() as client:
            assert len((await reader.follow(client, job_id)).shown[None]) == 50
    assert proxy.downloaded < 20_000


async def test_a_follower_continues_behind_several_pages_of_concurrent_steps(site):
    @site.app.job("choir", emits=int)
    async def choir(ctx: StrictContext) -> None:
        await ctx.gather(*(ctx.step(f"voice-{number}", ctx.emit, number) for number in range(750)))

    async with site.worker():
        await site.client.wait(job_id := await site.client.enqueue(choir.job()))
    updates = [each async for each in site.client.follow(job_id)]
    assert len(await rows(site)) > 1_400
    assert [each async for each in site.client.follow(job_id, after=updates[-10].cursor)] == updates[-9:]


async def test_concurrent_steps_gather_their_values_as_a_single_step_does(site):
    async def write(ctx) -> None:
        for number in range(3_000):
            ctx.emit(number)
            await asyncio.sleep(0)

    @site.app.job("report", emits=int)
    async def report(ctx: StrictContext) -> None:
        await ctx.gather(*(ctx.step(name, write, ctx) for name in "abcd"))

    async with site.worker():
        reader = await Reader().follow(site.client, await site.client.enqueue(report.job()))
    assert reader.shown == {name: [*range(3_000)] for name in "abcd"}
    [(most,)] = await site.sql(
        "SELECT max(count) FROM (SELECT count(*) FROM tidelog.job_values WHERE kind = 'values'"
        " GROUP BY step, xmin::text) AS statements"
    )
    assert most == 1


async def test_a_write_whose_confirmation_is_lost_is_shown_once(site):
    async with Proxy.running(site.settings.postgres) as proxy:
        talk, proxy.swallow = talker(app_at(site, proxy.dsn)), b'["secret"]'
        async with site.worker():
            reader = await Reader().follow(site.client, await site.client.enqueue(talk.job()))
    assert (reader.shown, proxy.swallow) == (TALK, None)


async def test_a_worker_without_emits_does_not_connect_to_postgres(site):
    async with Proxy.running(site.settings.postgres) as proxy:

        @app_at(site, proxy.dsn).job("plain")
        async def plain(ctx: StrictContext) -> None:
            await ctx.step("pause", asyncio.sleep, 0)

        async with site.worker():
            reader = await Reader().follow(site.client, await site.client.enqueue(plain.job()), plain)
    assert (reader.status.state, reader.status.dropped, proxy.connections) == ("Succeeded", False, 0)


async def test_a_projector_without_rights_on_the_values_still_purges(role, postgres_dsn):
    async with OneProcess(postgres_dsn) as site, site.engine():
        await site.sql(f"GRANT USAGE ON SCHEMA tidelog TO {role}")
        await site.sql(f"GRANT ALL ON ALL TABLES IN SCHEMA tidelog TO {role}")
        await site.sql(f"REVOKE ALL ON tidelog.job_values FROM {role}")
        talk = talker(site.app)
        async with await Projection.connect(as_role(postgres_dsn, role)) as site.projection:
            await site.projection.delete_old(wall_clock())
            async with site.projector(), site.worker():
                job = await site.client.wait(await site.client.enqueue(talk.job()))
                await site.client.purge(job.job_id)
                assert await site.client.get(job.job_id) is None
            with pytest.raises(ProjectionRefused, match="job_values"):
                await site.projection.delete_old(wall_clock())


@pytest.mark.parametrize(
    ("before", "is_readable"),
    [
        ("GRANT SELECT ON job_steps TO {}", True),
        ("GRANT SELECT (job_id, name, value) ON job_steps TO {}", True),
        ("GRANT SELECT (job_id, name) ON job_steps TO {}", False),
        ("GRANT SELECT ON jobs TO {}", False),
        ("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {}", False),
        ("GRANT SELECT ON job_steps TO {}; ALTER TABLE job_steps ENABLE ROW LEVEL SECURITY", False),
    ],
)
async def test_an_upgrade_shows_values_only_to_the_readers_of_steps(role, postgres_dsn, before, is_readable):
    connection, found = await asyncpg.connect(postgres_dsn), []
    await connection.execute(
        f"SET search_path = tidelog; DROP TABLE job_values; GRANT USAGE ON SCHEMA tidelog TO {role};"
        f" {before.format(role)}; {PROJECTION.migrations[42]};"
        f" INSERT INTO job_values VALUES ('q/a', 1, 1, 0, 0, 'values', 's', '[1]'); SET ROLE {role}"
    )
    with suppress(asyncpg.InsufficientPrivilegeError):
        found = await connection.fetch("SELECT value FROM job_values WHERE (lease, step) = (1, 's')")
    await connection.close()
    assert bool(found) == is_readable


async def test_a_follower_wakes_the_projector_for_the_end_of_its_job(postgres_dsn):
    async with OneProcess(postgres_dsn) as site, site.engine():
        talk, woken = talker(site.app), asyncio.Event()
        async with site.projector():
            updates = site.client.follow(await site.client.enqueue(talk.job()))
            await anext(updates)
        async with site.worker():
            await until(lambda: site.sql("SELECT FROM tidelog.job_values WHERE part = 6"), BOUND)
        async with site.projection.postgres.session() as connection:
            await connection.add_listener("tidelog_projectors", listener := lambda *_: woken.set())
            await asyncio.sleep(0.11)  # after the first row's notification, a process sends none for 0.1 s
            async with aclosing(updates):
                await anext(updates)
            await until(woken.is_set, BOUND)
            await connection.remove_listener("tidelog_projectors", listener)
