"""The engines and projectors: which partitions they serve, whether commands are processed, and the clocks."""

import asyncio
import time
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from tidelog.admin.doctor.capacity import find_shortages
from tidelog.admin.doctor.findings import CheckContext, Finding, Health
from tidelog.core.changelog import restore
from tidelog.core.entries import POSITION_KEY
from tidelog.core.state.retention import Retention
from tidelog.inspection.lag import LOG_TIMEOUT, held_back
from tidelog.inspection.origin import ids_by_topic, is_replaced
from tidelog.inspection.parked import are_parked
from tidelog.log.clock_headers import WORKER_NAMED_FOR, WrongClock
from tidelog.log.port import GroupDescription, TopicPartition
from tidelog.log.standbys import without_standby
from tidelog.log.tail import newest_records
from tidelog.util.clock import gather
from tidelog.util.formatting import ahead_or_behind, listed, plural
from tidelog.util.shell import suggest
from tidelog_events.identity import Partition
from tidelog_events.instants import SECOND, Instant
from tidelog_projections.read.inspection import Inspection

OWNERS: Final = "owners"
CLOCK: Final = "clock"
_STUCK_SECONDS: Final = 10.0
"""Within this time, a running engine commits, and a takeover usually completes."""
_POLL_SECONDS: Final = 0.25
_CLOCK_WARNING_SECONDS: Final = 1.0
_CLOCK_ERROR_SECONDS: Final = 60.0
_SYNCHRONISE: Final = "Synchronise the clocks of all hosts with NTP."


# --- Who serves which partition


@dataclass(frozen=True, slots=True)
class GroupRole:
    """A role whose processes share the partitions of a topic.

    Attributes:
        name: the role, which is also its CLI command.
        group: its consumer group.
        impact: what does not work in a partition that no process serves.
    """

    name: str
    group: str
    topic: str
    impact: str


def group_roles(context: CheckContext) -> tuple[GroupRole, GroupRole]:
    """The two roles that share partitions: engine and projector."""
    topics = context.topics
    return (
        GroupRole("engine", topics.engine_group, topics.commands, "jobs cannot start or end"),
        GroupRole("projector", topics.projector_group, topics.transitions, "Postgres is not updated"),
    )


async def check_owners(context: CheckContext) -> list[Finding]:
    """Whether each partition has an engine and a projector, a standby if it needs one, and room to grow."""
    groups = {group.name: group for group in await context.log.groups(f"{context.topics.prefix}-")}
    findings = [
        judge_owners(role, await context.log.partitions(role.topic), groups.get(role.group))
        for role in group_roles(context)
    ]
    return (
        findings
        + judge_standbys(groups.get(context.topics.engine_group))
        + await find_shortages(context, OWNERS)
    )


def judge_standbys(group: GroupDescription | None) -> list[Finding]:
    """Warn of large partitions that another engine would take long to take over."""
    keepers = [member for member in group.members if member.copies] if group and group.is_stable else []
    owners = {tp.partition: member.id for member in keepers for tp in member.partitions}
    exposed = without_standby(owners, {member.id: member.copies for member in keepers if member.copies})
    if not exposed:
        return []
    return [
        Finding(
            OWNERS,
            Health.WARNING,
            f"no other engine has a recent copy of {listed(exposed)}, so a takeover would stop jobs for long",
            "If an engine has just started, let it finish copying before you stop another. Otherwise read the"
            " logs of the engines: one may be short of disk space or CPU time.",
            title=f"{plural(len(exposed), 'large partition')} without standby",
            name="standbys",
        )
    ]


def judge_owners(role: GroupRole, partitions: int, group: GroupDescription | None) -> Finding:
    """Which member of a group serves which partitions."""
    if group is None or not group.members:
        message = f"no {role.name} runs, so {role.impact}"
        return Finding(OWNERS, Health.ERROR, message, f"Start one: {suggest(role.name)}.")
    if not group.is_stable:
        message = f"the {role.name}s are rebalancing their partitions"
        return Finding(OWNERS, Health.WARNING, message, "Run this check again in a few seconds.")
    shares = {
        member: sorted(tp.partition for tp in member.partitions if tp.topic == role.topic)
        for member in group.members
    }
    ownerless = set(range(partitions)) - {partition for share in shares.values() for partition in share}
    shown = "; ".join(
        f"{member.id}{f' ({member.host})' if member.host else ''}: {listed(share) if share else 'standby'}"
        for member, share in sorted(shares.items(), key=lambda item: (not item[1], item[1], item[0].id))
    )
    if ownerless:
        return Finding(
            OWNERS,
            Health.ERROR,
            f"no {role.name} serves {listed(ownerless)}, so {role.impact} there. Running: {shown}",
            f"Run this check again in a few seconds. If nothing changes, restart the {role.name}s.",
            title=f"{plural(len(ownerless), 'partition')} without {role.name}",
        )
    return Finding(OWNERS, Health.OK, f"{role.name} {shown}")


