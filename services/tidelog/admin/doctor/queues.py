"""The queues: jobs that wait without a worker or unusually long, what fails, and what hangs."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from tidelog.admin.doctor.emitted import judge_emitted
from tidelog.admin.doctor.findings import TOPICS_RUNBOOK, CheckContext, Finding, Health, Remedy, worst
from tidelog.admin.doctor.transactions import with_open
from tidelog.explain.why.answer import ReasonCode
from tidelog.explain.why.holds import DueJob, holds
from tidelog.inspection import transactions
from tidelog.inspection.roster import verified
from tidelog.log.port import LogError
from tidelog.topics.groups import dead_letters_id
from tidelog.util.formatting import ago, by, first_few, plural, seconds, span
from tidelog.util.shell import plain, suggest
from tidelog.util.together import both
from tidelog_events.identity import OF_SOURCE, Partition, QueueName, ScheduleId
from tidelog_events.instants import SECOND, Instant
from tidelog_events.states import JobState
from tidelog_projections.read.batches import IdleBatch
from tidelog_projections.read.diagnostics import HangingHandler
from tidelog_projections.read.failing_steps import StepFailureGroup
from tidelog_projections.read.inspection import (
    MIN_FAILURES,
    RECENT_SECONDS,
    USUAL_SECONDS,
    ReturnedJobs,
    count_failures,
)
from tidelog_projections.read.jobs import JobCount
from tidelog_projections.read.order import MAX_IN_LINE, StoppedKey
from tidelog_projections.read.queues import LateJob, QueueLoad
from tidelog_projections.read.roster import LiveWorker, Roster
from tidelog_projections.tables.failures import FailureReason
from tidelog_projections.tables.statistics import Activity, Histogram

QUEUES: Final = "queues"
FAILURES: Final = "failures"
SCHEDULES: Final = "schedules"
_CLAIM_SECONDS: Final = 1
"""A worker with a free slot claims a due job within this time."""
_RESTART_SECONDS: Final = 60
"""A queue may have no worker for this long, because its workers restart."""
_FAILED: Final = {JobState.DEAD_LETTERED: "dead-lettered", JobState.QUARANTINED: "quarantined"}
_MAX_FINDINGS: Final = 10
"""The most findings of one kind, because there may be a queue for each customer."""
_MOST: Final = 0.9
_SLOWER: Final = 3
"""A queue is slow if a job waits this many times longer than `_MOST` jobs usually do."""
_BUSY_JOBS: Final = 1_500
"""A partition with this many jobs a second is busy. That is about a third of what a process can decide."""
_PLANNED_SECONDS: Final = 15 * 60
"""A timed pause is reported if a job had been due for this long when it began."""
_BURST: Final = 5
"""A job type is reported if it fails this many times more often than usual."""


async def check_queues(context: CheckContext) -> list[Finding]:
    """Look for workers of the queues whose jobs are overdue. Returns nothing without Postgres."""
    if context.postgres is None:
        return []
    loads, now = context.postgres.queues, context.clock()
    partitions = {load.settings.partition for load in loads if _is_overdue(load, now)}
    held, roster = await both(
        transactions.holding_jobs(context.log, context.topics, partitions, transactions.LONG_SECONDS),
        verified(context.log, context.topics, context.postgres.roster, partitions, now),
    )
    # Behind a transaction, a queue looks slow and its workers look absent.
    blocked = {each.tp.partition for each in held}
    if any(each.tp.topic == context.topics.replies for each in held):
        blocked = set(partitions)
    free = [load for load in loads if not (_is_overdue(load, now) and load.settings.partition in blocked)]
    overdue = judge_queues(free, roster, now, context.postgres.usual, context.postgres.late)
    stuck = [load for load in loads if _is_overdue(load, now) and load.settings.partition in blocked]
    waited = max((now - (load.oldest_due or now) for load in stuck), default=0) / SECOND
    return [
        *with_open(QUEUES, held, overdue, waited),
        *judge_failing(context.postgres.recent, context.postgres.usual, context.postgres.failing),
        *judge_failing_steps(context.postgres.failing_steps),
        *judge_rates(loads, context.postgres.recent),
        *_summarise(
            [judge_hanging(handler, now) for handler in context.postgres.hanging],
            "handlers did not stop after their timeout",
        ),
        *judge_batches(context.postgres.idle_batches, now),
        *judge_stopped_keys(context.postgres.stopped_keys),
        *_summarise(
            list(map(judge_returned, context.postgres.returned)), "queues have jobs that no worker can run"
        ),
        *judge_dropped(context.postgres.dropped, context.postgres.stopped_keys),
        *judge_ignored_keys(context.postgres.ignoring_keys),
    ]


def judge_queues(
    loads: Collection[QueueLoad],
    roster: Roster,
    now: Instant,
    usual: Collection[Activity] = (),
    late: Mapping[QueueName, Sequence[LateJob]] | None = None,
) -> list[Finding]:
    """Find queues without a worker, queues that are slower than usual, and paused queues with due jobs.

    Args:
        loads: all queues.
        roster: the live workers.
        now: the time on this host.
        usual: what happened on the day before.
        late: the jobs by which to judge each late queue, the oldest first.
    """
    usual_of: dict[QueueName | None, list[Activity]] = {}
    for each in usual:
        usual_of.setdefault(each.queue, []).append(each)
    unserved: list[Finding] = []
    slow: list[Finding] = []
    if len(loads) > _MAX_FINDINGS:  # the queues whose jobs have waited longest must not be cut off
        loads = sorted(loads, key=lambda load: load.oldest_due or now)
    for load in loads:
        if load.oldest_due is None or not _is_overdue(load, now):
            continue
        queue = load.settings.queue
        workers = roster.serving(queue, load.settings.partition)
        if ReasonCode.NO_WORKER in holds(DueJob.in_queue(load, None, workers)):
            unserved.append(_without_worker(load, load.oldest_due, now))
        elif load.is_late(now):
            jobs = (late or {}).get(queue, [LateJob(load.oldest_due, None)])
            slow += _slow(load, jobs, workers, now, usual_of.get(queue, ()))
    findings = [
        *_summarise(unserved, "queues have due jobs but no worker"),
        *_summarise(slow, "queues are slower than usual"),
        *_summarise(
            [finding for load in loads for finding in _paused_again(load, now)], "queues keep being paused"
        ),
    ]
    return [*findings, *_paused(loads)] or [Finding(QUEUES, Health.OK, "no overdue jobs")]


def _paused(loads: Collection[QueueLoad]) -> list[Finding]:
    """One finding for the paused queues with due jobs. A timed pause is planned, and ends by itself."""
    paused = [
        load
        for load in loads
        if load.settings.paused and load.settings.paused_until is None and load.due.number
    ]
    if not paused:
        return []
    waiting = [f"{load.settings.queue} ({load.due})" for load in paused]
    due = JobCount.total(load.due for load in paused)
    return [
        Finding(
            QUEUES,
            Health.WARNING,
            f"due jobs wait in paused queues: {first_few(waiting)}",
            "See who paused them: `tidelog queues`. To resume one: `tidelog resume QUEUE`.",
            queue=paused[0].settings.queue if len(paused) == 1 else None,
            title=f"{due.of('due job')} in {plural(len(paused), 'paused queue')}",
            remedy=Remedy.RESUME,
        )
    ]


def _summarise(findings: list[Finding], what: str) -> list[Finding]:
    """The first findings of a kind, and one for all others. `what` follows their number."""
    if len(findings) <= _MAX_FINDINGS + 1:
        return findings
    others = findings[_MAX_FINDINGS:]
    queues = list(dict.fromkeys(finding.queue for finding in others if finding.queue is not None))
    message = f"{len(others):,} more {what}{f': {first_few(queues)}' if queues else ''}"
    advice = "Solve those above, and look again. To list all queues: `tidelog queues`."
    return [*findings[:_MAX_FINDINGS], Finding(QUEUES, worst(others), message, advice)]


def judge_failing(
    recent: Collection[Activity], usual: Collection[Activity], failing: Mapping[str, FailureReason]
) -> list[Finding]:
    """Find job types whose attempts fail much more often than on the day before."""
    before = count_failures(usual)
    findings = []
    for wire_name, failed in count_failures(recent).most_common():
        normal = before[wire_name] * RECENT_SECONDS / USUAL_SECONDS
        reason = failing.get(wire_name or "")
        if reason is None or failed < MIN_FAILURES or failed <= _BURST * normal:
            continue
        findings.append(
            Finding(
                QUEUES,
                Health.WARNING,
                f"job type {wire_name}: {plural(failed, 'attempt')} failed in the last "
                f"{seconds(RECENT_SECONDS)}, usually {normal:.0f}. The most frequent error is "
                f"{reason.error.rstrip('.')}",
                f"See the jobs: {suggest('jobs', failure=reason.failure_group)}.",
                failure_group=reason.failure_group,
                error=reason.error.rstrip("."),
                title=f"{plural(failed, 'failed attempt')} of {wire_name}",
            )
        )
    return _summarise(findings, "job types fail more often than usual")


def judge_failing_steps(groups: Sequence[StepFailureGroup]) -> list[Finding]:
    """Find steps that fail in many jobs, or for a long time. Their tries are not failed attempts."""
    findings = []
    for group in groups:
        if group.retrying >= MIN_FAILURES or group.last_at - group.first_at >= RECENT_SECONDS * SECOND:
            title = f"{plural(group.retrying, 'job')} of {group.wire_name} with a failing step"
            error = plain(group.error).rstrip(".")
            message = f"{title}, such as {plain(group.step)!r}: {error}"
            advice = f"See the jobs: {suggest('jobs', failure=group.failure_group)}."
            finding = Finding(QUEUES, Health.WARNING, message, advice, error=error, title=title)
            findings.append(replace(finding, failure_group=group.failure_group))
    return _summarise(findings, "groups of jobs have failing steps")


def judge_rates(loads: Collection[QueueLoad], recent: Collection[Activity]) -> list[Finding]:
    """Find partitions that may soon have more jobs than one process can decide."""
    partitions = {load.settings.queue: load.settings.partition for load in loads}
    rates: dict[Partition, Counter[QueueName]] = {}
    for each in recent:
        if each.queue in partitions:
            of_partition = rates.setdefault(partitions[each.queue], Counter())
            of_partition[each.queue] += each.started
    findings = []
    for partition, started in sorted(rates.items()):
        rate = started.total() / RECENT_SECONDS
        if rate < _BUSY_JOBS:
            continue
        queue, most = started.most_common(1)[0]
        findings.append(
            Finding(
                QUEUES,
                Health.WARNING,
                f"partition {partition} started {rate:,.0f} jobs/s in the last {seconds(RECENT_SECONDS)}, "
                f"{most / RECENT_SECONDS:,.0f} of them in queue {queue}. A single CPU core decides them all",
                "Spread the jobs over several queues by a key, before that core is busy: docs/scale.md.",
                title=f"{rate:,.0f} jobs a second in one partition",
                queue=queue,
            )
        )
    return findings


async def check_failures(context: CheckContext) -> list[Finding]:
    """Look for dead-lettered and quarantined jobs, and for missing values. Returns nothing without Postgres.

    The jobs of a source with a dead-letter topic wait for nobody, unless they stop their key.
    """
    if context.postgres is None:
        return []
    topics, records, groups = context.topics, context.postgres.failed_records, set[str]()
    with suppress(LogError):  # the right to describe groups may be missing
        groups = (
            {each.name for each in await context.log.groups(topics.observer_groups)} if records else groups
        )
    aside = Counter[tuple[QueueName, str]]()
    for wire_name, queue, state, count in records:
        aside[queue, state] += count if topics.observer_group(dead_letters_id(wire_name)) in groups else 0
    found = judge_failures([_without(load, aside) for load in context.postgres.queues])
    others = f", apart from {plural(aside.total(), 'job')} of sources with a dead-letter topic"
    found = replace(found, message=found.message + others) if aside.total() else found
    return [found, *judge_emitted(found.check, context.postgres)]


def _without(load: QueueLoad, jobs: Counter[tuple[QueueName, str]]) -> QueueLoad:
    depths = {state: max(count - jobs[load.settings.queue, state], 0) for state, count in load.depths.items()}
    return replace(load, depths=depths)


def judge_failures(loads: Collection[QueueLoad]) -> Finding:
    """Jobs that do not run again unless somebody requeues them."""
    failed = list(filter(None, map(_failed, loads)))
    if not failed:
        return Finding(FAILURES, Health.OK, "no dead-lettered or quarantined jobs")
    state = next(state for state in _FAILED if any(load.depths[state] for load in loads))
    return Finding(
        FAILURES,
        Health.WARNING,
        f"jobs wait for a requeue: {first_few(failed)}",
        f"List them: {suggest('jobs', state=state.value)}. To see what one of them needs: `tidelog why ID`.",
    )


def judge_hanging(handler: HangingHandler, now: Instant) -> Finding:
    """Handlers that did not stop after their timeout. They block their workers."""
    return Finding(
        QUEUES,
        Health.WARNING,
        f"queue {handler.queue}: the handler of {handler.wire_name} did not stop after its timeout in "
        f"{plural(handler.attempts, 'attempt')} in the last hour, most recently {ago(handler.newest, now)}",
        "Find what it waits for (a socket, a lock, a child process) and give it a timeout. Then restart the "
        "workers of this queue.",
        queue=handler.queue,
        title=f"{plural(handler.attempts, 'hanging attempt')} of {handler.wire_name}",
    )


def judge_returned(found: ReturnedJobs) -> Finding:
    """Jobs that go back to their queue, such as malformed records. Most will be quarantined."""
    reason = plain(found.reason).rstrip(".")
    return Finding(
        QUEUES,
        Health.WARNING,
        f"workers cannot run {plural(found.jobs, 'job')} of {found.queue}, such as {found.job_id}: {reason}",
        f"During a deploy this ends by itself. Otherwise: {suggest('why', found.job_id)}.",
        error=reason,
        title=f"Workers return {plural(found.jobs, 'job')} of {found.queue}",
        job_id=found.job_id,
        runbook=_runbook_of(found.job_id),
    )


def _runbook_of(job_id: str) -> str:
    if OF_SOURCE.search(job_id):
        return f"{TOPICS_RUNBOOK}#a-bad-record-holds-up-its-key"
    return "docs/runbooks/dead-letters.md"


def judge_batches(batches: Sequence[IdleBatch], now: Instant) -> list[Finding]:
    """Batches that nobody closes, for example because the process that filled them has died."""
    if not batches:
        return []
    named = first_few([f"{batch.job_id} ({ago(batch.since, now)})" for batch in batches])
    return [
        Finding(
            QUEUES,
            Health.WARNING,
            f"batches are open, and got their last member more than a day ago: {named}",
            "If all members are there: `tidelog batch ID --close`. Otherwise: `tidelog cancel ID`.",
            title=f"{plural(len(batches), 'batch', 'batches')} left open",
            remedy=Remedy.CLOSE_BATCH,
            job_id=batches[0].job_id,
        )
    ]


def judge_stopped_keys(keys: Sequence[StoppedKey]) -> list[Finding]:
    """Report order keys whose first job is dead-lettered or quarantined, in one finding for each queue."""
    by_queue: dict[QueueName, list[StoppedKey]] = {}
    for key in keys:
        by_queue.setdefault(key.queue, []).append(key)
    findings = []
    for queue, stopped in by_queue.items():
        named = [
            f"{plain(key.order_key)!r} by {key.job_id} "
            f"({key.waiting:,}{' or more' if key.waiting == MAX_IN_LINE else ''} waiting)"
            for key in stopped
        ]
        first, is_erased = stopped[0].job_id, stopped[0].is_erased
        lead = (
            f"The data of {first} was erased, so"
            if is_erased
            else f"Fix the cause and run {suggest('requeue', first)}, or"
        )
        findings.append(
            Finding(
                QUEUES,
                Health.WARNING,
                f"queue {queue}: order keys are stopped by a failure: {first_few(named)}",
                f"{lead} continue without the job: {suggest('skip', first)}.",
                queue=queue,
                title=f"{plural(len(stopped), 'order key')} stopped in {queue}",
                remedy=Remedy.SKIP if is_erased else Remedy.REQUEUE_OR_SKIP,
                job_id=first,
                runbook=_runbook_of(first),
            )
        )
    return _summarise(findings, "queues have stopped order keys")


def judge_dropped(dropped: Mapping[QueueName, int], stopped: Sequence[StoppedKey] = ()) -> list[Finding]:
    """Jobs that were cancelled at their deadline, by queue."""
    advice = {key.queue: "Resolve the stopped order keys of this queue first." for key in stopped}
    findings = [
        Finding(
            QUEUES,
            Health.WARNING,
            f"queue {queue}: {plural(count, 'job')} missed the deadline in the last hour",
            f"See them: {suggest('jobs', queue=queue, state=JobState.CANCELLED.value)}. "
            f"{advice.get(queue, 'To see what held one back: `tidelog why ID`.')}",
            title=f"{plural(count, 'missed deadline')} in {queue}",
            queue=queue,
            remedy=Remedy.SEE_CANCELLED,
        )
        for queue, count in Counter(dropped).most_common()
    ]
    return _summarise(findings, "queues have dropped jobs at their deadline")


def judge_ignored_keys(queues: Sequence[QueueName]) -> list[Finding]:
    """Queues whose jobs have a concurrency key, although no setting uses it."""
    findings = [
        Finding(
            QUEUES,
            Health.WARNING,
            f"queue {queue}: jobs have a concurrency key, but it has no effect",
            f'Let the keys take turns, with `app.queue("{queue}", fair=True)` in your code. Or limit each, '
            "with `key_limit=N`.",
            queue=queue,
            title=f"Concurrency keys have no effect in {queue}",
            remedy=Remedy.TAKE_TURNS,
        )
        for queue in queues
    ]
    return _summarise(findings, "queues ignore the concurrency keys of their jobs")


async def check_schedules(context: CheckContext) -> list[Finding]:
    """Look for schedules that do not run. Returns nothing without Postgres."""
    found = context.postgres
    if found is None:
        return []
    return judge_schedules(found.broken_schedules, found.skipping_schedules, context.clock())


def judge_schedules(
    broken: Mapping[ScheduleId, str], skipping: Mapping[ScheduleId, Instant | None], now: Instant
) -> list[Finding]:
    """Find schedules that create no more jobs, and those that skip runs.

    Args:
        broken: maps each broken schedule to the reason, for example that its time zone was removed.
        skipping: maps each schedule that skips runs to the time of its newest job.
        now: the time on this host.
    """
    findings = []
    if broken:
        named = first_few([f"{schedule_id} ({reason})" for schedule_id, reason in broken.items()])
        findings.append(
            Finding(
                SCHEDULES,
                Health.ERROR,
                f"schedules create no more jobs: {named}",
                "Correct their cron expression or time zone where your application declares them.",
                title=plural(len(broken), "broken schedule"),
            )
        )
    if skipping:
        named = first_few(
            [
                f"{schedule_id} ({'never ran' if at is None else f'last job {ago(at, now)}'})"
                for schedule_id, at in skipping.items()
            ]
        )
        findings.append(
            Finding(
                SCHEDULES,
                Health.WARNING,
                f"schedules skip runs: {named}",
                "Either no engine ran at that time, or the last job has not ended and the schedule does not "
                "allow two at once. See its jobs and skipped runs: `tidelog schedule ID`.",
                title=f"{plural(len(skipping), 'schedule')} with skipped runs",
                remedy=Remedy.SEE_SCHEDULES,
            )
        )
    return findings or [Finding(SCHEDULES, Health.OK, "all schedules run")]


def _is_overdue(load: QueueLoad, now: Instant) -> bool:
    """Whether a job has been due for so long that a worker with a free slot would have claimed it."""
    if load.settings.paused or load.oldest_due is None:
        return False
    return now - load.oldest_due > _CLAIM_SECONDS * SECOND


def _without_worker(load: QueueLoad, oldest: Instant, now: Instant) -> Finding:
    """Report a queue without a worker. In the first minute it is a warning: workers may be restarting."""
    queue = load.settings.queue
    return Finding(
        QUEUES,
        Health.ERROR if now - oldest > _RESTART_SECONDS * SECOND else Health.WARNING,
        f"queue {queue}: {load.due.of('due job')}, but no worker asks for them; the oldest has been due for "
        f"{span(oldest, now)}",
        f"Start a worker: {suggest('worker', 'MODULE:APP', queues=queue)}. If the queue's name is a"
        " typo, cancel the jobs.",
        title=f"{load.due.of('job')} without a worker in {queue}",
        queue=queue,
    )


def _paused_again(load: QueueLoad, now: Instant) -> list[Finding]:
    """A timed pause that began long after the oldest job was due, as when handlers keep renewing it."""
    settings, oldest = load.settings, load.oldest_due
    if settings.paused_until is None or settings.paused_at is None or oldest is None:
        return []
    if settings.paused_at - oldest < _PLANNED_SECONDS * SECOND:
        return []
    queue = settings.queue
    return [
        Finding(
            QUEUES,
            Health.WARNING,
            f"queue {queue}: {load.due.of('due job')}, the oldest for {span(oldest, now)}, and it was paused"
            f"{by(settings.paused_by)} {ago(settings.paused_at, now)}",
            "If a handler keeps pausing it with `Snooze(pause_queue=True)`, repair what it waits for.",
            queue=queue,
            title=f"{load.due.of('job')} held up by pauses in {queue}",
        )
    ]


def _waits_as_planned(job: DueJob, hold: ReasonCode) -> bool:
    """Whether a job waits only for a limit or a rate that its key has of its own, which is no backlog."""
    own = job.own
    if own is None:
        return False
    if hold is ReasonCode.KEY_RATE_LIMITED:
        return own.rate is not None
    # Between two of its jobs, a key is below its limit for a moment.
    return own.limit is not None and hold in (ReasonCode.KEY_LIMIT_REACHED, ReasonCode.SOON)


def _slow(
    load: QueueLoad,
    late: Sequence[LateJob],
    workers: Sequence[LiveWorker] | None,
    now: Instant,
    usual: Collection[Activity],
) -> list[Finding]:
    """Judge a queue by the oldest of its late jobs that does not wait as planned."""
    for due_time, key in late:
        job = DueJob.in_queue(load, key, workers)
        hold = holds(job)[0]
        if not _waits_as_planned(job, hold):
            return _backed_up(load, _cure(job, hold), due_time, now, usual)
    return []


def _backed_up(
    load: QueueLoad, cure: _Cure, oldest: Instant, now: Instant, usual: Collection[Activity]
) -> list[Finding]:
    """A finding if jobs wait much longer than on the day before."""
    settings = load.settings
    waits = [each.wait for each in usual if each.wait is not None]
    normal = Histogram(map(sum, zip(*waits, strict=True))).percentile(_MOST) if waits else None
    if normal is not None and (now - oldest) / SECOND <= _SLOWER * normal:
        return []
    message = (
        f"queue {settings.queue}: {load.due.of('due job')}, the oldest for "
        f"{span(oldest, now)}{'' if normal is None else f'; usually they start within {seconds(normal)}'}"
    )
    cause, advice, remedy = cure
    title = f"{load.due.of('job')} backed up in {settings.queue}"
    return [
        Finding(
            QUEUES, Health.WARNING, message + cause, advice, queue=settings.queue, title=title, remedy=remedy
        )
    ]


class _Cure(NamedTuple):
    """What holds a job back, as the end of a message, and what to do about it."""

    cause: str
    advice: str
    remedy: Remedy | None


def _cure(job: DueJob, hold: ReasonCode) -> _Cure:
    queue = job.queue.queue
    match hold:
        case ReasonCode.LIMIT_REACHED:
            cause = f". It runs {plural(job.queue.concurrency_limit or 0, 'job')} at once, which is its limit"
            return _Cure(cause, f"Raise the limit: {suggest('limit', queue, 'N')}.", Remedy.RAISE_LIMIT)
        case ReasonCode.KEY_LIMIT_REACHED:
            cause = f". That job's concurrency key is at its limit of {job.queue.key_limit}"
            advice = f"Raise the limit for each key: {suggest('limit', queue, 'N', per_key=True)}."
            return _Cure(cause, advice, Remedy.RAISE_LIMIT)
        case ReasonCode.KEY_RATE_LIMITED:
            cause = ". If workers have free slots, its rate limit for each key holds the jobs back"
            advice = f"In that case, raise that rate: {suggest('rate', queue, 'N/min', per_key=True)}."
            return _Cure(cause, advice, Remedy.RAISE_RATE)
        case ReasonCode.RATE_LIMITED:
            cause = ". If workers have free slots, its rate limit holds the jobs back"
            advice = f"In that case, raise the rate: {suggest('rate', queue, 'N/min')}."
            return _Cure(cause, advice, Remedy.RAISE_RATE)
        case _:
            return _Cure("", "Start more workers, or raise their `--concurrency`.", None)


def _failed(load: QueueLoad) -> str | None:
    counts = [f"{load.depths[state]:,} {name}" for state, name in _FAILED.items() if load.depths[state]]
    return f"{load.settings.queue} ({', '.join(counts)})" if counts else None
