"""Opens the sources and sinks of an application."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

from tidelog.client.lazy_projection import LazyProjection
from tidelog.client.sending.encoding import open_codec
from tidelog.handler.signature import DefinitionError
from tidelog.log.kafka.options import KAFKA_SCHEME
from tidelog.metrics.probes import log_responds, probed
from tidelog.roles.observer.topics.consumer import JobTopics, TopicConsumer
from tidelog.roles.observer.topics.dead_letter_sink import DeadLetterSink
from tidelog.roles.observer.topics.sink import SinkConsumer
from tidelog.roles.observer.topics.source import SourceConsumer
from tidelog.runtime.connections import open_log
from tidelog.runtime.roles import Role, require_topics
from tidelog.topics.groups import SINK, SOURCE, dead_letters_id, group_id
from tidelog.util.redaction import WithoutMessages
from tidelog_events.errors import TidelogError
from tidelog_projections.projection import Projection

if TYPE_CHECKING:
    from tidelog.app import App
    from tidelog.handler.definitions import AnyJobDefinition


def sources_and_sinks(app: App) -> dict[str, AnyJobDefinition]:
    """The job type of each source and sink, by its id among the observers."""
    return {observer_id: job for job in app.registry for observer_id in _topics_of(job)}


def _topics_of(job: AnyJobDefinition) -> dict[str, str]:
    topics = {} if job.sink is None else {group_id(SINK, job.wire_name): job.sink.topic}
    if job.source is not None:
        if job.source.dead_letter_topic is not None:
            topics[dead_letters_id(job.wire_name)] = job.source.dead_letter_topic
        topics[group_id(SOURCE, job.wire_name)] = job.source.topic
    return topics


def check_all_can_run(app: App) -> None:
    """Call this before creating an installation. A log in Postgres would have to be moved afterwards."""
    for observer_id, job in sources_and_sinks(app).items():
        check_can_run(app, observer_id, job)


def check_can_run(app: App, observer_id: str, job: AnyJobDefinition) -> None:
    """Raise `DefinitionError` if a source or a sink does not fit the installation."""
    settings, topic = app.settings, _topics_of(job)[observer_id]
    if not settings.log.startswith(KAFKA_SCHEME):
        raise DefinitionError(
            f"{observer_id} needs the log in Kafka, but it is in Postgres. Set "
            "TIDELOG_LOG=kafka://HOST:PORT, or try the job with `tidelog.testing.Harness`."
        )
    if topic in {spec.name for spec in settings.topics.specs()}:
        raise DefinitionError(f"{observer_id} names {topic}, which is Tidelog's own. Use an observer.")


@asynccontextmanager
async def open_source_or_sink(
    app: App, observer_id: str, job: AnyJobDefinition, *, metrics_enabled: bool
) -> AsyncIterator[Role]:
    """Open a source or a sink. A new one has its start when this returns, if its topic is available."""
    settings = app.settings
    async with AsyncExitStack() as stack:
        log = await stack.enter_async_context(open_log(settings))
        await require_topics(log, settings)
        codec = await stack.enter_async_context(open_codec(app.encryption, settings))
        redact = app.registry.redact if codec.key is None else WithoutMessages(app.registry.redact)
        using = JobTopics(job, log, settings.topics, codec, redact, metrics_enabled)
        sinks: list[TopicConsumer] = [] if job.sink is None else [SinkConsumer(using, job.sink)]
        if job.source is not None and job.source.dead_letter_topic is not None:
            sinks.append(DeadLetterSink(using, job.source.dead_letter_topic))
        consumer = next((each for each in sinks if each.observer_id == observer_id), None)
        if job.source is not None and observer_id.startswith(SOURCE):
            postgres = LazyProjection(partial(Projection.connect, settings.postgres, max_connections=1))
            stack.push_async_callback(postgres.close)
            consumer = SourceConsumer(using, job.source, postgres, sinks)
        assert consumer is not None  # noqa: S101  `sources_and_sinks` has named it
        with suppress(TidelogError):  # it retries when it runs, and must not delay the others
            await consumer.prepare()
        if metrics_enabled:
            from tidelog.metrics.serving import reading

            stack.enter_context(reading(consumer.metrics.read))
            await stack.enter_async_context(probed(observer_id, partial(log_responds, log, settings.topics)))
        yield consumer.run
