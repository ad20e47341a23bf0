"""What a client raises when a store fails or is slow after the job has run."""

import asyncio
from unittest.mock import patch

import pytest
from tests.at_work import BOUND
from tests.one_process import OneProcess, template_dsn  # noqa: F401

from tidelog import StoreUnavailable, StrictContext, WaitTimeout
from tidelog.values.stores import PostgresValues

BIG = "b" * 100_000


@pytest.fixture
async def site(postgres_dsn, request):
    async with OneProcess(postgres_dsn, large_values="postgres", **getattr(request, "param", {})) as site:
        site.runs = []

        @site.app.job("render")
        async def render(ctx: StrictContext, text: str = "") -> str:
            site.runs.append(ctx.job_id)
            return text + await ctx.step("draw", lambda: BIG)

        async with site.engine(), site.projector(), site.worker():
            yield site


async def test_only_the_error_of_a_download_names_the_job(site):
    with patch.object(PostgresValues, "put", side_effect=OSError), pytest.raises(StoreUnavailable) as upload:
        await site.client.call("render", {"text": BIG})
    assert (upload.value.job_id, site.runs) == (None, [])
    with (
        patch.object(PostgresValues, "get", side_effect=OSError),
        pytest.raises(StoreUnavailable) as download,
    ):
        await site.client.call("render", timeout=BOUND)
    assert site.runs == [job_id := download.value.job_id]
    assert f"client.result({job_id!r})" in str(download.value)
    assert await site.client.result(job_id, timeout=BOUND) == BIG


async def test_the_timeout_of_a_read_covers_its_downloads(site):
    client = site.client
    ended = (await client.wait(await client.enqueue("render", key="a"), BOUND)).job_id
    waiting = (await client.get(await client.enqueue("render", {"text": BIG}, delay=3_600))).job_id

    async def stay_silent(*_):
        await asyncio.Event().wait()

    with patch.object(PostgresValues, "get", stay_silent):
        reads = [read(ended, timeout=3) for read in (client.result, client.wait, client.get, client.steps)]
        reads += [client.call("render", key="a", timeout=3), client.wait(waiting, 0.1)]
        async with asyncio.timeout(45):  # a transfer may take 60 s
            *errors, late = await asyncio.gather(*reads, return_exceptions=True)
    assert [type(error) for error in errors] == [StoreUnavailable] * 5
    assert (errors[-1].job_id, type(late)) == (ended, WaitTimeout)


async def test_a_failing_store_does_not_hide_that_a_job_is_late(site):
    waiting = (await site.client.get(await site.client.enqueue("render", {"text": BIG}, delay=3_600))).job_id
    with patch.object(PostgresValues, "get", side_effect=OSError), pytest.raises(WaitTimeout) as late:
        await site.client.wait(waiting, 0.1)
    assert (late.value.job_id, late.value.record.state) == (waiting, "Scheduled")
    with pytest.raises(StoreUnavailable):
        _ = late.value.record.payload


async def test_a_read_without_time_left_still_downloads(site):
    job_id = (await site.client.wait(await site.client.enqueue("render"), BOUND)).job_id
    async with site.app.client() as reader:
        assert (await reader.get(job_id, timeout=0)).output_value == BIG


async def test_a_value_is_flushed_even_if_other_commits_are_not(site):
    await site.sql("CREATE TABLE public.commits (mode text)")
    await site.sql(
        "CREATE FUNCTION public.note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
        " INSERT INTO public.commits VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$"
    )
    await site.sql(
        "CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON tidelog.large_values INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION public.note()"
    )
    [(database,)] = await site.sql("SELECT quote_ident(current_database())")
    await site.sql(f"ALTER DATABASE {database} SET synchronous_commit = off")
    async with site.app.client() as client:
        await client.enqueue("render", {"text": BIG}, delay=3_600)
    assert [tuple(row) for row in await site.sql("SELECT mode FROM public.commits")] == [("on",)]
