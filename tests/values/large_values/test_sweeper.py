"""What a sweep deletes, and what it waits for. The tests backdate marks to skip the grace time."""

import asyncio
import logging
import re
import shutil
import time
from contextlib import asynccontextmanager
from dataclasses import replace
from uuid import uuid4

import pytest
from tests.at_work import BOUND, at_work
from tests.log.kafka.refuser import Api, Code, Refuser
from tests.one_process import OneProcess, template_dsn  # noqa: F401
from tests.providers.waiting import until

from tidelog import ObserverContext, Retry, Signal, StrictContext, outbox
from tidelog.admin import sweeper
from tidelog.admin.doctor.examine import Target, examine
from tidelog.log.address import open_log
from tidelog.log.port import NewRecord, TopicPartition
from tidelog.log.postgres.outbox import Outbox
from tidelog.roles.observer.offsets import set_offsets
from tidelog.roles.projector.rebuild import rebuild
from tidelog.roles.projector.relay import Relay

BIG = "b" * 100_000
GRACE = 3_600


class SweptSite(OneProcess):
    def __init__(self, postgres, store, caplog, **settings):
        super().__init__(postgres, large_values=store, large_values_grace=f"{GRACE}s", **settings)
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
            await until(lambda: sweep.done() or reason in self._caplog.text, BOUND)
            assert not sweep.done()
            assert await self.stored() == before
            yield lambda: asyncio.wait_for(sweep, BOUND)


@pytest.fixture
def store():
    return "postgres"


@pytest.fixture
def quick_sweeps(monkeypatch, caplog):
    async def stop_after_one_sweep(stop, _seconds):
        stop.set()

    monkeypatch.setattr(sweeper, "pause", stop_after_one_sweep)
    monkeypatch.setattr(sweeper, "_MAX_POLL_SECONDS", 0.05)
    caplog.set_level(logging.DEBUG, "tidelog.projector.sweeper")


@pytest.fixture
async def site(postgres_dsn, store, tmp_path, quick_sweeps, caplog):  # noqa: ARG001
    async with SweptSite(postgres_dsn, str(tmp_path) if store == "folder" else store, caplog) as site:
        if store == "folder":
            await site.client.large_values.store.create()
        yield site


async def doctor(site):
    [finding] = await examine(replace(Target.of(site.settings), large_values=site.settings), ["values"])
    return finding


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


async def test_the_grace_time_does_not_end_by_the_clock_of_postgres_alone(site, monkeypatch):
    await site.make_overdue()
    real = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real() - GRACE * 10**9)
    assert len(await site.sweep()) == 1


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
        await until(
            lambda: site.log.committed(site.topics.observer_group("watch"), site.topics.transitions), BOUND
        )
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
async def test_nothing_is_deleted_from_the_folder_of_another_installation(site, tmp_path):
    await site.client.large_values.store.register("postgresql://staging/shop", "1/2")
    await site.make_overdue()
    async with site.held_up("another Postgres has used the same store") as end:
        finding = await doctor(site)
        assert finding.health == "warning"
        (tmp_path / re.search(r"(\S+): postgresql://staging/shop", finding.message)[1]).unlink()
        await end()
    assert ((await doctor(site)).health, await site.stored()) == ("ok", set())


@pytest.mark.parametrize("store", ["folder"])
async def test_another_user_or_sslmode_is_the_same_installation(site, tmp_path):
    [(database,)] = await site.sql(
        "SELECT system_identifier || '/' || oid FROM pg_control_system(), pg_database"
        " WHERE datname = current_database()"
    )
    address = site.projection.address.partition("@")[2]
    recorded = tmp_path / "tidelog/installations" / ("0" * 32)  # as release 0.5.0 has written it
    recorded.parent.mkdir()
    recorded.write_text(
        f"postgresql://before@{address}{'&' if '?' in address else '?'}sslmode=require {database}\n"
    )
    await site.make_overdue()
    assert not await site.sweep()
    assert list(recorded.parent.iterdir()) == [recorded]  # or projectors of 0.5.0 would see a stranger
    assert (await doctor(site)).health == "ok"


@pytest.mark.parametrize("store", ["postgres", "folder"])
async def test_doctor_writes_and_reads_a_value_and_warns_if_it_cannot(site, store, tmp_path):
    assert ((await doctor(site)).health, await site.stored()) == ("ok", set())
    if store == "folder":
        shutil.rmtree(tmp_path / "tidelog")
    else:
        await site.sql("ALTER TABLE tidelog.large_values ADD CHECK (false)")
    finding = await doctor(site)
    assert (finding.health, finding.unreachable) == ("warning", False)
    assert "large values do not work here" in finding.message


async def test_nothing_is_deleted_while_retention_hides_that_the_tables_lack_a_job(site):
    async with site.engine():
        await site.client.enqueue("any", {"text": BIG}, delay=30_000_000)
    async with site.engine():  # the first engine has saved the job in `state` as it stopped
        for number in range(2):
            tp = TopicPartition(site.topics.transitions, number)
            site.log.store.delete_before(tp, await site.log.end_offset(tp))
        [payload] = await site.make_overdue()
        async with site.held_up("the tables lack events") as end:
            await rebuild(site.log, site.topics, site.projection)
            await end()
        await site.make_overdue()  # the rebuild has removed the marks
        assert await site.sweep() == {payload}


async def test_nothing_is_deleted_while_the_tables_come_from_another_log(site):
    async with site.engine():
        async with site.projector():
            assert await site.client.get(await site.client.enqueue("any", key="a"))
        await site.client.enqueue("any", {"text": BIG}, key="b")
        await site.sql(
            "UPDATE tidelog.projection_position"
            " SET sequence = sequence + 99, next_offset = next_offset + 99, last_offset = last_offset + 99"
        )
        await site.make_overdue()
        async with site.held_up("the tables come from another log"):
            pass


@pytest.mark.usefixtures("quick_sweeps")
async def test_a_sweep_waits_for_an_observer_whose_coordinator_loads(
    kafka, postgres_dsn, monkeypatch, caplog
):
    async with (
        await open_log(f"kafka://{kafka.address}") as log,
        SweptSite(postgres_dsn, "postgres", caplog, prefix=f"test-{uuid4().hex}") as site,
    ):
        await log.create_topics(site.topics.specs(2, 1))
        await (await Outbox.open(postgres_dsn, site.topics.commands, create=True)).close()
        await set_offsets(log, site.topics, "watch", {0: 0, 1: 0})
        site.log.groups = log.groups  # only the groups are on Kafka
        async with site.engine(), site.projector():
            await site.client.enqueue("any")
            await site.make_overdue()
            refuser = Refuser(monkeypatch)
            refuser.refuse(Api.OFFSET_FETCH, Code.COORDINATOR_LOAD_IN_PROGRESS, times=3)
            async with site.held_up("the observer 'watch' is behind"):
                assert refuser.times == 0


async def test_a_sweep_takes_a_second_address_of_the_log_for_no_outbox(site):
    await site.sql("UPDATE tidelog_log.topics SET retention_ms = 86400000")  # as a log has it
    await site.make_overdue()
    assert not await site.sweep()
