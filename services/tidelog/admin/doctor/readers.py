"""The readers of the log, and how far they are behind: Postgres, observers, and other consumer groups."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from tidelog.admin.doctor.engines import check_engine_lag, group_roles
from tidelog.admin.doctor.findings import TOPICS_RUNBOOK, CheckContext, Finding, Health, Remedy
from tidelog.admin.doctor.transactions import unless_held
from tidelog.inspection.lag import (
    LOG_TIMEOUT,
    PartitionLag,
    committed_lags,
    partition_lags,
    sequence_and_time,
)
from tidelog.inspection.mismatches import find_mismatches
from tidelog.log.port import GroupDescription, Record, TopicPartition
from tidelog.log.tail import bounds_of, newest_records
from tidelog.observer.status import ObserverStatus, observer_statuses
from tidelog.topics.groups import SINK, SOURCE, Halt
from tidelog.util.clock import gather
from tidelog.util.formatting import listed, plural
from tidelog.util.shell import suggest
from tidelog.util.together import both
from tidelog_events.identity import Partition
from tidelog_events.instants import SECOND, Instant
from tidelog_projections.errors import MISMATCH_ADVICE
from tidelog_projections.read.inspection import Inspection, SavedLoss
from tidelog_projections.tables.position import ProjectionPosition

LAG: Final = "lag"
PROJECTION: Final = "projection"
OBSERVERS: Final = "observers"
_LAG_WARNING_SECONDS: Final = 10.0
_LATE_SECONDS: Final = 60.0
_ERROR_CHARS: Final = 200


# --- Engines, and consumer groups that are not Tidelog's


@dataclass(frozen=True, slots=True)
class GroupLag:
    """How far a group is behind on all topics of Tidelog.

    Attributes:
        records: how many it has not read; an upper bound if there are gaps.
        oldest: when the first of them was written; None if unknown.
        lost: partitions in which retention has deleted the group's next record.
    """

    records: int
    oldest: Instant | None
    lost: Collection[int]


async def check_lag(context: CheckContext) -> list[Finding]:
    """The lag of the engines, and of each group on Tidelog's topics that is not a role or an observer."""
    names = [spec.name for spec in context.topics.specs()]
    engine_lag = partial(_engine_lag, context)
    checks = (
        unless_held(context, LAG, names, engine_lag),
        _group_lags(context),
        _holders_of_retention(context),
    )
    return [finding for findings in await gather(checks) for finding in findings]


async def _holders_of_retention(context: CheckContext) -> list[Finding]:
    """The readers for which a log in Postgres keeps records beyond their retention."""
    log, topics = context.log, context.topics
    held: dict[str, set[str]] = defaultdict(set)

    async def look_at(tp: TopicPartition, oldest: float) -> None:
        expired, start = await both(log.offset_at(tp, oldest), log.start_offset(tp))
        if expired > start:
            for group, offset in (await log.needed_offsets(tp)).items():
                if offset < expired:
                    held[group].add(tp.topic)

    inputs = [] if log.is_shared else [topics.commands, topics.links, topics.transitions]
    await gather(
        look_at(TopicPartition(name, number), context.clock() / SECOND - topic.retention_seconds)
        for name, topic in (await log.describe_topics(inputs)).items()
        if topic.retention_seconds is not None
        for number in range(topic.partitions)
    )
    return [_judge_holder(context, group, sorted(names)) for group, names in sorted(held.items())]


def _judge_holder(context: CheckContext, group: str, names: list[str]) -> Finding:
    advice = "Start that role, or let it catch up."
    if group.startswith(context.topics.observer_groups):
        forget = suggest("observers forget", group.removeprefix(context.topics.observer_groups))
        advice = f"Start that observer, or let it catch up. If it is not needed any more: {forget}."
    message = f"the log keeps expired records of {' and '.join(names)}, because {group} has not read them"
    return Finding(LAG, Health.WARNING, message, advice, title=f"{group} holds retention back")


async def _engine_lag(context: CheckContext) -> list[Finding]:
    return [await check_engine_lag(context, LAG)]


