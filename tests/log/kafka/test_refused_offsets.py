"""No role takes a coordinator's refusal for a group without offsets."""

import asyncio

import pytest
from aiokafka.conn import AIOKafkaConnection
from tests.at_work import at_work
from tests.core.playing import enqueue
from tests.inspection.test_replaced_topics import until_answer
from tests.log.kafka.refuser import Api, Code
from tests.providers.waiting import until
from tests.roles.engine.house import House
from tests.roles.observer.stage import START, Seen, Stage

from tidelog.log.port import LogUnavailable
from tidelog.observer.dead_letters import request_redrive
from tidelog.roles.projector.projector import Projector
from tidelog_projections.projection import Projection

LOADING = Code.COORDINATOR_LOAD_IN_PROGRESS


@pytest.fixture
async def stage(cluster, topics):
    return await Stage.build(cluster, topics)


async def stop_behind(stage, seen, start):
    """Let the observer deliver two events and stop. Three more events wait for it."""
    async with stage.observing(seen.handler(), start=start):
        await stage.partitions[0].enqueued(2)
        await until(lambda: len(seen) == 2)
    await stage.partitions[0].enqueued(3)


async def check_delivery(stage, seen):
    await stage.partitions[0].enqueued(1)
    await until(lambda: seen.has("0-5"))
    assert seen.keys() == [f"0-{number}" for number in range(6)]


@pytest.mark.parametrize("start", ["now", "beginning"])
async def test_an_observer_resumes_at_its_offsets(stage, refuser, start, caplog):
    await stop_behind(stage, seen := Seen(), start)
    refuser.refuse(Api.OFFSET_FETCH, LOADING, times=6, group="observer-watch")
    async with stage.observing(seen.handler(), start=start):
        await check_delivery(stage, seen)
    assert refuser.times == 0
    assert "expired" not in caplog.text


async def test_an_observer_without_access_says_so_and_resumes_when_it_has_access(stage, refuser, caplog):
    await stop_behind(stage, seen := Seen(), "now")
    refuser.refuse(Api.OFFSET_FETCH, Code.GROUP_AUTHORIZATION_FAILED, float("inf"), group="observer-watch")
    async with stage.observing(seen.handler(), start="now", share=0):
        await until(lambda: "denied access" in caplog.text)
        refuser.times = 0
        await check_delivery(stage, seen)


async def test_the_status_of_an_observer_has_its_lag(stage, refuser):
    await stop_behind(stage, Seen(), "now")
    refuser.refuse(Api.OFFSET_FETCH, LOADING, times=3, group="observer-watch")
    assert (await stage.status()).events == 3
    assert refuser.times == 0


async def test_a_redrive_is_not_repeated(stage, refuser):
    seen = Seen()
    handler = seen.handler(failing=lambda context: not context.is_redrive)
    for number in (0, 1):
        await stage.partitions[0].enqueued(1)
        refuser.refuse(Api.OFFSET_FETCH, LOADING, times=6, group=stage.topics.redrive_group("watch"))
        async with stage.observing(handler) as observer:
            await until(lambda observer=observer: observer.counters.dead_lettered == 1)
            assert await request_redrive(stage.log, stage.topics, "watch", actor="ann", at=START) == 1
            await until(lambda n=number: seen.contexts[-1].is_redrive and seen.contexts[-1].sequence == n)
        assert refuser.times == 0
    assert [context.sequence for context in seen.contexts if context.is_redrive] == [0, 1]
    assert await stage.open_letters() == []


@pytest.mark.parametrize("group", ["-engine", "-projector"])
@pytest.mark.parametrize("code", [LOADING, Code.UNKNOWN_SERVER_ERROR], ids=lambda code: code.name)
async def test_an_engine_and_a_projector_continue(cluster, refuser, postgres_dsn, code, group):
    """They keep their positions themselves, but aiokafka asks for the offsets of each member."""
    house = await House.build(cluster)
    refuser.refuse(Api.OFFSET_FETCH, code, times=2, group=group)
    async with (
        await Projection.connect(postgres_dsn, migrate=True) as tables,
        house.running(),
        at_work(Projector(await cluster.connect(), house.topics, tables)),
    ):
        await until(lambda: refuser.times == 0)
        await house.ask(enqueue("q/a", command_id="1"))
        await until_answer(lambda: tables.read(lambda db: db.fetch("SELECT FROM tidelog.jobs")), bool)


async def test_groups_are_not_listed_while_some_have_no_coordinator(stage, monkeypatch):
    await stop_behind(stage, Seen(), "now")
    send = AIOKafkaConnection.send

    async def without_a_leader(connection, request):
        response = await send(connection, request)
        for _, name, *_, partitions in response.topics if request.API_KEY == Api.METADATA else ():
            if name == "__consumer_offsets":
                partitions[0] = (Code.LEADER_NOT_AVAILABLE, 0, -1, *partitions[0][3:])
        return response

    monkeypatch.setattr(AIOKafkaConnection, "send", without_a_leader)
    assert await stage.committed()  # a group that is asked for by its name needs only its own coordinator
    monkeypatch.setattr("tidelog.log.kafka.admin.REQUEST_SECONDS", 1)
    with pytest.raises(LogUnavailable, match="__consumer_offsets has no leader"):
        await stage.log.groups(stage.topics.observer_groups)


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_a_restart_of_the_broker_makes_an_observer_skip_nothing(shaky_cluster, own_kafka, topics):
    """The broker restarts between the observer's join and its first question for its offsets."""
    stage, seen = await Stage.build(shaky_cluster, topics), Seen()
    await stop_behind(stage, seen, "now")
    log, has_joined, is_down = await shaky_cluster.connect(), asyncio.Event(), asyncio.Event()
    join = log.join

    async def join_and_wait(group, topic):
        member = await join(group, topic)
        if group == topics.observer_group("watch") and not has_joined.is_set():
            committed = member.committed

            async def ask_later(partition):
                has_joined.set()
                await is_down.wait()
                return await committed(partition)

            member.committed = ask_later
        return member

    async def restart():
        await has_joined.wait()
        await asyncio.to_thread(own_kafka.shut_down)
        is_down.set()
        await asyncio.to_thread(own_kafka.start)

    log.join = join_and_wait
    async with stage.observing(seen.handler(), start="now", share=0, log=log):
        await restart()
        await check_delivery(stage, seen)
