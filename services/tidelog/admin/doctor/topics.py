"""The topics: their settings and replicas, their growth, and the records that were rejected."""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from tidelog.admin.doctor.findings import CheckContext, Finding, Health
from tidelog.inspection.lag import LOG_TIMEOUT
from tidelog.inspection.lost_ends import check_ends
from tidelog.inspection.origin import ForeignState, check_not_lost, check_origins
from tidelog.log.kafka.options import WrongKafkaOptions
from tidelog.log.port import Isolation, Log, LogError, Record, TopicDescription, TopicPartition, TopicSpec
from tidelog.log.tail import newest_records
from tidelog.log.topics import KAFKA_TOPICS, PARTITIONS_ADVICE, TopicDifference, TopicSetting, compare_topic
from tidelog.util.clock import gather
from tidelog.util.formatting import byte_size, listed, plural, seconds
from tidelog.util.shell import suggest_words
from tidelog.util.together import meanwhile
from tidelog_events.instants import SECOND, Instant, format_instant
from tidelog_projections.read.inspection import Inspection

TOPICS: Final = "topics"
GROWTH: Final = "growth"
REJECTS: Final = "rejects"
_MAX_COUNTED: Final = 1_000
_READ_SECONDS: Final = 1.0
_REASON_CHARS: Final = 200

_ALTER: Final = "For each topic, run {alter}."
_KAFKA_CONFIGS: Final = ("kafka-configs.sh", "--bootstrap-server", "BROKER", "--alter", "--topic", "TOPIC")

# `{place}` is where the setting is changed.
_MEANING: Final[Mapping[TopicSetting, tuple[Health, str]]] = {
    TopicSetting.PARTITIONS: (Health.ERROR, PARTITIONS_ADVICE),
    TopicSetting.CLEANUP: (
        Health.ERROR,
        (
            "The log deletes records that Tidelog needs, or keeps them permanently. Correct the policy "
            "{place}."
        ),
    ),
    TopicSetting.RETENTION: (
        Health.WARNING,
        (
            "The log may delete records before they are processed. Raise the retention {place}. If a policy"
            " forbids that, let no reader of this topic fall that far behind."
        ),
    ),
    TopicSetting.RETENTION_BYTES: (
        Health.WARNING,
        f"A partition of that size deletes its oldest records, even if they are not processed yet. {_ALTER}",
    ),
    TopicSetting.TOMBSTONES: (
        Health.WARNING,
        f"An engine that takes over a partition may miss deletions, and bring deleted jobs back. {_ALTER}",
    ),
    TopicSetting.UNCLEAN_ELECTION: (
        Health.WARNING,
        f"A replica that is behind may become the leader, and acknowledged jobs are then lost. {_ALTER}",
    ),
    TopicSetting.FLUSH: (
        Health.WARNING,
        f"With one replica and no flush, a power failure may lose acknowledged jobs. {_ALTER}",
    ),
    TopicSetting.REPLICATION: (
        Health.WARNING,
        "Losing a broker may lose records. Raise the replication factor with kafka-reassign-partitions.",
    ),
    TopicSetting.MIN_INSYNC: (
        Health.WARNING,
        "Losing a broker may lose acknowledged records. Raise min.insync.replicas {place}.",
    ),
}
_DAY: Final = 86_400.0
_DAYS_OF_MONTH: Final = 30


async def check_topics(context: CheckContext) -> list[Finding]:
    """Compare the topics with those that `tidelog init` creates."""
    found = await context.log.describe_topics([spec.name for spec in context.topics.specs()])
    specs = context.topics.specs_beside(found, context.partitions)
    is_readable = not any(topic.replicas and topic.replicas.leaderless for topic in found.values())
    losses: list[Finding] = []
    if is_readable and found.keys() >= set(context.topics.partitioned):
        try:
            async with (
                meanwhile(check_not_lost(context.log, context.topics)) as second,
                meanwhile(_check_losses(context, found)) as third,
            ):
                await check_origins(context.log, context.topics)
                await second
                losses = await third
        except ForeignState as error:
            title = "engines cannot use the state"
            return [Finding(TOPICS, Health.ERROR, error.cause, error.advice, title=title)]
    if is_readable and (grown := await _check_replies(context, found.get(context.topics.replies))):
        return [*losses, grown]
    unsafe = await _check_kafka_topics(context.log, found)
    replication = None
    if context.replication is not None:
        try:
            replication = context.replication.for_brokers((await context.log.describe()).brokers)
        except WrongKafkaOptions as error:
            advice = (
                "Start the missing brokers, or correct TIDELOG_KAFKA_REPLICATION_FACTOR and "
                "TIDELOG_KAFKA_MIN_INSYNC_REPLICAS."
            )
            warning = Finding(TOPICS, Health.WARNING, str(error), advice)
            return [*losses, *judge_topics(specs, found, None), *unsafe, warning]
    return [*losses, *judge_topics(specs, found, replication), *unsafe]


