"""Connections to Kafka, and an installation on it."""

from tests.admin.doctor.conftest import on_kafka
from tests.log.kafka.conftest import cluster, kafka_admin, log, topics

__all__ = ["cluster", "kafka_admin", "log", "on_kafka", "topics"]
