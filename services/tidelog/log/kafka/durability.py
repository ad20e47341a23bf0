"""Corrects the settings of existing topics with which an installation would lose or stop jobs.

It changes only a value that equals the default, and takes any other for an operator's choice. If the cluster
refuses, jobs can still run, so that is a warning, which `tidelog doctor` repeats.
"""

from collections.abc import Sequence

from aiokafka.client import CoordinationType

from tidelog.log.kafka.admin import KafkaAdmin
from tidelog.log.kafka.connection import logger
from tidelog.log.kafka.topic_configs import FLUSH, RETENTION
from tidelog.log.port import LogError, TopicDescription, TopicSpec
from tidelog.log.topics import INPUT_RETENTIONS, KAFKA_TOPICS, NEVER_FLUSH, milliseconds
from tidelog.util.clock import gather


async def make_durable(admin: KafkaAdmin, specs: Sequence[TopicSpec]) -> None:
    """Do nothing unless the specs, whose topics exist, are those of an installation."""
    inputs = {spec.name: spec for spec in specs if spec.is_input}
    if not inputs:
        return
    found = await admin.describe_topics(list(inputs))
    for name, topic in found.items():
        if topic.retention_seconds == inputs[name].retention_seconds:
            await _keep_longer(admin, name)
    if found and not any(topic.is_unflushed for topic in found.values()):
        await _flush_kafka_topics(admin, next(iter(found.values())))


async def _keep_longer(admin: KafkaAdmin, topic: str) -> None:
    choices = [{RETENTION: str(milliseconds(seconds))} for seconds in INPUT_RETENTIONS]
    try:
        await admin.configure(topic, RETENTION, choices)
    except LogError as error:
        logger.warning("Jobs are lost if no engine runs for a week. %s", error)
    else:  # an operator may have chosen the week, or a tool may set it again
        logger.warning(
            "Raised the retention of %s, so that jobs can wait more than a week for an engine. Engines delete"
            " what they have decided after a week (docs/protocol/log.md#when-records-expire).",
            topic,
        )


async def _flush_kafka_topics(admin: KafkaAdmin, ours: TopicDescription) -> None:
    """Make Kafka's state of transactions as durable as our topics.

    A coordinator that loses its newest records forgets transactions that our topics still have open, and
    nothing ever ends them. It also forgets which writers it has fenced. A sink's transactions include its
    offsets, so the topic of offsets must flush too.
    """
    try:
        found = await admin.describe_topics(KAFKA_TOPICS)
        if len(found) < len(KAFKA_TOPICS) and ours.has_one_replica:
            kinds = CoordinationType.TRANSACTION, CoordinationType.GROUP
            await gather(admin.start_coordinator(kind, ours.name) for kind in kinds)
            found = await admin.describe_topics(KAFKA_TOPICS)
        for name, topic in found.items():
            if topic.replicas and topic.is_unflushed and topic.replicas.flush_messages == NEVER_FLUSH:
                await admin.configure(name, FLUSH, [{FLUSH: "1"}])
                logger.info("%s has one replica, so it got %s=1 to survive a power failure.", name, FLUSH)
    except LogError as error:
        if ours.has_one_replica:  # managed services hide these topics, and replicate them
            logger.warning(
                "A power failure may stop queues, unless the broker has log.flush.interval.messages=1, or %s"
                " have %s=1. Tidelog could not see to that: %s",
                *(" and ".join(KAFKA_TOPICS), FLUSH, error),
            )
