"""Counts the jobs that claims have got beyond their slots. No event says so by itself."""

from collections import Counter

import orjson

from tidelog.log.port import TopicPartition
from tidelog.log.scan import scan
from tidelog_events.codec import values_in


class PrefetchCount:
    def __init__(self):
        self._slots, self._leases = {}, Counter()

    def take(self, message):
        """Take a command or an event. A claim must come before its leases."""
        if message["type"] == "claim" and message.get("prefetch"):
            self._slots[message["command_id"]] = message.get("max_jobs", 1)
        elif message["type"] == "leased" and message["cause_command_id"] in self._slots:
            self._leases[message["cause_command_id"], message["at"], message["queue"]] += 1

    @property
    def by_queue(self):
        counts = Counter()
        for (claim, _, queue), leases in self._leases.items():
            counts[queue] += max(leases - self._slots[claim], 0)
        return +counts


async def prefetched_in(log, topics):
    count = PrefetchCount()
    for topic in topics.commands, topics.transitions:
        for partition in range(await log.partitions(topic)):
            source = TopicPartition(topic, partition)
            async for records, _ in scan(log, source, await log.end_offset(source)):
                for value in (value for record in records for value in values_in(record.value)):
                    count.take(orjson.loads(value))
    return count.by_queue
