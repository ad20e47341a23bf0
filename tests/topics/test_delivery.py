"""Sources and sinks neither lose nor repeat a record. These tests run the real roles, but need no broker."""

from datetime import UTC, datetime
from unittest.mock import patch

import pytest
from tests.at_work import BOUND
from tests.log.conformance.cluster import read_to_end
from tests.one_process import OneProcess, template_dsn  # noqa: F401
from tests.providers.waiting import until

from tidelog import GiveUp, OutputRecord, Sink, Source
from tidelog.log.port import LogUnavailable, NewRecord, RecordTooLarge, TopicSpec
from tidelog.log.topics import letters_partition
from tidelog.roles.observer.topics.control import replay_source, skip_output

SOURCE, SINK, LETTERS = "source:copy", "sink:copy", "sink:copy:dead-letters"


class Pipe(OneProcess):
    """Copies numbers from the topic `in` to the topic `out`. The job of a negative number fails."""

    def __init__(self, postgres, caplog):
        super().__init__(postgres)
        self._caplog = caplog

    def declare(self, sink="out", **source):
        @self.app.job("copy", source=Source("in", **source), sink=sink)
        async def copy(number: int) -> int:
            if number < 0:
                raise GiveUp
            return number

    def produce(self, *numbers):
        self.log.store.append([NewRecord("in", 0, b"key", b"%d" % number) for number in numbers])

    async def written(self, topic="out"):
        return [int(record.value) for record in await read_to_end(self.log, topic)]

    async def offsets(self, observer_id):
        # A consumer retries even after a bug, so a test would otherwise wait until its timeout.
        assert not [
            each for each in self._caplog.records if each.name == "tidelog.observer" and each.exc_info
        ]
        topic = "in" if observer_id == SOURCE else self.topics.transitions
        return await self.log.committed(self.topics.observer_group(observer_id), topic)

    async def until_noted(self, observer_id, text):
        async def is_noted():
            return any(text in each.note for each in (await self.offsets(observer_id)).values())

        await until(is_noted, BOUND)

    async def catch_up(self, observer_id):
        """Run a source or a sink until it has committed the end of its topic."""

        async def is_at_end():
            offsets = (await self.offsets(observer_id)).items()
            return not [tp for tp, each in offsets if each.offset < await self.log.end_offset(tp)]

        async with self.observer(observer_id):
            await until(is_at_end, BOUND)

    async def work(self):
        """Make jobs of the records, and run them."""
        await self.catch_up(SOURCE)
        # The tables show a client's own enqueue, and so all earlier jobs of that queue.
        await self.client.get(await self.client.enqueue("marker", delay=3_600))
        async with self.worker():
            for job in [job async for job in self.client.jobs() if job.wire_name == "copy"]:
                await self.client.wait(job.job_id, BOUND)

    async def deliver(self):
        await self.work()
        await self.catch_up(SINK)
        return await self.written()


@pytest.fixture
async def pipe(postgres_dsn, monkeypatch, caplog):
    for name in ("consumer.READ", "source.READ", "sink.READ", "source.COMMIT", "sink.COMMIT"):
        monkeypatch.setattr(f"tidelog.roles.observer.topics.{name}_SECONDS", 0.02)
    async with Pipe(postgres_dsn, caplog) as pipe, pipe.engine(), pipe.projector():
        await pipe.log.create_topics([TopicSpec(name, 1) for name in ("in", "out", "failed")])
        yield pipe


async def test_a_source_and_its_sink_continue_where_they_have_stopped(pipe):
    pipe.declare(start="now")
    pipe.produce(1)
    await pipe.catch_up(SOURCE)
    pipe.produce(2, 3)
    assert await pipe.deliver() == [2, 3]
    pipe.produce(4)
    assert await pipe.deliver() == [2, 3, 4]


async def test_a_full_source_does_not_commit_the_records_that_it_holds(pipe):
    pipe.declare(start="beginning", max_waiting=2)
    pipe.produce(1, 2, 3, 4)
    async with pipe.observer(SOURCE):
        await pipe.until_noted(SOURCE, "max_waiting=2")
    assert [each.offset for each in (await pipe.offsets(SOURCE)).values()] == [2]
    async with pipe.worker():
        await pipe.catch_up(SOURCE)
    assert await pipe.deliver() == [1, 2, 3, 4]


async def test_records_that_are_read_again_make_no_second_job(pipe):
    pipe.declare()
    await pipe.catch_up(SOURCE)
    before = await pipe.offsets(SOURCE)
    pipe.produce(1, 2)
    await pipe.catch_up(SOURCE)
    writer = await pipe.log.writer("rewind")
    await writer.append_and_commit([], pipe.topics.observer_group(SOURCE), before)
    pipe.produce(3)
    assert await pipe.deliver() == [1, 2, 3]


