"""What readers conclude from the roster in the tables, and how it is repaired (docs/postgres.md)."""

import pytest
from tests.at_work import at_work
from tests.log.memory import MemoryStore
from tests.projections.log import BOUND, TOPICS, log_of, write
from tests.projections.story import PARTITION, START, Story, at_start, batch_of
from tests.providers.waiting import until

from tidelog import App, DefinitionError, Settings, job_type
from tidelog.core.entries import POSITION_KEY
from tidelog.inspection.roster import verified
from tidelog.log.port import NewRecord, TopicPartition
from tidelog.roles.engine import Engine
from tidelog.roles.projector import Projector
from tidelog.roles.projector.rebuild import rebuild
from tidelog.roles.projector.roster_repair import RosterRepair
from tidelog.testing import SyncHarness
from tidelog_events.instants import SECOND, Instant
from tidelog_events.jsontext import dumps, loads

SEND = {"job_types": {"send": {"queue": "mail"}}}


def announce(story, worker_id, application="app shop", declaration=SEND, **fields):
    about = {"worker_id": worker_id, "application": application, "digest": application, "slots": 4}
    story.do("announce", partition=0, queues=["mail"], declaration=declaration, **about, **fields)


def command(value):
    return NewRecord(TOPICS.commands, PARTITION, b"mail", dumps(value))


def as_of_0_12_0(record):
    if record.key != POSITION_KEY.encode():
        return record
    position = {name: value for name, value in loads(record.value).items() if "roster" not in name}
    return NewRecord(record.topic, record.partition, record.key, dumps(position))


@pytest.mark.parametrize("has_events", [True, False])
async def test_a_rebuild_keeps_the_live_workers_and_the_job_types(projection, tables, has_events):
    story = Story()
    log = await log_of(story)
    for worker_id in ("ann", "bob"):
        announce(story, worker_id)
    announce(story, "bob", leaves=True)
    await projection.apply(batch_of(story.events))
    queries = ["SELECT * FROM workers WHERE left_at IS NULL", "SELECT * FROM job_types"]
    rows = [await tables.tuples(query) for query in queries]
    assert list(map(len, rows)) == [1, 1]
    await tables.rows("DELETE FROM roster")
    await tables.rows("UPDATE projection_position SET roster_sequence = -1")
    if has_events:
        write(log, story)
    log.store.append(story.changelog(TOPICS))
    await rebuild(log, TOPICS, projection, clock=at_start)
    assert [await tables.tuples(query) for query in queries] == rows
    assert not (await projection.roster()).unknown


@pytest.mark.parametrize(
    ("trouble", "seconds", "is_known"),
    [
        (None, 100, True),
        ("the engine is away", 300, False),
        ("the engine keeps no roster", 1, False),
        ("the engine is behind", 1, True),
        ("the engine is behind", 30, False),
        ("a claim is parked", 70, True),
        ("a claim is parked", 80, False),
        ("the projector is behind", 1, True),
        ("the projector is behind", 30, False),
    ],
)
async def test_workers_are_unknown_while_the_tables_may_be_outdated(projection, trouble, seconds, is_known):
    story = Story()
    announce(story, "ann")
    await projection.apply(batch_of(story.events))
    if trouble == "the projector is behind":
        announce(story, "bob")
    log = await log_of(story, store=MemoryStore(clock=lambda: START / SECOND))
    log.store.append([command({"type": "announce"})] * story.commands)
    state = story.changelog(TOPICS)
    log.store.append(list(map(as_of_0_12_0, state)) if trouble == "the engine keeps no roster" else state)
    if trouble == "the engine is behind":
        log.store.append([command({"type": "announce"})])
    if trouble == "a claim is parked":
        log.store.append([command({"type": "claim", "wait_seconds": 75})])

    now = Instant(START + seconds * SECOND)
    roster = await verified(log, TOPICS, await projection.roster(), [PARTITION], now)
    assert (roster.serving("unserved", PARTITION) == []) is is_known
    assert [each.worker_id for each in roster.workers] == (["ann"] if is_known else [])


async def test_a_projector_has_the_roster_written_again_after_another_has_skipped_it(projection, tables):
    log = await log_of(Story())

    async def has_ann():
        return [each.worker_id for each in (await projection.roster()).workers] == ["ann"]

    async with at_work(Engine(log, TOPICS)), at_work(Projector(log, TOPICS, projection)):
        log.store.append([command({"type": "claim", "queue": "mail", "worker_id": "ann"})])
        await until(has_ann, BOUND)
        await tables.connection.execute(
            "DELETE FROM roster; UPDATE projection_position SET roster_sequence = -1"
        )
        assert (await projection.roster()).serving("mail", PARTITION) is None
        await until(has_ann, BOUND)


@pytest.mark.parametrize(("keeps_roster", "requests"), [(True, 1), (False, 0)])
async def test_only_an_engine_with_a_roster_is_asked_and_only_once(
    projection, tables, keeps_roster, requests
):
    story = Story()
    story.enqueue()
    await projection.apply(batch_of(story.events))
    await tables.rows("UPDATE projection_position SET roster_sequence = -1")
    log, state = await log_of(story), story.changelog(TOPICS)
    log.store.append(state if keeps_roster else list(map(as_of_0_12_0, state)))
    repair = RosterRepair(log, TOPICS, projection)
    for _ in range(2):
        await repair.check([PARTITION])
    assert await log.end_offset(TopicPartition(TOPICS.commands, PARTITION)) == requests


# The limits of producers


@pytest.fixture
def send():
    @job_type("send", queue="mail")
    def send() -> None:
        raise NotImplementedError

    return send


@pytest.mark.parametrize(
    ("handled_by", "limits", "is_refused"),
    [
        ("app billing", {}, True),
        ("app billing", {"mail": {"limit": 9}}, False),
        ("app api", {}, False),
        ("app", {}, False),
        (None, {}, False),
    ],
    ids=["another", "another with such a limit", "its own workers", "perhaps its own", "no worker yet"],
)
async def test_a_client_refuses_limits_only_if_another_application_has_their_jobs(
    projection, dsn, free_port, send, handled_by, limits, is_refused
):
    if handled_by is not None:
        announce(story := Story(), "ann", handled_by, SEND | {"limits": limits})
        await projection.apply(batch_of(story.events))
    producer = App(
        Settings(postgres=dsn, log=f"postgresql://127.0.0.1:{free_port}/away"), name="api", job_types=[send]
    )
    producer.queue("mail", limit=1)
    opening = producer.client(require_log=False)
    if is_refused:
        with pytest.raises(DefinitionError, match=r"limit of the queue 'mail' would not apply.*Move `app"):
            await opening.__aenter__()
    else:
        async with opening:
            pass


def test_the_harness_refuses_a_limit_that_only_a_producer_has(send):
    workers, producer = App(), App(job_types=[send])

    @workers.handle(send)
    def handler() -> None:
        pass

    producer.queue("mail", rate="1/min")
    with pytest.raises(DefinitionError, match="The rate of the queue 'mail' would not apply"):
        SyncHarness(workers, producer).__enter__()
    workers.queue("mail", rate="1/min")
    with SyncHarness(workers, producer):
        pass
