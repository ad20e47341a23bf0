"""An installation whose engine stalls."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

from tests.at_work import BOUND
from tests.one_process import OnRealLog
from tests.providers.waiting import until

from tidelog.client import freshness
from tidelog.log.port import TopicPartition
from tidelog_events.codec import values_in
from tidelog_events.identity import partition_of
from tidelog_events.jsontext import loads

PARTITIONS = 2
HOUR = 3_600
NEAR = "near"
FAR = next(queue for queue in "abcdefgh" if partition_of(queue, PARTITIONS) != partition_of(NEAR, PARTITIONS))
BESIDE = next(
    queue for queue in "abcdefgh" if partition_of(queue, PARTITIONS) == partition_of(NEAR, PARTITIONS)
)


class Site(OnRealLog):
    """An installation whose engine can freeze before its commits, or lose its replies."""

    loses_replies = False

    def engine(self):
        self._frozen = set()
        open_writer = self.log.writer

        async def writer(transactional_id, **options):
            opened = await open_writer(transactional_id, **options)
            append = opened.append

            async def commit(records, *, timeout):
                await until(lambda: transactional_id not in self._frozen, 4 * BOUND)
                if self.loses_replies:
                    records = [record for record in records if record.topic != self.topics.replies]
                await append(records, timeout=timeout)

            opened.append = commit
            return opened

        self.log.writer = writer
        return super().engine()

    @asynccontextmanager
    async def frozen(self, queue=NEAR, client=None):
        """Freeze the partition of a queue, just after its engine has replied to a client."""
        await (client or self.client).enqueue("awaited", queue=queue, key="awaited", delay=HOUR)
        self._frozen.add(self.topics.transactional_id(partition_of(queue, PARTITIONS)))
        try:
            yield
        finally:
            self._frozen.clear()

    async def values(self, topic):
        """All messages of a topic."""
        found = []
        for partition in range(await self.log.partitions(topic)):
            source = TopicPartition(topic, partition)
            end = await self.log.end_offset(source)
            reader = await self.log.reader({source: 0})
            while reader.position(source) < end:
                records = await reader.read(max_records=1_000, timeout=0.1)
                found += [loads(value) for record in records for value in values_in(record.value)]
            await reader.close()
        return found

    async def pings(self):
        """How many heartbeats without leases were sent. Only reads send those."""
        commands = await self.values(self.topics.commands)
        return len([each for each in commands if each["type"] == "heartbeat" and not each["leases"]])

    async def started(self, read):
        """Start a read, and return its task once the read has ended or waits for an engine."""
        with patch.object(freshness, "_await_engines", wraps=freshness._await_engines) as waiting:  # noqa: SLF001
            task = asyncio.ensure_future(read)
            await until(lambda: task.done() or waiting.called, BOUND)
        return task
