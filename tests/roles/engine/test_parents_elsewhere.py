"""Parents in other partitions: engines exchange messages about them in their transactions."""

import asyncio
from collections.abc import Mapping

from tests.core.playing import cancel, enqueue
from tests.log.conformance.cluster import SECONDS, Cluster
from tests.roles.engine.faults import FaultyLog
from tests.roles.engine.house import House

from tidelog.log.port import Isolation, Log, Reader, TopicPartition
from tidelog_events.identity import partition_of

PARENT, CHILD = "a/parent", "billing/child"
PARENT_HOME, CHILD_HOME = partition_of("a", 4), partition_of("billing", 4)


async def test_a_child_is_cancelled_with_its_parent(wide_house: House) -> None:
    assert PARENT_HOME != CHILD_HOME
    async with wide_house.running():
        await wide_house.send(enqueue("billing/orphan", parents=["a/unknown"], command_id="orphan"))
        assert (await wide_house.reply("orphan"))["result"] == "UnknownParent"
        await wide_house.send(
            enqueue(CHILD, parents=[PARENT], command_id="child"), enqueue(PARENT, command_id="parent")
        )
        assert (await wide_house.reply("child"))["result"] == "Ok"
    async with wide_house.running():
        await wide_house.send(cancel(PARENT, command_id="cancel"))
        await wide_house.until_step(f"cancelled {CHILD}", CHILD_HOME)
    assert await wide_house.steps(CHILD_HOME) == [f"enqueued {CHILD}", f"cancelled {CHILD}"]


class OpenTransaction(FaultyLog):
    """A log in which a transaction hides all of one partition until `commit`."""

    def __init__(self, log: Log, hidden: TopicPartition) -> None:
        super().__init__(log)
        self._hidden = hidden
        self._is_open = True
        self._readers: list[Reader] = []

    async def reader(
        self, offsets: Mapping[TopicPartition, int], isolation: Isolation = Isolation.COMMITTED
    ) -> Reader:
        reader = await super().reader(offsets, isolation)
        if self._is_open and self._hidden in offsets:
            reader.pause(self._hidden)
            self._readers.append(reader)
        return reader

    async def end_offset(self, tp: TopicPartition, isolation: Isolation = Isolation.COMMITTED) -> int:
        if self._is_open and tp == self._hidden and isolation is Isolation.COMMITTED:
            return await self.start_offset(tp)
        return await super().end_offset(tp, isolation)

    def commit(self) -> None:
        self._is_open = False
        for reader in self._readers:
            reader.resume(self._hidden)


async def test_a_parent_in_an_open_transaction_is_found(wide_house: House, cluster: Cluster) -> None:
    """An atomic batch has parent and child, and the child's partition shows it first."""
    log = OpenTransaction(await cluster.connect(), TopicPartition(wide_house.topics.commands, PARENT_HOME))
    state = TopicPartition(wide_house.topics.state, PARENT_HOME)
    reader = await wide_house.log.reader({state: 0})
    async with wide_house.running(log):
        await wide_house.send(enqueue(PARENT, command_id="parent"))
        await wide_house.send(enqueue(CHILD, parents=[PARENT], command_id="child"))
        async with asyncio.timeout(SECONDS):
            while not any(key.startswith(">") for key in await wide_house.state(PARENT_HOME)):
                await reader.read(max_records=100, timeout=SECONDS)
        log.commit()
        assert (await wide_house.reply("child"))["result"] == "Ok"
    await reader.close()
