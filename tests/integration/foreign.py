"""Clients that are not Tidelog's: librdkafka, JSON and docs/guarantees.md.

Nothing of Tidelog is imported here. So what works here works in any language.
"""

import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Self, TypeAlias
from uuid import uuid4

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from jsonschema import Draft202012Validator, FormatChecker

SECONDS = 60.0
"""The timeout of every wait here. All of them take much less, even if the roles are still starting."""

_POLL_SECONDS: Final = 0.1
_SCHEMAS: Final = Path(__file__).parents[2] / "docs" / "schemas"

Json: TypeAlias = dict[str, Any]


class TopicReader:
    """Reads all partitions of a topic, read_committed, and checks each record by the published JSON Schema.

    Attributes:
        records: what was read so far.
        values: their JSON values.
    """

    def __init__(self, brokers: str, topic: str, schema: str) -> None:
        text = (_SCHEMAS / f"{schema}.json").read_text(encoding="utf-8")
        self._schema = Draft202012Validator(json.loads(text), format_checker=FormatChecker())
        self._consumer = Consumer(
            {
                "bootstrap.servers": brokers,
                "group.id": "unused",
                "isolation.level": "read_committed",
                "enable.auto.commit": False,
                "enable.partition.eof": True,
                "fetch.wait.max.ms": 20,  # the end of a partition is reported with an empty response
            }
        )
        partitions = self._consumer.list_topics(topic, timeout=SECONDS).topics[topic].partitions
        self._consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in partitions])
        self._ends: dict[int | None, int | None] = {}
        self.records: list[Message] = []
        self.values: list[Json] = []

    def first(self, **fields: object) -> Json:
        """Read until there is a value with these fields, and return the first one."""
        deadline = time.monotonic() + SECONDS
        while (found := next(iter(self.all(**fields)), None)) is None:
            assert time.monotonic() < deadline, (fields, self.values[-20:])
            self._read()
        return found

    def all(self, **fields: object) -> list[Json]:
        """The values so far that have these fields."""
        return [value for value in self.values if fields.items() <= value.items()]

    def read_to_end(self) -> None:
        """Read everything that the topic has now."""
        ends = {
            tp.partition: self._consumer.get_watermark_offsets(tp, timeout=SECONDS, cached=False)[1]
            for tp in self._consumer.assignment()
        }
        deadline = time.monotonic() + SECONDS
        while not all((self._ends.get(number) or 0) >= end for number, end in ends.items()):
            assert time.monotonic() < deadline, (ends, self._ends)
            self._read()

    def _read(self) -> None:
        message = self._consumer.poll(_POLL_SECONDS)
        if message is None:
            return
        error = message.error()
        if error is None:
            value = json.loads(message.value() or b"")
            self._schema.validate(value)
            self.records.append(message)
            self.values.append(value)
        elif error.code() == KafkaError._PARTITION_EOF:  # noqa: SLF001 - librdkafka's own code has that name
            self._ends[message.partition()] = message.offset()
        else:
            raise KafkaException(error)

    def close(self) -> None:
        """Close the connections."""
        self._consumer.close()


class CommandSender:
    """Sends commands, and reads the replies.

    Args:
        brokers: `host:port`.
        prefix: the prefix of the topics.
        options: for librdkafka, such as the partitioner.
    """

    def __init__(self, brokers: str, prefix: str, **options: str) -> None:
        self.client_id = f"foreign-{uuid4().hex}"
        self._producer = Producer({"bootstrap.servers": brokers, **options})
        self._topic = f"{prefix}.commands"
        self.replies = TopicReader(brokers, f"{prefix}.replies", "replies")

    def send(
        self, command: Mapping[str, object], *, key: str, partition: int = -1, timestamp: int = 0
    ) -> int:
        """Send a command, and return its partition. By default the partitioner chooses it.

        `timestamp` is in milliseconds since 1970, and by default now.
        """
        delivered: list[int | None] = []

        def on_delivery(error: KafkaError | None, message: Message) -> None:
            if error is not None:
                raise KafkaException(error)
            delivered.append(message.partition())

        value = json.dumps({"reply_to": self.client_id, **command}).encode()
        self._producer.produce(
            self._topic, value, key.encode(), partition, on_delivery=on_delivery, timestamp=timestamp
        )
        assert self._producer.flush(SECONDS) == 0
        [landed] = delivered
        assert landed is not None
        return landed

    def request(self, queue: str, /, **command: object) -> Json:
        """Send a command, and return the reply."""
        command_id = uuid4().hex
        self.send({"command_id": command_id, **command}, key=queue)
        return self.replies.first(command_id=command_id)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.replies.close()


class ForeignWorker:
    """Claims, renews and reports jobs (docs/protocol/commands.md)."""

    def __init__(self, sender: CommandSender, worker_id: str | None = None) -> None:
        self.worker_id = worker_id or f"foreign-{uuid4().hex}"
        self._sender = sender

    def claim(self, queue: str, **fields: object) -> Json:
        """Wait for one job, and return the grant."""
        reply = self._request(queue, type="claim", queue=queue, wait_seconds=30, **fields)
        [job] = reply["jobs"]
        return dict(job)

    def heartbeat(self, job: Json) -> Json:
        """Renew a lease, and return its row of the reply."""
        [row] = self._request(job["queue"], type="heartbeat", leases=[_lease(job)])["leases"]
        return dict(row)

    def report(self, job: Json, outcome: str, **fields: object) -> str:
        """Report an outcome, and return the result."""
        outcomes = [{**_lease(job), "outcome": outcome, **fields}]
        [result] = self._request(job["queue"], type="report", outcomes=outcomes)["results"]
        return str(result)

    def _request(self, key: str, **command: object) -> Json:
        command_id = uuid4().hex
        self._sender.send({**command, "worker_id": self.worker_id, "command_id": command_id}, key=key)
        return self._sender.replies.first(command_id=command_id)


def _lease(job: Json) -> Json:
    return {name: job[name] for name in ("job_id", "attempt", "lease")}