# --- Whether commands are processed


@dataclass(frozen=True, slots=True)
class EngineProgress:
    """How far the engines have processed a partition.

    Attributes:
        next_offsets: where they continue in each input topic.
        now: the engine's time at its last decision; None before the first one.
        next_sequence: the sequence of its next event.
        wrong_clock: set if the clock of the engine's host disagrees with that of the log's server.
        worker_clocks: the wrong clocks that workers have reported to the engine.
    """

    next_offsets: Mapping[TopicPartition, int]
    now: Instant | None
    next_sequence: int = 0
    wrong_clock: WrongClock | None = None
    worker_clocks: Mapping[str, WrongClock] = field(default_factory=dict)


async def engine_progress(context: CheckContext, partitions: Collection[int]) -> dict[int, EngineProgress]:
    """Read the positions that engines write to the state topic with each transaction."""
    log, topics = context.log, context.topics
    count = await log.partitions(topics.commands)
    states = [TopicPartition(topics.state, partition) for partition in partitions]
    newest = await newest_records(log, states, timeout=LOG_TIMEOUT, key=POSITION_KEY.encode())
    ids = await log.topic_ids([topics.commands, topics.links])
    found: dict[int, EngineProgress] = {}
    for state in states:
        partition = state.partition
        commands, links = (TopicPartition(topic, partition) for topic in (topics.commands, topics.links))
        record = newest.get(state)
        if record is not None and record.value is not None:
            restored = restore([(POSITION_KEY, record.value)], Partition(partition), count, Retention())
            if restored.positions is not None:
                offsets = {commands: restored.positions.commands, links: restored.positions.links}
                known = ids_by_topic(restored.positions.origin, topics)
                for tp, offset in offsets.items():
                    if ids and await is_replaced(
                        log, tp, offset, known=known.get(tp.topic), found=ids.get(tp.topic)
                    ):
                        offsets[tp] = await log.start_offset(tp)
                found[partition] = EngineProgress(
                    offsets,
                    restored.state.now,
                    restored.state.sequence,
                    WrongClock.read(record),
                    WrongClock.of_workers(record),
                )
                continue
        starts = {tp: await log.start_offset(tp) for tp in (commands, links)}
        found[partition] = EngineProgress(starts, None)
    return found


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionStatus:
    """Who serves a partition, and how many commands wait there.

    Attributes:
        engine, projector: the id of the process that serves it, or None if there is none.
        pending: records of commands and messages that the engine has not processed. An upper bound on Kafka.
    """

    partition: int
    engine: str | None
    projector: str | None
    pending: int


async def partition_statuses(context: CheckContext) -> list[PartitionStatus]:
    """All partitions, by number."""
    groups = {group.name: group for group in await context.log.groups(f"{context.topics.prefix}-")}
    owners: dict[str, dict[int, str]] = {}
    for role in group_roles(context):
        members = groups[role.group].members if role.group in groups else ()
        owners[role.name] = {
            tp.partition: member.id
            for member in members
            for tp in member.partitions
            if tp.topic == role.topic
        }
    ends = await _input_ends(context)
    pending = Counter[int]()
    for tp, count in (await _pending(context, ends, {tp.partition for tp in ends})).items():
        pending[tp.partition] += count
    for tp, count in (await held_back(context.log, dict.fromkeys(await _inputs(context), 0))).items():
        pending[tp.partition] += count
    return [
        PartitionStatus(
            partition=number,
            engine=owners["engine"].get(number),
            projector=owners["projector"].get(number),
            pending=pending[number],
        )
        for number in range(await context.log.partitions(context.topics.commands))
    ]


async def _inputs(context: CheckContext) -> list[TopicPartition]:
    topics = context.topics
    return [*await context.partitions_of(topics.commands), *await context.partitions_of(topics.links)]


async def _input_ends(context: CheckContext) -> dict[TopicPartition, int]:
    """Where the committed inputs of the engines end now. Empty ones are missing."""
    newest = await newest_records(context.log, await _inputs(context), timeout=LOG_TIMEOUT)
    return {tp: record.offset + 1 for tp, record in newest.items()}


