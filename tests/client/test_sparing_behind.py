"""A cancel of a list spares the child of an undo, even while the tables lack that undo."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from tests.at_work import BOUND
from tests.client.test_fresh_reads import FAR, NEAR, PARTITIONS, installation
from tests.providers.waiting import until

from tidelog import CancelJob, ProjectionBehind, StrictContext
from tidelog_events.identity import partition_of
from tidelog_projections.errors import RowsLocked
from tidelog_projections.projection import Projection


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@asynccontextmanager
async def lagging(postgres_dsn, monkeypatch, *, is_undo):
    """An order calls a payment, which calls a transfer. The tables lack both callers until `resume`."""
    resume, apply = asyncio.Event(), Projection.apply

    async def apply_late(projection, batch, *arguments, **options):
        if batch.partition == partition_of(NEAR, PARTITIONS) and not resume.is_set():
            raise RowsLocked("the test holds it back")
        return await apply(projection, batch, *arguments, **options)

    monkeypatch.setattr(Projection, "apply", apply_late)
    async with installation(postgres_dsn, postgres_dsn) as site:

        @site.app.job("transfer", queue=FAR)
        async def transfer(ctx: StrictContext) -> None:
            await ctx.wait_for("booked", timeout=3_600)

        @site.app.job("payment", queue=NEAR)
        async def payment(ctx: StrictContext) -> None:
            await ctx.call("transfer", transfer.job())

        @site.app.job("order", queue=NEAR)
        async def order(ctx: StrictContext) -> None:
            if is_undo:
                await ctx.on_cancel("charge", payment.job())
                raise CancelJob("sold out")
            await ctx.call("charge", payment.job())

        async def transfer_waits():
            return await site.sql("SELECT 1 FROM tidelog.jobs WHERE wire_name = 'transfer' AND wait NOTNULL")

        async with site.projector(), site.worker(), site.app.client() as operator:
            try:
                await site.client.enqueue(order.job())
                await until(transfer_waits, BOUND)
                yield site, operator, resume
            finally:
                resume.set()


@pytest.mark.parametrize("is_undo", [True, False])
async def test_a_job_whose_callers_the_tables_lack_is_left_to_a_repeat(postgres_dsn, monkeypatch, is_undo):
    async with lagging(postgres_dsn, monkeypatch, is_undo=is_undo) as (site, operator, resume):
        await operator.enqueue(site.export.job(), delay=3_600)
        with pytest.raises(ProjectionBehind, match="may have missed jobs, so repeat it") as behind:
            await operator.jobs(queue=FAR).cancel(timeout=2)
        assert behind.value.result.done == 1
        resume.set()
        result = await operator.jobs(queue=FAR).cancel()
        assert (result.done, result.spared) == ((0, 1) if is_undo else (1, 0))


@pytest.mark.parametrize("is_undo", [True, False])
async def test_a_cancel_waits_for_the_callers(postgres_dsn, monkeypatch, is_undo):
    async with lagging(postgres_dsn, monkeypatch, is_undo=is_undo) as (_, operator, resume):
        wait_for_offset = Projection.wait_for_offset

        async def resume_when_awaited(projection, partition, offset, *, timeout):
            if partition == partition_of(NEAR, PARTITIONS):
                resume.set()
            return await wait_for_offset(projection, partition, offset, timeout=timeout)

        monkeypatch.setattr(Projection, "wait_for_offset", resume_when_awaited)
        result = await operator.jobs(queue=FAR).cancel()
        assert (result.done, result.spared) == ((0, 1) if is_undo else (1, 0))
