"""A log that other programs use, too: records have headers and times, and operators replace topics.

`tests/log/kafka` shows that Kafka behaves like this log in memory.
"""

from datetime import datetime
from uuid import uuid4

import pytest
from tests.at_work import at_work
from tests.core.playing import claim, enqueue, pause, time_of
from tests.log.conformance.cluster import read_to_end
from tests.log.memory import MemoryLog, MemoryStore
from tests.providers.waiting import until
from tests.roles.engine.house import House
from tests.roles.engine.test_takeover import killed

from tidelog.core.changelog import saved_position
from tidelog.core.entries import POSITION_KEY
from tidelog.inspection.origin import ForeignState
from tidelog.log.port import NewRecord, TopicPartition

TRACE = f"00-{'a' * 32}-{'b' * 16}-01"
OWN_TRACE = f"00-{'c' * 32}-{'d' * 16}-01"


class Broker(MemoryStore):
    """The store, and the cluster that connects to it. All records seem to be written at `written_at`."""

    def __init__(self):
        super().__init__()
        self.ids = {}
        self.written_at = 1

    def create_topics(self, topics):
        created = super().create_topics(topics)
        self.ids |= {name: uuid4().hex for name in created}
        return created

    def replace(self, topic):
        """Delete a topic, and create it again."""
        self.create_topics([self._topics.pop(topic)[0].spec])

    async def cut(self, house, topic, count):
        """Keep only the first records of a topic. It keeps its id."""
        kept, known = (await read_to_end(house.log, topic))[:count], self.ids[topic]
        self.replace(topic)
        self.ids[topic] = known
        if kept:
            await house.append(*(NewRecord(topic, 0, record.key, record.value) for record in kept))

    def take(self, *arguments):
        return [
            record._replace(written_at=self.written_at, appended_at=None)
            for record in super().take(*arguments)
        ]

    async def connect(self):
        return SharedLog(self)


class SharedLog(MemoryLog):
    is_shared = True

    async def topic_ids(self, names):
        return {name: self.store.ids[name] for name in names}


@pytest.fixture
def broker():
    return Broker()


@pytest.fixture
async def house(broker):
    return await House.build(broker)


@pytest.fixture
async def used(house):
    """An engine has accepted `q/old`, and has stopped."""
    async with house.running():
        await house.ask(enqueue("q/old", command_id="old"))
    return house


def errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


async def test_events_have_their_type_and_the_trace_of_their_job_as_headers(house):
    def traced(command, header):
        return house.record_of(command)._replace(headers=(("traceparent", header.encode()),))

    async with house.running():
        await house.append(
            traced(enqueue("q/a"), TRACE),
            traced(enqueue("q/b", trace_context=OWN_TRACE), TRACE),
            traced(enqueue("q/c"), "no trace"),
            house.record_of(enqueue("q/d", trace_context="any text")),
        )
        await house.ask(pause("q", command_id="last"))
    events = await read_to_end(house.log, house.topics.transitions)
    assert [dict(event.headers) for event in events] == [
        {"type": b"enqueued", "traceparent": TRACE.encode()},
        {"type": b"enqueued", "traceparent": OWN_TRACE.encode()},
        {"type": b"enqueued"},
        {"type": b"enqueued"},
        {"type": b"queue_paused"},
    ]


@pytest.mark.parametrize(("written", "deadline"), [(40, 640), (500, 700), (None, 700)])
async def test_expires_in_counts_from_the_writing_unless_that_is_unknown_or_ahead(
    house, broker, written, deadline
):
    broker.written_at = -1 if written is None else house.clock.now // 1_000 + written * 1_000
    house.clock.advance(100)
    async with house.running():
        await house.ask(enqueue("q/a", expires_in=600, command_id="a"))
    [event] = await house.transitions()
    assert datetime.fromisoformat(event["deadline"]) == datetime.fromisoformat(time_of(deadline))