async def _group_lags(context: CheckContext) -> list[Finding]:
    groups = await _other_groups(context)
    tps = sorted({tp for _, committed in groups for tp in committed})
    newest = await newest_records(context.log, tps, timeout=LOG_TIMEOUT)
    now = context.clock()
    return [judge_group(group, await _lag(context, committed, newest), now) for group, committed in groups]


async def _other_groups(context: CheckContext) -> list[tuple[GroupDescription, Mapping[TopicPartition, int]]]:
    """The groups with their committed offsets on Tidelog's topics."""
    ours = {role.group for role in group_roles(context)}
    of_observers = (context.topics.observer_groups, context.topics.redrive_groups)
    topics = {spec.name for spec in context.topics.specs()}
    found: list[tuple[GroupDescription, Mapping[TopicPartition, int]]] = []
    for group in await context.log.groups(""):
        committed = {tp: offset for tp, offset in group.committed.items() if tp.topic in topics}
        if committed and group.name not in ours and not group.name.startswith(of_observers):
            found.append((group, committed))
    return found


async def _lag(
    context: CheckContext, committed: Mapping[TopicPartition, int], newest: Mapping[TopicPartition, Record]
) -> GroupLag:
    lags = await committed_lags(context.log, committed, newest)
    oldest = min((lag.oldest for lag in lags.values() if lag.oldest is not None), default=None)
    lost = [tp.partition for tp in committed if tp not in lags]
    return GroupLag(sum(lag.events for lag in lags.values()), oldest, lost)


def judge_group(group: GroupDescription, lag: GroupLag, now: Instant) -> Finding:
    """Report the lag of a group, at most as a warning: only its owner knows how much it matters."""
    seconds = 0.0 if lag.oldest is None else max(0.0, (now - lag.oldest) / SECOND)
    age = "" if lag.oldest is None else f" ({seconds:.1f} s)"
    message = f"group {group.name}: " + (
        f"{plural(lag.records, 'record')} behind{age}" if lag.records else "no lag"
    )
    if lag.lost:
        message += f", and its next records in {listed(lag.lost)} were deleted by retention"
        advice = "It has missed records. Reset its offsets with kafka-consumer-groups, or delete the group."
    elif lag.records and group.is_stable and not group.members:
        message += ", and no consumer is running"
        advice = "Start its consumers, or delete the group if it is not needed."
    elif seconds > _LATE_SECONDS:
        advice = "Check the log of its consumers. If they are only slow, start more of them."
    else:
        return Finding(LAG, Health.OK, message)
    return Finding(LAG, Health.WARNING, message, advice, title=f"The group {group.name} is behind")


# --- Postgres


async def check_projection(context: CheckContext) -> list[Finding]:
    """Compare the positions in Postgres with the log. Returns nothing without Postgres."""
    if context.postgres is None:
        return []
    comparing = partial(_compare_positions, context, context.postgres)
    findings = await unless_held(context, PROJECTION, [context.topics.transitions], comparing)
    return [*findings, *(_judge_saved(saved) for saved in context.postgres.saved_losses)]


def _judge_saved(saved: SavedLoss) -> Finding:
    return Finding(
        PROJECTION,
        Health.ERROR,
        f"the log has lost jobs or changes, and tidelog.{saved.table} has {plural(saved.rows, 'row')} about"
        " them",
        "Repair that with `tidelog enqueue-lost` and `tidelog repeat-lost`, unless this database is a copy of"
        " another installation's, which runs these jobs itself.",
        title="The log has lost jobs or changes",
        runbook="docs/runbooks/kafka-was-lost.md#restore",
        lost_at=saved.at,
    )


