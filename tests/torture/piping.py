"""A source and a sink under torture. confluent-kafka writes the inputs and reads the outputs."""

import asyncio
import logging
import random
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager
from typing import Final

from confluent_kafka import Consumer, Message, Producer, TopicPartition
from tests.torture.jobs import is_poison, parts_of, piped_topics

from tidelog.log.port import Log, TopicSpec

_PARTITIONS: Final = 3
_KEYS: Final = (*(b"key-%d" % number for number in range(12)), b"\xff\x00", b"")
_QUIET: Final = logging.getLogger("tests.torture.librdkafka")
_QUIET.propagate = False
_QUIET.addHandler(logging.NullHandler())

Position = tuple[int, int, bytes | None]
"""The partition and the offset of an input, and a value that was written for it."""


class Pipe:
    """The topics of a run."""

    def __init__(self, bootstrap: str, prefix: str) -> None:
        self._options = {"bootstrap.servers": bootstrap, "logger": _QUIET}
        self._inputs, self._outputs, self._failed = piped_topics(prefix)

    async def create(self, log: Log) -> None:
        await log.create_topics(
            [TopicSpec(topic, _PARTITIONS) for topic in (self._inputs, self._outputs, self._failed)]
        )

    @asynccontextmanager
    async def feeding(self, seed: int, rate: float, seconds: float) -> AsyncIterator[None]:
        """Write records during the block, then wait up to `seconds` until the broker has all."""
        # librdkafka's own partitioner spreads the empty key over all partitions, so it would have no order.
        producer = Producer({**self._options, "enable.idempotence": True, "partitioner": "murmur2"})
        choose = random.Random(seed)  # noqa: S311  not a secret

        async def feed() -> None:
            for number in range(10**9):
                text = b"%d" % number
                producer.produce(self._inputs, text, choose.choice(_KEYS), headers={"number": text})
                producer.poll(0)
                await asyncio.sleep(choose.expovariate(rate))

        feeding = asyncio.create_task(feed())
        try:
            yield
        finally:
            feeding.cancel()
            await asyncio.to_thread(producer.flush, seconds)

    async def wait_for_outputs(self, seconds: float) -> None:
        """Wait until all outputs and dead letters are there, or the time is up."""
        deadline = time.monotonic() + seconds
        for topic, wanted in self._wanted(await asyncio.to_thread(self._read, self._inputs)).items():
            while time.monotonic() < deadline:
                if len(await asyncio.to_thread(self._read, topic)) >= len(wanted):
                    break
                await asyncio.sleep(1.0)

    def check(self) -> tuple[int, list[str]]:
        """The number of inputs, and the broken rules. No process may run any more."""
        inputs, broken = self._read(self._inputs), []
        for topic, wanted in self._wanted(inputs).items():
            found = [(each.key(), _position_in(each)) for each in self._read(topic)]
            broken += [f"{topic}: {difference}" for difference in differences(wanted, found)]
        return len(inputs), broken

    def _wanted(self, inputs: list[Message]) -> dict[str, list[tuple[bytes, Position]]]:
        wanted = {self._outputs: [], self._failed: []}
        for each in inputs:
            number = int(each.value())
            topic, values = (
                (self._failed, [each.value()]) if is_poison(number) else (self._outputs, parts_of(number))
            )
            wanted[topic] += [(each.key(), (each.partition(), each.offset(), value)) for value in values]
        return wanted

    def _read(self, topic: str) -> list[Message]:
        options = {"group.id": "unused", "enable.partition.eof": True, "isolation.level": "read_committed"}
        consumer = Consumer({**self._options, **options, "enable.auto.commit": False})
        consumer.assign([TopicPartition(topic, number, 0) for number in range(_PARTITIONS)])
        found, ended = [], set()
        try:
            while len(ended) < _PARTITIONS:
                message = consumer.poll(60.0)
                assert message is not None, f"{topic} cannot be read"
                if message.error() is None:
                    found.append(message)
                else:
                    ended.add(message.partition())
        finally:
            consumer.close()
        return found


def differences(
    inputs: Iterable[tuple[bytes, Position]], outputs: Iterable[tuple[bytes, Position]]
) -> Iterator[str]:
    """Each record that an input leads to must be written once, with its key, in the order of that key."""
    by_key: defaultdict[bytes, tuple[list[Position], list[Position]]] = defaultdict(lambda: ([], []))
    for side, records in enumerate((inputs, outputs)):
        for key, position in records:
            by_key[key][side].append(position)
    for key, (wanted, found) in by_key.items():
        if found != wanted:
            same = next(
                (n for n, pair in enumerate(zip(wanted, found, strict=False)) if pair[0] != pair[1]), None
            )
            where = "at the end" if same is None else f"at {wanted[same]}, which has {found[same]}"
            yield f"the key {key!r} has {len(found)} of {len(wanted)} records. They differ {where}"


def _position_in(message: Message) -> Position:
    _, partition, offset, _ = dict(message.headers())["tidelog-job-id"].split(b":")
    return int(partition), int(offset), message.value()
