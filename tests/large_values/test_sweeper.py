"""What a sweep deletes, and what it waits for. The tests backdate marks to skip the grace time."""

import asyncio
import logging
from contextlib import asynccontextmanager

import pytest
from tests.at_work import BOUND, at_work
from tests.one_process import OneProcess, template_dsn, until  # noqa: F401

from tidelog import ObserverContext, Retry, Signal, StrictContext, outbox
from tidelog.admin import sweeper
from tidelog.log.port import NewRecord
from tidelog.roles.projector.relay import Relay

BIG = "b" * 100_000
GRACE = 3_600


class SweptSite(OneProcess):
    def __init__(self, postgres, store, caplog):
        super().__init__(postgres, large_values=store, large_values_grace=GRACE)
        self._caplog = caplog

    async def stored(self):
        return set(await self.client.large_values.store.ids())

    async def orphan(self):
        return (await self.client.large_values.put(b'"orphan"')).id

    async def age_marks(self, seconds):
        await self.sql("UPDATE tidelog.unused_values SET since = since - make_interval(secs => $1)", seconds)

    async def make_overdue(self):
        """Add an orphan, and mark all values as unused for the whole grace time. Returns the others."""
        others = await self.stored()
        ids = [*others, await self.orphan()]
        await self.sql(
            "INSERT INTO tidelog.unused_values SELECT unnest($1::text[]) ON CONFLICT DO NOTHING", ids
        )
        await self.age_marks(GRACE)
        return others

    def _sweeping(self):
        return at_work(sweeper.Sweeper(self.log, self.projection, self.client.large_values))

    async def sweep(self):
        """Sweep once, and return the values that are left."""
        async with self._sweeping() as sweep:
            await asyncio.wait_for(sweep, BOUND)
        return await self.stored()

    @asynccontextmanager
    async def held_up(self, reason):
        """Start a sweep that must stop for this reason. Yields a function that waits for its end."""
        before = await self.stored()
        self._caplog.clear()
        async with self._sweeping() as sweep:
            await until(lambda: sweep.done() or reason in self._caplog.text)
            assert not sweep.done()
            assert await self.stored() == before
            yield lambda: asyncio.wait_for(sweep, BOUND)


@pytest.fixture
def store():
    return "postgres"


@pytest.fixture
async def site(postgres_dsn, store, tmp_path, monkeypatch, caplog):
    async def stop_after_one_sweep(stop, _seconds):
        stop.set()

    monkeypatch.setattr(sweeper, "pause", stop_after_one_sweep)
    monkeypatch.setattr(sweeper, "_MAX_POLL_SECONDS", 0.05)
    caplog.set_level(logging.DEBUG, "tidelog.projector.sweeper")
    async with SweptSite(postgres_dsn, str(tmp_path) if store == "folder" else store, caplog) as site:
        yield site


@pytest.mark.parametrize("store", ["postgres", "folder"])
async def test_an_unused_value_is_deleted_only_after_the_grace_time(site, monkeypatch):
    monkeypatch.setattr(sweeper, "_DELETED_AT_ONCE", 2)
    old = {await site.orphan() for _ in range(3)}
    assert await site.sweep() == old
    await site.age_marks(GRACE * 0.75)
    young = await site.orphan()
    assert await site.sweep() == {*old, young}
    await site.age_marks(GRACE * 0.25)
    assert await site.sweep() == {young}
    assert [row["id"] for row in await site.sql("SELECT id FROM tidelog.unused_values")] == [young]


async def test_a_sweep_keeps_the_payload_of_a_signal_to_a_queue(site):
    async with site.engine(), site.projector():
        await site.client.enqueue("any", signal=Signal("go"))
        assert await site.client.signal("go", BIG) == 1
        [signal] = await site.make_overdue()
        assert await site.sweep() == {signal}


async def test_a_sweep_keeps_payloads_steps_and_outputs_and_removes_their_marks(site):
    @site.app.job("shout")
    async def shout(ctx: StrictContext, text: str) -> str:
        return await ctx.step("upper", lambda: text.upper()) + "!"

    async with site.engine(), site.projector():
        async with site.worker():
            await site.client.call(shout.job(BIG), timeout=BOUND)
        used = await site.make_overdue()
        assert len(used) == 3
        assert await site.sweep() == used
        assert not await site.sql("SELECT FROM tidelog.unused_values")


async def test_a_sweep_waits_for_a_job_on_its_way_from_the_outbox_to_the_tables(site):
    await site.projection.read(outbox.enqueue, site.app.job("echo")(lambda text: text).job(BIG))
    [payload] = await site.make_overdue()
    async with site.held_up("jobs wait in the outbox"):
        pass
    async with at_work(Relay(site.log, site.topics, site.settings.postgres)):
        async with site.held_up("an engine is behind"):
            pass
        async with site.engine(), site.held_up("a projector is behind") as end, site.projector():
            await end()
    assert await site.stored() == {payload}


@pytest.mark.parametrize("topic", ["commands", "links", "transitions"])
async def test_a_sweep_waits_for_an_open_transaction(site, topic):
    log, name = site.log.store, getattr(site.topics, topic)
    transaction = log.begin([NewRecord(name, 1, b"key", b"{}")], ("slow", log.open_writer("slow")))
    await site.make_overdue()
    async with site.held_up(f"a transaction in {name} is open") as end:
        log.write_markers(transaction)
        await end()
    assert not await site.stored()


async def test_the_value_of_a_purged_job_stays_for_an_observer_and_for_its_dead_letter(site):
    @site.app.observer("watch", start="beginning", retry=Retry(1))
    async def watch(ctx: ObserverContext):
        raise ConnectionError(ctx.idempotency_key)

    async with site.observer("watch"):
        await until(lambda: site.log.committed(site.topics.observer_group("watch"), site.topics.transitions))
    async with site.engine(), site.projector():
        assert await site.client.get(await site.client.enqueue("any", {"text": BIG}))
        await site.sql("DELETE FROM tidelog.jobs")
        [payload] = await site.make_overdue()
        async with site.held_up("the observer 'watch' is behind") as end, site.observer("watch"):
            await end()
    assert await site.stored() == {payload}


async def test_a_sweep_waits_for_a_sink_whose_offsets_were_deleted(site):
    site.app.job("ship", sink="out")(lambda: None)
    async with site.observer("sink:ship"):
        pass
    await site.log.delete_group(site.topics.observer_group("sink:ship"))
    async with site.engine(), site.projector():
        await site.client.enqueue("ship")
        await site.make_overdue()
        async with site.held_up("the observer 'sink:ship' is behind"):
            pass


async def test_nothing_is_deleted_while_the_tables_lack_events(site):
    await site.sql("INSERT INTO tidelog.projection_rejects VALUES (0, 0, 'unreadable')")
    await site.make_overdue()
    async with site.held_up("Run `tidelog rebuild`") as end:
        await site.sql("DELETE FROM tidelog.projection_rejects")
        await end()
    assert not await site.stored()


@pytest.mark.parametrize("store", ["folder"])
async def test_nothing_is_deleted_from_the_folder_of_another_installation(site):
    await site.client.large_values.store.register("0" * 32, "staging")
    await site.make_overdue()
    async with site.held_up("another Postgres has used the same store"):
        pass