async def _compare_positions(context: CheckContext, postgres: Inspection) -> list[Finding]:
    log = context.log
    if postgres.positions and not await log.describe_topics([context.topics.transitions]):
        return judge_projection([], [], sorted(postgres.positions), context.clock())
    tps = await context.partitions_of(context.topics.transitions)
    positions = {tp: postgres.positions.get(Partition(tp.partition)) for tp in tps}
    marks = {tp: each.last for tp, each in positions.items() if each is not None and each.last is not None}
    newest, mismatches = await both(
        newest_records(log, tps, timeout=LOG_TIMEOUT), find_mismatches(log, marks, timeout=LOG_TIMEOUT)
    )
    offsets: dict[TopicPartition, int] = {}
    outside: list[int] = []
    for tp, (start, end) in (await bounds_of(log, tps)).items():
        position = positions[tp] or ProjectionPosition(Partition(tp.partition), next_offset=start)
        record = newest.get(tp)
        if is_outside_log(position, start, end, record):
            outside.append(tp.partition)
        else:
            offsets[tp] = position.next_offset
    lags = (await partition_lags(log, offsets, newest)).values()
    mismatched = sorted(tp.partition for tp in mismatches if tp.partition not in outside)
    return judge_projection(
        [lag for lag in lags if lag.partition not in mismatched], outside, mismatched, context.clock()
    )


def is_outside_log(position: ProjectionPosition, start: int, end: int, newest: Record | None) -> bool:
    """Whether a position cannot belong to this log, or retention has deleted the records after it."""
    if not start <= position.next_offset <= end:
        return True
    sequence, _ = sequence_and_time(newest)
    return sequence is not None and sequence < position.sequence


def judge_projection(
    lags: Collection[PartitionLag], outside: Collection[int], mismatched: Collection[int], now: Instant
) -> list[Finding]:
    """How far Postgres is behind, and whether it belongs to this log.

    Args:
        lags: the lag of each partition that is behind.
        outside: partitions in which the log does not hold the position of Postgres.
        mismatched: partitions in which the log holds another record than the one that was read last.
        now: the time on this host.
    """
    advice = f"{MISMATCH_ADVICE}."
    title = "Postgres does not match the log"
    findings: list[Finding] = []
    if mismatched:
        message = f"{listed(mismatched)}: the rows in Postgres come from another log than this one"
        findings.append(Finding(PROJECTION, Health.ERROR, message, advice, title=title))
    if outside:
        message = (
            f"{listed(outside)}: this log does not hold the next event for Postgres. Either retention "
            "deleted it, or Postgres belongs to another log"
        )
        findings.append(Finding(PROJECTION, Health.ERROR, message, advice, title=title))
    if lags:
        findings.append(_judge_age(lags, now))
    return findings or [Finding(PROJECTION, Health.OK, "Postgres is up to date")]


def _judge_age(lags: Collection[PartitionLag], now: Instant) -> Finding:
    events = sum(lag.events for lag in lags)
    oldest = min((lag.oldest for lag in lags if lag.oldest is not None), default=None)
    age = 0.0 if oldest is None else max(0.0, (now - oldest) / SECOND)
    where = listed([lag.partition for lag in lags])
    message = f"Postgres is {plural(events, 'event')} ({age:.1f} s) behind the log in {where}"
    if age <= _LAG_WARNING_SECONDS:
        return Finding(PROJECTION, Health.OK, message)
    return Finding(
        PROJECTION,
        Health.WARNING if age <= _LATE_SECONDS else Health.ERROR,
        message,
        "Check that `tidelog projector` runs, that all projectors have this TIDELOG_POSTGRES, and read their "
        "logs. If they are only slow, start more of them.",
        title=f"Postgres is {plural(events, 'event')} behind",
    )


# --- Observers


async def check_observers(context: CheckContext) -> list[Finding]:
    """The lag, failures and dead letters of each observer."""
    now = context.clock()
    statuses = await observer_statuses(context.log, context.topics)
    if not statuses:
        return [Finding(OBSERVERS, Health.OK, "no observers")]
    return [finding for status in statuses for finding in judge_observer(status, now)]