async def test_the_position_tells_equal_records_apart_also_after_a_takeover(house):
    marks = []
    for count in (2, 3):
        async with house.running() as engine:
            await house.send(*[pause("q", command_id="same")] * (count - len(marks) * 2))
            commands = TopicPartition(house.topics.commands, 0)
            await until(lambda: engine.next_offsets.get(commands) == count)  # noqa: B023
        marks.append(saved_position((await house.state())[POSITION_KEY]).inputs.last_command)
    assert marks[0].repeats == 1
    assert marks[1] == marks[0]._replace(repeats=2)


async def test_new_inputs_are_read_from_their_start(used, broker, caplog):
    topics = used.topics
    broker.replace(topics.commands)
    broker.replace(topics.links)
    await used.send(enqueue("q/a"), enqueue("q/b", command_id="b"))
    async with used.running():
        await used.reply("b")
    async with used.running():
        pass
    assert await used.steps() == ["enqueued q/old", "enqueued q/a", "enqueued q/b"]
    commands, links = errors(caplog)
    assert commands.startswith(f"{topics.commands}[0] was deleted and created again")
    assert commands.endswith("from offset 1 on is lost. Enqueue missing jobs again.")
    assert links.startswith(f"{topics.links}[0] was deleted and created again")
    assert "from offset 0 on is lost. Jobs may wait forever" in links


async def test_jobs_continue_after_their_events_were_deleted(used, broker, caplog):
    broker.replace(used.topics.transitions)
    async with used.running():
        assert (await used.ask(enqueue("q/old", command_id="again")))["result"] == "Duplicate"
    [error] = errors(caplog)
    assert error.startswith(f"{used.topics.transitions}[0] was deleted and created again")


async def test_a_deleted_state_stops_the_engine(used, broker):
    broker.replace(used.topics.state)
    with pytest.raises(ForeignState, match=rf"{used.topics.state}\[0\] is empty"):
        async with at_work(await used.engine()) as running:
            await running


@pytest.mark.parametrize("name", ["state", "transitions"])
async def test_state_and_events_that_end_differently_stop_the_engine(used, broker, name):
    topic = getattr(used.topics, name)
    count = len(await read_to_end(used.log, topic))
    async with used.running():
        await used.ask(enqueue("q/cut", command_id="cut"))
    await broker.cut(used, topic, count)
    with pytest.raises(ForeignState, match=rf"{topic}\[0\] has lost its end.*events 1 to 1.*tidelog restore"):
        await used.processor(used.log).serve()


@pytest.mark.parametrize("later", [0, 2])
async def test_without_epochs_a_lost_end_of_commands_stops_the_engine(used, broker, later):
    await broker.cut(used, used.topics.commands, 0)
    for number in range(later):
        await used.send(enqueue(f"q/{number}"))
    with pytest.raises(ForeignState, match="it is not known which of its records are new"):
        await used.processor(used.log).serve()


async def test_a_copy_of_the_state_is_not_served(used, broker):
    broker.ids[used.topics.state] = "copy"
    for start in (used.processor(used.log).serve, lambda: run_engine(used)):
        with pytest.raises(ForeignState, match=f"{used.topics.state} is a copy"):
            await start()


async def run_engine(house):
    async with at_work(await house.engine()) as running:
        await running


async def test_a_partition_that_was_added_is_not_served(used):
    with pytest.raises(ForeignState, match="the installation was created with 1"):
        await used.processor(used.log, 1).serve()


@pytest.mark.parametrize(("written", "lost"), [(b'"of_a_later_release"', 0), (b"7", 1)])
async def test_an_event_of_an_unknown_type_is_not_lost_but_an_unreadable_one_is(
    house, broker, caplog, written, lost
):
    async with at_work(await house.engine()) as task:
        await house.ask(enqueue("q/a", command_id="1"))
        await house.ask(pause("other", command_id="2"))
        await house.ask(enqueue("q/b", command_id="3"))
        await killed(task)
    topic = house.topics.transitions
    events = await read_to_end(house.log, topic)
    await broker.cut(house, topic, 0)
    await house.append(
        *(NewRecord(topic, 0, each.key, each.value.replace(b'"queue_paused"', written)) for each in events)
    )
    async with house.running():
        assert len((await house.ask(claim("q", "w", max_jobs=2, command_id="4")))["jobs"]) == 2
    assert ["1 events are missing" in error for error in errors(caplog)] == [True] * lost