async def test_a_topic_that_is_created_again_is_read_from_its_start(pipe):
    pipe.declare(start="now")
    await pipe.catch_up(SOURCE)
    pipe.produce(1)
    await pipe.catch_up(SOURCE)
    pipe.log.store.delete_topic("in")
    await pipe.log.create_topics([TopicSpec("in", 1)])
    pipe.produce(2, 3)
    assert await pipe.deliver() == [1, 2, 3]


async def test_a_sink_whose_offsets_were_deleted_stops_instead_of_writing_again(pipe, caplog):
    pipe.declare(start="beginning")
    pipe.produce(1)
    await pipe.deliver()
    await pipe.log.delete_group(pipe.topics.observer_group(SINK))
    async with pipe.observer(SINK):
        await until(lambda: "is stopped: Kafka has deleted its offsets" in caplog.text, BOUND)
    assert await pipe.written() == [1]


@pytest.mark.parametrize("is_committed", [False, True])
async def test_a_part_of_a_batch_whose_commit_gets_no_response_is_written_once(pipe, is_committed):
    commit, failures = pipe.log.store.append_and_commit, [LogUnavailable("no response")]

    async def unreliable(writer, records, *offsets):
        if len(records) > 2:
            raise RecordTooLarge("the batch is too large")
        fails = records and failures
        if is_committed or not fails:
            await commit(writer, records, *offsets)
        if fails:
            raise failures.pop()

    pipe.declare(start="beginning")
    pipe.produce(1, 2, 3, 4, 5)
    await pipe.work()
    pipe.log.store.append_and_commit = unreliable
    await pipe.catch_up(SINK)
    assert (await pipe.written(), failures) == ([1, 2, 3, 4, 5], [])


@pytest.mark.parametrize("is_skipped", [False, True])
async def test_a_sink_waits_at_an_output_that_it_cannot_encode(pipe, is_skipped):
    encoded = {1: "1", 3: "3"}
    pipe.declare(Sink("out", encode=lambda number: encoded[number]), start="beginning")
    pipe.produce(1, 2, 3)
    await pipe.work()
    async with pipe.observer(SINK):
        await pipe.until_noted(SINK, "KeyError")
    assert await pipe.written() == [1]
    if is_skipped:
        jobs = [job.job_id async for job in pipe.client.jobs()]
        assert sum([await skip_output(pipe.log, pipe.topics, SINK, job_id) for job_id in jobs]) == 1
    else:
        encoded[2] = "2"
    await pipe.catch_up(SINK)
    assert await pipe.written() == ([1, 3] if is_skipped else [1, 2, 3])


async def test_a_failed_record_gets_one_dead_letter_and_its_key_goes_on(pipe):
    pipe.declare(start="beginning", dead_letter_topic="failed")
    pipe.produce(1, -2, 3)
    async with pipe.observer(LETTERS):
        assert await pipe.deliver() == [1, 3]
    await pipe.catch_up(LETTERS)
    assert await pipe.written("failed") == [-2]


async def test_each_replay_runs_the_records_once_more(pipe):
    pipe.declare(start="beginning")
    pipe.produce(1, 2)
    await pipe.catch_up(SOURCE)
    for _ in range(2):
        await replay_source(pipe.log, pipe.topics, SOURCE, "beginning", None)
        await pipe.catch_up(SOURCE)
    assert await pipe.deliver() == [1, 2] * 3


async def test_a_sink_that_is_older_than_the_retention_still_notices_deleted_offsets(pipe, monkeypatch):
    pipe.declare(start="beginning")
    pipe.produce(1)
    await pipe.work()
    tp = letters_partition(pipe.topics)
    old = await pipe.log.end_offset(tp)
    monkeypatch.setattr("tidelog.roles.observer.topics.consumer._FIRST_FOLLOW_SECONDS", 0)
    await pipe.catch_up(SINK)
    pipe.log.store.delete_before(tp, old)
    await pipe.log.delete_group(pipe.topics.observer_group(SINK))
    async with pipe.observer(SINK):
        assert {"deleted its offsets" in each.note for each in (await pipe.offsets(SINK)).values()} == {True}


async def test_a_source_keeps_the_records_that_it_cannot_enqueue(pipe):
    pipe.declare(start="beginning")
    pipe.produce(1, 2)
    outage = LogUnavailable("no leader")
    with patch("tidelog.client.sending.dispatcher.Dispatcher.execute_all", side_effect=outage):
        async with pipe.observer(SOURCE):
            await pipe.until_noted(SOURCE, "no leader")
    assert await pipe.deliver() == [1, 2]


async def test_a_sink_writes_the_time_of_an_output_record(pipe):
    at, store = datetime.fromtimestamp(1_700_000_000, UTC), pipe.log.store
    pipe.declare(Sink("out", records=lambda *_: OutputRecord("1", time=at)), start="beginning")
    pipe.produce(1)
    with patch.object(store, "append", wraps=store.append) as append:
        await pipe.deliver()
    records = [record for call in append.call_args_list for record in call.args[0]]
    assert [each.written_at for each in records if each.topic == "out"] == [1_700_000_000_000]