async def _check_kafka_topics(log: Log, ours: Mapping[str, TopicDescription]) -> list[Finding]:
    """Whether Kafka's own state of transactions survives a power failure."""
    if not log.is_shared:
        return []
    alter = suggest_words(*_KAFKA_CONFIGS, "--add-config", f"{TopicSetting.FLUSH.value}=1")
    remedy = _ALTER.format(alter=alter)
    advice = f"After a power failure, Kafka may never end a transaction, and queues stop. {remedy}"
    try:
        found = await log.describe_topics(KAFKA_TOPICS)
    except LogError as error:
        if not any(topic.has_one_replica for topic in ours.values()):
            return []  # managed services hide these topics, and replicate them
        if not error.is_denied:
            raise
        message = f"this user may not see whether {' and '.join(KAFKA_TOPICS)} flush each write"
        return [
            Finding(TOPICS, Health.WARNING, message, f"{advice} This check needs DescribeConfigs on them.")
        ]
    names = [name for name, topic in found.items() if topic.is_unflushed]
    message = "; ".join(f"{name} has one replica, and does not flush each write" for name in names)
    return [Finding(TOPICS, Health.WARNING, message, advice)] if names else []


async def _check_losses(context: CheckContext, found: Mapping[str, TopicDescription]) -> list[Finding]:
    """The losses that engines have noticed. Raises `ForeignState` for one that stops them."""
    if not context.log.is_shared:
        return []
    count = min(found[name].partitions for name in context.topics.partitioned)
    return [
        Finding(
            TOPICS,
            Health.ERROR,
            f"{format_instant(Instant(loss.at))}: {loss.what}",
            loss.advice,
            title="lost records",
            lost_at=Instant(loss.at),
        )
        for notes in (await check_ends(context.log, context.topics, range(count))).values()
        for loss in notes.losses
    ]


async def _check_replies(context: CheckContext, replies: TopicDescription | None) -> Finding | None:
    """Notice partitions that were added since the last engine started: it wrote a `hello` to all it knew."""
    if replies is None:
        return None
    first, last = (TopicPartition(replies.name, number) for number in (0, replies.partitions - 1))
    if not await context.log.end_offset(first) or await context.log.end_offset(last, Isolation.UNCOMMITTED):
        return None
    return Finding(
        TOPICS,
        Health.ERROR,
        f"{replies.name} has got more partitions since the engines started",
        "Processes that started before and after that miss each other's replies. Restart all engines, "
        "workers and clients.",
    )


def judge_topics(
    specs: Sequence[TopicSpec], found: Mapping[str, TopicDescription], replication: tuple[int, int] | None
) -> list[Finding]:
    """One finding for each problem, or one that there is none."""
    findings: list[Finding] = []
    if missing := [spec.name for spec in specs if spec.name not in found]:
        findings.append(
            Finding(
                TOPICS,
                Health.ERROR,
                f"missing topics: {', '.join(missing)}",
                "If they have other names, set TIDELOG_PREFIX. If Kafka has lost them, run `tidelog restore`"
                " (docs/runbooks/kafka-was-lost.md). Otherwise create them: `tidelog init`, with `--anew` if"
                " they have existed before.",
            )
        )
    wrong = [
        difference
        for spec in specs
        if spec.name in found
        for difference in compare_topic(spec, found[spec.name], replication)
    ]
    is_kafka = any(topic.replicas is not None for topic in found.values())
    findings += _by_setting(wrong, "with kafka-configs" if is_kafka else "in the table tidelog_log.topics")
    for topic in found.values():
        findings += _replicas(topic)
    return findings or [
        Finding(TOPICS, Health.OK, f"all {plural(len(specs), 'topic')} have the right settings")
    ]


def _by_setting(wrong: Sequence[TopicDifference], place: str) -> Iterator[Finding]:
    """One finding for all topics with the same problem."""
    for setting, (health, advice) in _MEANING.items():
        those = [difference for difference in wrong if difference.setting is setting]
        if those:
            alter = suggest_words(*_KAFKA_CONFIGS, "--add-config", f"{setting.value}={those[0].wanted}")
            remedy = advice.format(place=place, setting=setting.value, wanted=those[0].wanted, alter=alter)
            yield Finding(TOPICS, health, "; ".join(map(str, those)), remedy)


def _replicas(topic: TopicDescription) -> Iterator[Finding]:
    replicas = topic.replicas
    if replicas is None:
        return
    if replicas.leaderless:
        yield Finding(
            TOPICS,
            Health.ERROR,
            f"{topic.name}: {listed(replicas.leaderless)} cannot be read or written, without a leader",
            "Start the brokers that hold its replicas.",
        )
    elif replicas.below_min_insync:
        yield Finding(
            TOPICS,
            Health.ERROR,
            f"{topic.name}: {listed(replicas.below_min_insync)} cannot be written, with fewer than "
            f"{replicas.min_insync} replicas in sync",
            "Start the brokers that hold the other replicas.",
        )
    elif replicas.missing_copies:
        yield Finding(
            TOPICS,
            Health.WARNING,
            f"{topic.name}: {listed(replicas.missing_copies)} under-replicated",
            "Check that all brokers run. One that has just started needs time to catch up.",
        )
    if not replicas.takes_largest:
        yield Finding(
            TOPICS,
            Health.ERROR,
            f"{topic.name}: max.message.bytes is too small for Tidelog's records",
            "Set it to 1048588, Kafka's default, or more.",
        )