async def check_engine_lag(context: CheckContext, check: str) -> Finding:
    """Whether commands wait for an engine that is far behind, or makes no progress."""
    ends = await _input_ends(context)
    first = await _unparked(context, ends, {tp.partition for tp in ends})
    if not first:
        return Finding(check, Health.OK, "engine: no pending commands")
    left = first
    deadline = time.monotonic() + _STUCK_SECONDS
    # A single reading cannot distinguish a busy engine from a slow or stuck one.
    while left and time.monotonic() < deadline:
        await asyncio.sleep(_POLL_SECONDS)
        left = await _unparked(context, ends, {tp.partition for tp in left})
    # Offsets have gaps, so this is an upper bound. But one record may have many commands.
    amount = f"up to {plural(sum(first.values()), 'pending record')} of commands"
    if stuck := {tp.partition for tp, count in left.items() if count == first.get(tp)}:
        return Finding(
            check,
            Health.ERROR,
            f"engine: {amount}, and no progress in {listed(stuck)}",
            "Check that an engine serves these partitions (`tidelog doctor --only owners`), and read its"
            " log.",
            title=f"{plural(len(stuck), 'partition')} with stuck commands",
        )
    if behind := {tp.partition for tp in left}:
        return Finding(
            check,
            Health.WARNING,
            f"engine: {amount}, and more than {_STUCK_SECONDS:g} s behind in {listed(behind)}",
            "New jobs and replies wait there. Find the queue that grows with `tidelog queues`, and slow down"
            " its producer.",
            title=f"{plural(len(behind), 'partition')} with a backlog of commands",
        )
    return Finding(check, Health.OK, f"engine: {amount}")


async def _unparked(
    context: CheckContext, ends: Mapping[TopicPartition, int], partitions: Collection[int]
) -> dict[TopicPartition, int]:
    """As `_pending`, without the partitions in which only parked claims lack a commit."""
    pending = await _pending(context, ends, partitions)
    parked = await gather(
        are_parked(context.log, tp, ends[tp] - count, ends[tp], context.clock())
        for tp, count in pending.items()
    )
    pairs = zip(pending.items(), parked, strict=True)
    return {tp: count for (tp, count), is_parked in pairs if not is_parked}


async def _pending(
    context: CheckContext, ends: Mapping[TopicPartition, int], partitions: Collection[int]
) -> dict[TopicPartition, int]:
    """How many offsets the engines are behind, for each input partition with pending records."""
    pending: dict[TopicPartition, int] = {}
    for progress in (await engine_progress(context, sorted(partitions))).values():
        for tp, offset in progress.next_offsets.items():
            if ends.get(tp, 0) > offset:
                pending[tp] = ends[tp] - offset
    return pending


# --- Clocks


async def check_clocks(context: CheckContext) -> list[Finding]:
    """Compare this host's clock with those of the engines and of Postgres, and name other wrong clocks."""
    tps = await context.partitions_of(context.topics.state)
    progress = await engine_progress(context, [tp.partition for tp in tps])
    times = {partition: one.now for partition, one in progress.items() if one.now is not None}
    findings = [judge_engine_clocks(times, context.clock())]
    if wrong := {partition: one.wrong_clock for partition, one in progress.items() if one.wrong_clock}:
        worst = max(wrong.values(), key=lambda clock: abs(clock.own - clock.other))
        message = f"the engine's clock of {listed(wrong)} is up to {ahead_or_behind(*worst)} that of the log"
        findings.append(Finding(CLOCK, Health.WARNING, message, _SYNCHRONISE))
    workers = {
        worker: f"the clock of the worker {worker} is {ahead_or_behind(*clock)} its engine"
        for one in progress.values()
        for worker, clock in one.worker_clocks.items()
        if clock.other > context.clock() - WORKER_NAMED_FOR
    }
    findings += [Finding(CLOCK, Health.WARNING, text, _SYNCHRONISE) for text in sorted(workers.values())]
    return findings if context.postgres is None else [*findings, judge_postgres_clock(context.postgres)]


def judge_engine_clocks(times: Mapping[int, Instant], now: Instant) -> Finding:
    """Report a partition whose time is ahead of this host's clock.

    A clock that is behind cannot be detected, because an idle engine also reports an old time.
    """
    partition, newest = max(times.items(), key=lambda item: item[1], default=(0, now))
    ahead = (newest - now) / SECOND
    if ahead <= _CLOCK_WARNING_SECONDS:
        return Finding(CLOCK, Health.OK, "no partition is ahead of this host's clock")
    return _judge_difference(
        ahead,
        f"partition {partition} is {ahead_or_behind(newest, now)} this host's clock. Until the clocks agree, "
        "due times and deadlines come early, and retries take up to twice as long",
    )


def judge_postgres_clock(postgres: Inspection) -> Finding:
    """Report the clock difference, which is accurate to half the duration of the query."""
    ahead = postgres.clock_ahead
    message = (
        f"Postgres is {abs(ahead):.3f} s {'ahead of' if ahead >= 0 else 'behind'} this host's clock "
        f"(± {postgres.clock_within:.3f} s)"
    )
    return _judge_difference(max(0.0, abs(ahead) - postgres.clock_within), message)


def _judge_difference(seconds: float, message: str) -> Finding:
    if seconds <= _CLOCK_WARNING_SECONDS:
        return Finding(CLOCK, Health.OK, message)
    health = Health.WARNING if seconds <= _CLOCK_ERROR_SECONDS else Health.ERROR
    return Finding(CLOCK, health, message, _SYNCHRONISE)