def judge_observer(status: ObserverStatus, now: Instant) -> list[Finding]:
    """One finding for the lag, and one for each other problem."""
    observer = status.observer_id
    halted = _judge_halt(status)
    findings = [halted or _judge_observer_lag(status, now)]
    if status.lost and Halt.EXPIRED.cause_in(status.note) is None:
        findings.append(
            Finding(
                OBSERVERS,
                Health.ERROR,
                f"{observer} is stopped in {listed(status.lost)}: retention has deleted its next event",
                "Stop its process, then go on with what is left: "
                f"{suggest('observers seek', observer, 'retained')}.",
                title=f"The observer {observer} is stopped",
            )
        )
    findings += [
        Finding(
            OBSERVERS,
            Health.WARNING,
            f"{observer} fails in {listed([position.partition])}: {(position.failing or '')[:_ERROR_CHARS]}",
            "Fix the cause. Later events of this partition wait until this one is delivered or becomes a "
            "dead letter.",
            error=(position.failing or "")[:_ERROR_CHARS],
            title=f"The observer {observer} fails",
        )
        for position in status.failing
        if status.note is None
    ]
    if status.dead_letters:
        findings.append(
            Finding(
                OBSERVERS,
                Health.WARNING,
                f"{observer} has {plural(status.dead_letters, 'dead letter')}. The newest: "
                f"{(status.last_error or '')[:_ERROR_CHARS]}",
                f"Fix the cause, then deliver them again: {suggest('observers redrive', observer)}.",
                error=(status.last_error or "")[:_ERROR_CHARS],
                title=f"{plural(status.dead_letters, 'dead letter')} of the observer {observer}",
                remedy=Remedy.REDRIVE,
                observer=observer,
            )
        )
    runbook = TOPICS_RUNBOOK if observer.startswith((SOURCE, SINK)) else None
    return [replace(each, runbook=runbook) for each in findings]


def _judge_halt(status: ObserverStatus) -> Finding | None:
    """Why a source or a sink does not advance. A note outlasts a process that has crashed."""
    name, behind = status.observer_id, f"{status.events:,} behind"
    if (cause := Halt.EXPIRED.cause_in(status.note)) is not None:
        return Finding(OBSERVERS, Health.ERROR, f"{name} is stopped", f"{cause}.", title=f"{name} is stopped")
    if (cause := Halt.UNSEEN.cause_in(status.note)) is not None:
        advice = (
            f"Check the topic's name and ACLs. If the source is gone: {suggest('observers forget', name)}."
        )
        return Finding(OBSERVERS, Health.WARNING, f"{name}: {cause}", advice, title=f"{name} has no topic")
    if not status.members:
        return None
    if (cause := Halt.FAILING.cause_in(status.note)) is not None:
        advice = "Fix the cause. It retries, and loses nothing meanwhile."
        message = f"{name} fails, {behind}: {cause}"
        return Finding(OBSERVERS, Health.ERROR, message, advice, error=cause, title=f"{name} fails")
    if (cause := Halt.PAUSED.cause_in(status.note)) is not None:
        advice = "The records wait in Kafka, and it continues as jobs end. Mind the retention of its topic."
        message = f"{name} is paused, {behind}: {cause}"
        return Finding(OBSERVERS, Health.WARNING, message, advice, title=f"{name} is paused")
    return None


def _judge_observer_lag(status: ObserverStatus, now: Instant) -> Finding:
    if not status.events:
        return Finding(OBSERVERS, Health.OK, f"{status.observer_id} is up to date")
    seconds = status.lag_seconds(now)
    message = f"{status.observer_id} is {plural(status.events, 'event')} ({seconds:.1f} s) behind"
    if not status.members:
        health = Health.WARNING if seconds <= _LATE_SECONDS else Health.ERROR  # a deploy takes a moment
        return _not_running(status.observer_id, health, f"{message}, and no process runs it")
    if seconds <= _LATE_SECONDS:
        return Finding(OBSERVERS, Health.OK, message)
    if status.observer_id.startswith(SINK):
        advice = "Read its log. Only one process writes a sink, so check that the sink's functions are fast."
        return Finding(OBSERVERS, Health.WARNING, message, advice)
    return Finding(
        OBSERVERS,
        Health.WARNING,
        message,
        "Read its log: a failing event blocks its partition until the last attempt. If it is only slow, "
        "start more processes.",
    )


def _not_running(observer: str, health: Health, message: str) -> Finding:
    forget = suggest("observers forget", observer)
    advice = f"Start one: `tidelog observe MODULE:APP`. If it is not needed, remove it, and run {forget}."
    return Finding(OBSERVERS, health, message, advice, title=f"The observer {observer} does not run")