async def check_growth(context: CheckContext) -> list[Finding]:
    """The size of `transitions`, and the part of it that is from the last day."""
    log, topic = context.log, context.topics.transitions
    tps = await context.partitions_of(topic)
    retention = (await log.describe_topics([topic]))[topic].retention_seconds
    sizes = await log.partition_bytes(topic)
    if sizes is None:
        return [Finding(GROWTH, Health.OK, f"{topic} keeps events {_kept(retention)}; its size is unknown")]
    since = context.clock() / SECOND - _DAY
    shares = await gather(_share_since(log, tp, since) for tp in tps)
    recent = sum(size * share for size, share in zip(sizes, shares, strict=True))
    return [judge_growth(topic, sum(sizes), recent, retention)]


async def _share_since(log: Log, tp: TopicPartition, since: float) -> float:
    """The fraction of a partition that was appended since a time, assuming records of equal size."""
    start, first, end = await log.start_offset(tp), await log.offset_at(tp, since), await log.end_offset(tp)
    return (end - first) / (end - start) if end > start else 0.0


def judge_growth(topic: str, size: float, recent: float, retention: float | None) -> Finding:
    """Report the growth. It never warns, since the disk's size is unknown. `recent` is one day's bytes."""
    message = (
        f"{topic} has about {byte_size(size)}, {byte_size(recent)} of them from the last 24 h, and keeps "
        f"events {_kept(retention)}"
    )
    if retention is not None:
        steady = recent * max(retention / _DAY, 1)
        return Finding(GROWTH, Health.OK, f"{message}: at this rate {byte_size(steady)} in all")
    monthly = f"{message}: at this rate {byte_size(recent * _DAYS_OF_MONTH)} more each month"
    return Finding(GROWTH, Health.OK, monthly, "To limit that: `tidelog retention 90d`.")


def _kept(retention: float | None) -> str:
    """A retention in words: `for 90 d` or `forever`."""
    return "forever" if retention is None else f"for {seconds(retention)}"


async def check_rejects(context: CheckContext) -> list[Finding]:
    """Records on the commands topic that are not commands, and events that Postgres could not store."""
    topic = context.topics.rejects
    newest = await newest_records(context.log, await context.partitions_of(topic), timeout=LOG_TIMEOUT)
    count = sum(await gather(_count(context, tp, record.offset + 1) for tp, record in newest.items()))
    findings = [judge_rejected_commands(topic, count, list(newest.values()))]
    if context.postgres is not None:
        findings.append(judge_rejected_events(context.postgres))
    return findings


async def _count(context: CheckContext, tp: TopicPartition, end: int) -> int:
    """How many records there are before `end`, up to `_MAX_COUNTED`."""
    reader = await context.log.reader({tp: await context.log.start_offset(tp)})
    deadline = time.monotonic() + LOG_TIMEOUT
    count = 0
    try:
        while reader.position(tp) < end and count < _MAX_COUNTED and time.monotonic() < deadline:
            count += len(await reader.read(max_records=_MAX_COUNTED, timeout=_READ_SECONDS))
    finally:
        await reader.close()
    return count


def judge_rejected_commands(topic: str, count: int, newest: list[Record]) -> Finding:
    """Records that engines rejected."""
    if not count:
        return Finding(REJECTS, Health.OK, "no invalid commands")
    more = " or more" if count >= _MAX_COUNTED else ""
    headers = {name: value.decode(errors="replace")[:_REASON_CHARS] for name, value in newest[-1].headers}
    where = ""  # a command that has waited for another partition has no place
    if "offset" in headers:
        where = f", {headers.get('topic', '?')}[{headers.get('partition', '?')}] offset {headers['offset']}"
    return Finding(
        REJECTS,
        Health.WARNING,
        f"{plural(count, 'invalid command')}{more}. The newest{where}: {headers.get('reason', '?')}",
        f"Correct the program that sent it. The original records are in {topic}, until its retention ends.",
        error=headers.get("reason"),
    )


def judge_rejected_events(postgres: Inspection) -> Finding:
    """Events that the projector rejected."""
    if not postgres.rejects:
        return Finding(REJECTS, Health.OK, "no events missing in Postgres")
    return Finding(
        REJECTS,
        Health.ERROR,
        f"Postgres could not store {plural(postgres.rejects, 'event')}. The newest: "
        f"{(postgres.newest_reject or '')[:_REASON_CHARS]}",
        "The jobs are shown without them. For details, query the table tidelog.projection_rejects.",
        error=(postgres.newest_reject or "")[:_REASON_CHARS],
        lost_at=postgres.rejected_at,
    )
