"""The log as a typed topic for Faust (`docs/kafka.md`).

Faust commits the offsets of messages that are still being processed, so an agent may miss a transition when
its process crashes. Use an observer (`App.observer`) if none may be missed.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import faust
from faust.auth import OAuthCredentials, SASLCredentials, SSLCredentials
from faust.serializers.codecs import Codec
from faust.transport.drivers.aiokafka import AIOKafkaConsumerThread, Consumer, Transport

from tidelog.log.kafka.options import KafkaSecurity
from tidelog.log.kafka.tokens import tokens_for
from tidelog_events.codec import Undecodable, UnknownVersion, decode_transition
from tidelog_events.errors import TidelogError
from tidelog_events.wire import plain

if TYPE_CHECKING:
    from collections.abc import Mapping

    import aiokafka
    from faust.types import TopicT
    from faust.types.auth import CredentialsT

    from tidelog.settings import Settings
    from tidelog_events.transitions import Transition

logger = logging.getLogger(__name__)

_SCHEME: Final = "kafka://"


class NeedsKafka(TidelogError):
    """Faust can only read from Kafka, and the log is not on Kafka."""


class TransitionCodec(Codec):
    """Parses the records of `tidelog.transitions`.

    The value is None if the record cannot be parsed, which is logged, or if this release does not know the
    type.
    """

    def _loads(self, s: bytes) -> Transition | None:
        try:
            event = decode_transition(s)
        except (Undecodable, UnknownVersion) as error:
            logger.warning("Skipped a record of the transitions: %s", error)
            return None
        return None if event is None else plain(event)

    def _dumps(self, s: object) -> bytes:
        raise TypeError(f"only engines write transitions, so the {type(s).__name__} was not written")


class _CommittedConsumerThread(AIOKafkaConsumerThread):
    """Reads only committed records. Faust does so only for apps that write in transactions."""

    def _create_worker_consumer(self, transport: Transport) -> aiokafka.AIOKafkaConsumer:
        writes_in_transactions = self.consumer.in_transaction
        self.consumer.in_transaction = True
        try:
            return super()._create_worker_consumer(transport)
        finally:
            self.consumer.in_transaction = writes_in_transactions


class _CommittedConsumer(Consumer):
    def _new_consumer_thread(self) -> AIOKafkaConsumerThread:
        return _CommittedConsumerThread(self, loop=self.loop, beacon=self.beacon)


class _CommittedTransport(Transport):
    Consumer = _CommittedConsumer


def faust_app(settings: Settings, id: str, **options: object) -> faust.App:  # noqa: A002  Faust's own name
    """Create a Faust app that reads committed records from the installation's Kafka.

    Args:
        settings: those of the installation.
        id: the id of the Faust app. It is its consumer group, and the prefix of the topics that it creates.
        options: settings of `faust.App`. They override the defaults.

    Raises:
        NeedsKafka: the log is not on Kafka.
    """
    kafka = settings.kafka
    if kafka is None:
        raise NeedsKafka(
            f"Faust can only read from Kafka, and the log is {settings.log}. Set TIDELOG_LOG=kafka://host:port"
        )
    brokers = [f"{_SCHEME}{address}" for address in settings.log.removeprefix(_SCHEME).split(",")]
    defaults: Mapping[str, object] = {
        "broker": brokers,
        "broker_credentials": _credentials(kafka.security),
        "topic_replication_factor": kafka.replication.factor or 1,
        "topic_disable_leader": True,
        "web_enabled": False,
        "store": "memory://",
    }
    app = faust.App(id, **{**defaults, **options})  # type: ignore[arg-type]  # Faust checks its own settings
    app.transport = _CommittedTransport(app.conf.broker_consumer, app)
    return app


def transition_topic(app: faust.App, settings: Settings) -> TopicT:
    """The topic `tidelog.transitions` in a Faust app.

    The values are transitions, or None for records that this release cannot read. The keys are ids of jobs or
    schedules, or queues, as bytes.
    """
    return app.topic(
        settings.topics.transitions,
        key_type=bytes,
        key_serializer="raw",
        value_serializer=TransitionCodec(),
        allow_empty=True,
    )


def _credentials(security: KafkaSecurity) -> CredentialsT | None:
    context = security.ssl_context()
    if (tokens := tokens_for(security)) is not None:
        return OAuthCredentials(oauth_cb=tokens, ssl_context=context)
    if security.uses_sasl:
        return SASLCredentials(
            username=security.username,
            password=security.password,
            mechanism=security.mechanism,
            ssl_context=context,
        )
    return None if context is None else SSLCredentials(context)
