"""The log as a typed topic for Faust (`docs/kafka.md`)."""

from __future__ import annotations  # `inspect.signature` would fail at the imports for type checkers

import logging
from typing import TYPE_CHECKING, Any

import click
import faust
from faust.auth import OAuthCredentials, SASLCredentials, SSLCredentials
from faust.serializers.codecs import Codec

from tidelog.log.kafka.options import DEFAULT_REPLICATION, IDLE_MS, KAFKA_SCHEME, KafkaSecurity
from tidelog.log.kafka.tls import reloading_context
from tidelog.log.kafka.tokens import tokens_for
from tidelog.log.kafka.versions import check_aiokafka
from tidelog.values.rows import completed
from tidelog_events.codec import Undecodable, UnknownVersion, decode_transition
from tidelog_events.errors import TidelogError
from tidelog_events.wire import plain

check_aiokafka()

from tidelog.observer.faust_transport import CountingConsumer, CountingTransport  # noqa: E402

if TYPE_CHECKING:
    from faust.types import TopicT
    from faust.types.auth import CredentialsT

    from tidelog.settings import Settings
    from tidelog_events.transitions import Transition

logger = logging.getLogger(__name__)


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
        return None if event is None else completed(plain(event))

    def _dumps(self, s: object) -> bytes:
        raise TypeError(f"only engines write transitions, so the {type(s).__name__} was not written")


class _StreamApp(faust.App):
    has_pages: bool | None = None

    def worker_init_post_autodiscover(self) -> None:
        if self.has_pages is None:  # before this hook, only a page or a blueprint makes Faust create `web`
            self.has_pages = "web" in vars(self) or self._web_server_service is not None
        super().worker_init_post_autodiscover()

    async def _stop_consumer(self) -> None:
        # Faust discards the records that wait for an agent, even if another agent has processed them.
        if isinstance(self._consumer, CountingConsumer) and self._consumer.started:
            await self._consumer.finish()
        await super()._stop_consumer()


class _WorkerWithoutWeb(faust.Worker):
    """Serves HTTP only on request. `faust worker` replaces `web_enabled` with the default of its option."""

    def __init__(self, app: _StreamApp, *services: Any, **options: Any) -> None:
        command = click.get_current_context(silent=True)
        if command is not None and "with_web" in command.params and not app.has_pages:
            sources = {command.get_parameter_source(name) for name in command.params if "web" in name}
            if sources == {click.core.ParameterSource.DEFAULT}:
                app.conf.web_enabled = False
        super().__init__(app, *services, **options)


def faust_app(settings: Settings, id: str, **options: object) -> faust.App:  # noqa: A002  Faust's own name
    """Create a Faust app that reads committed records from the installation's Kafka.

    After a clean stop it repeats no event, and after a crash it misses none.

    Args:
        settings: the installation's settings.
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
    brokers = [f"{KAFKA_SCHEME}{address}" for address in settings.log.removeprefix(KAFKA_SCHEME).split(",")]
    defaults: dict[str, object] = {
        "broker": brokers,
        "broker_credentials": _credentials(kafka.security),
        "consumer_connections_max_idle_ms": IDLE_MS,
        "producer_connections_max_idle_ms": IDLE_MS,
        "topic_replication_factor": kafka.replication.factor or DEFAULT_REPLICATION,
        "topic_disable_leader": True,
        "web_enabled": False,
        "store": "memory://",
    }
    if not any(name.startswith("web") and value for name, value in options.items()):
        defaults["Worker"] = _WorkerWithoutWeb
    app = _StreamApp(id, **{**defaults, **options})  # type: ignore[arg-type]  # Faust checks its own settings
    replication = None if "topic_replication_factor" in options else kafka.replication
    app.transport = CountingTransport(app.conf.broker_consumer, app, settings.topics.transitions, replication)
    return app


def transition_topic(app: faust.App, settings: Settings) -> TopicT:
    """The topic `tidelog.transitions` in a Faust app.

    The values are transitions, or None for records that this release cannot read. The keys are ids of jobs or
    schedules, queues, or `@roster`, as bytes. The events with the key `@roster` may have no `queue`.
    """
    return app.topic(
        settings.topics.transitions,
        key_type=bytes,
        key_serializer="raw",
        value_serializer=TransitionCodec(),
        allow_empty=True,
    )


def _credentials(security: KafkaSecurity) -> CredentialsT | None:
    context = reloading_context(security)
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
