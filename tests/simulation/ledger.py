"""Sees each append at the moment of its commit, and checks all that the log alone can show.

It keeps what compaction and retention delete. So it knows what the state of each partition must be.
"""

import traceback
from collections import Counter
from enum import StrEnum
from functools import partial
from hashlib import sha256
from math import inf

import msgspec
import orjson
from tests.core.log_checker import LogChecker, fields_of
from tests.core.repair_checker import RepairChecker
from tests.simulation.ahead import RecordsAhead
from tests.simulation.calls import CallMessages
from tests.simulation.extra_jobs import ExtraJobChecks
from tests.simulation.machine import EPOCH
from tests.simulation.order import SendOrder
from tests.simulation.promises import Backlog, CallOrder, Cursors
from tests.simulation.replays import Replays, is_programmed
from tests.simulation.sagas import features_of
from tests.simulation.waits import Waits
from tests.torture.audit import Audit

from tidelog.core.changelog import dirty_range, positions_in
from tidelog.core.entries import POSITION_KEY
from tidelog.observer.dead_letters import DeadLetter
from tidelog_events.codec import decode_transition, values_in
from tidelog_events.identity import is_generated, partition_of, queue_of
from tidelog_events.instants import SECOND
from tidelog_events.transitions import (
    Enqueued,
    JobEvent,
    JobSignalled,
    JobTransition,
    Leased,
    Purged,
    Requeued,
    Returned,
    Revived,
    StepRecorded,
    Succeeded,
)

TICK_SECONDS = 20


class Invariant(StrEnum):
    """What must hold in each run."""

    AUDIT = "audit"
    """The torture's audit: leases, handlers, steps, calls, undos, parents, limits, ticks and deliveries."""
    CONTRACT = "contract"
    """Each event follows the rules of the contract, as the checker of the core's tests knows them."""
    FENCE = "fence"
    """No job expires or is granted while an earlier attempt may rightly believe that it holds the lease."""
    TAKEOVER = "takeover"
    """The state after each takeover, and at the end, equals a fold of the whole log."""
    FUTURE = "future"
    """A restored state goes on as the one that has written it would: with the same events and replies."""
    PROMISES = "promises"
    """The log has what senders were promised: the order of a call, cursors, and signals during a takeover."""
    ORDER = "order"
    """What was sent first is decided first, whether it is a command or comes from another partition."""
    CALLS = "calls"
    """A caller gets the end of each child. A child is cancelled if, and only if, its caller gives it up."""
    REPLAY = "replay"
    """A strict handler runs no recorded step again, and gets the results of its first run in their order."""
    AHEAD = "ahead"
    """A result that a handler got from the log alone is recorded under its lease, and before later ones."""
    EXTRA_JOBS = "extra jobs"
    """No extra job starts after a pause or a new limit, and none is charged for a crash while it waits."""
    WAITS = "waits"
    """No sleep, timeout of a signal or pause between the tries of a step ends early."""
    PROJECTION = "projection"
    """The projector's fold equals the engine's state."""
    REPLIES = "replies"
    """Each command in the log is answered once, and a parent that was acknowledged is known."""
    LOOKUP = "lookup"
    """An observer gets a job as its event left it."""
    LIVENESS = "liveness"
    """Once the faults cease, everything due ends, and the observer catches up."""
    SLOTS = "slots"
    """Without faults, no job waits while a worker of its queue has a free slot."""
    EXCEPTIONS = "exceptions"
    """No process meets an exception that it does not expect, even if it recovers."""


class _Journal(list):
    """A `Journal` in memory. `on_write` gets each line at once."""

    def __init__(self, on_write=lambda _: None):
        super().__init__()
        self._on_write = on_write

    def write(self, **line):
        self._on_write(line)
        self.append(line)

    def read(self):
        lines = self.copy()
        self.clear()
        return lines


class PartitionFold:
    """A fold of all that was ever committed to one partition.

    Attributes:
        checker: has the jobs and the settings that the events lead to.
        entries: the newest state entry of each key.
        purged: when each job was purged whose id stays taken for a while. None for other purged jobs.
        events: all of them.
        unwritten: for each job whose entry lacks events, the sequence of the first one.
        backlog_end: the end of `commands` at the last takeover.
    """

    def __init__(self, checker):
        self.checker = checker
        self.entries = {}
        self.purged = {}
        self.events = []
        self.unwritten = {}
        self.backlog_end = 0
        self.backlog = Backlog()

    def taken_over(self, backlog_end):
        """A new engine does not know whose turn it was (docs/how-to/tenants.md)."""
        self.backlog_end = backlog_end
        self.checker.served = {queue: {} for queue in self.checker.served}

    def add(self, event, now):
        """Raises `AssertionError` if the event breaks a rule."""
        job = self.checker.jobs.get(getattr(event, "job_id", None))
        if isinstance(event, JobSignalled | Returned):
            # The engine may not have decided a signal from before its takeover, or one that waits for links.
            is_behind = positions_in(self.entries).commands < self.backlog_end
            job.steps.may_hold_timeouts = is_behind or self.backlog.has_overdue_signal(now)
            if isinstance(event, JobSignalled) and job.steps.may_hold_timeouts:
                job.steps.timeouts.pop(event.name, None)
        self.checker.see(event)
        self.events.append(event)
        if isinstance(event, JobEvent | Purged):
            self.unwritten.setdefault(event.job_id, event.sequence)
        if isinstance(event, Purged):
            is_freed = job.purge_requested and not job.keep_key
            is_free = is_freed or is_generated(event.job_id.partition("/")[2])
            self.purged[event.job_id] = None if is_free else event.at


class Ledger:
    """What has happened in a run.

    Attributes:
        violations: each broken invariant, with a message.
        digest: of all records, in the order of their commits.
        occurred: the types of events, changes of state, commands and steps that it has.
        unanswered: for each command id, how many of its copies in the log have no reply yet.
        may_be_lost: the commands that retention may have deleted before an engine read them.
        doubted_at: when retention last did that, or the time of a partition last leapt ahead. The log's word
            does not hold for the leases of earlier claims.
        enqueued_ahead: by command id, the jobs whose enqueues have returned before their replies.
        revived: the jobs that were revived.
        restarted: those, and the jobs that were requeued, or enqueued again after their purge or refusal.
        abandoned: the numbers of the actions that a client did not finish, because it was killed.
    """

    def __init__(self, topics, partitions, retention, skew, *, lag, has_late_timers, links_end, now):
        self.violations = []
        self.digest = sha256()
        self.occurred = {"events": set(), "changes of state": set(), "commands": set(), "steps": set()}
        self.unanswered = Counter()
        self.may_be_lost, self.revived, self.restarted, self.abandoned = set(), set(), set(), set()
        self.doubted_at = -inf
        self.enqueued_ahead = {}
        self.ahead = RecordsAhead(partial(self.report, Invariant.AHEAD), self.is_doubted)
        self.extra_jobs = ExtraJobChecks(partial(self.report, Invariant.EXTRA_JOBS), self.is_doubted)
        self._now = now
        self._claimed_at, self._leases = {}, {}
        self.call_order, self.cursors = CallOrder(), Cursors()
        self.order = SendOrder()
        self.handlers, self._observers = _Journal(self.extra_jobs.handler_wrote), _Journal()
        self.audit = Audit(
            partitions,
            retention.succeeded,
            self.handlers,
            self._observers,
            tick=TICK_SECONDS * SECOND,
            skew=skew + lag,  # a partition that lags behind the server's clock ends no wait early
            margin=inf,
            lateness=inf,  # a suspension may last a week
        )
        repairs = RepairChecker(retention, skew + lag)
        self.folds = [
            PartitionFold(
                LogChecker(
                    retention,
                    n,
                    partitions,
                    repairs=repairs,
                    has_late_timers=has_late_timers,
                    unhandled=frozenset({"unknown"}),
                )
            )
            for n in range(partitions)
        ]
        self.calls = CallMessages(self.folds, links_end)
        self.replays = Replays(partial(self.report, Invariant.REPLAY), self.ahead)
        self.occurred["strict handlers"] = self.replays.occurred
        self.occurred["sagas"], self.occurred["size"] = set(), set()
        self.waits = Waits(lambda: EPOCH + now(), skew, partial(self.report, Invariant.WAITS))
        self._is_audited = False
        self._records_after = {}
        self._letters, self._observed = set(), set()
        self._takers = {
            topics.commands: self._take_commands,
            topics.replies: self._take_replies,
            topics.transitions: self._take_event,
            topics.state: self._take_entry,
            topics.observer_dead_letters: self._take_letter,
            topics.links: self.order.linked,
            topics.rejects: self._take_reject,
        }

    @property
    def jobs(self):
        """All jobs that are not purged, as `LoggedJob`."""
        return [job for fold in self.folds for job in fold.checker.jobs.values()]

    @property
    def open_letters(self):
        """The observer's dead letters whose events it has not handled yet."""
        return self._letters - self._observed

    @property
    def observer_backlog(self):
        """How many events and dead letters the observer has not handled yet."""
        return self.audit.undelivered + len(self.open_letters)

    def report(self, invariant, *messages):
        self.violations += [(invariant, message) for message in messages]

    def report_assertion(self, invariant, subject, error):
        """Report a failed `assert` of a checker, with its line."""
        line = traceback.extract_tb(error.__traceback__)[-1].line
        self.report(invariant, f"{subject}: {line}")

    def take(self, records):
        """The log has committed these records."""
        self.digest.update(msgspec.msgpack.encode(records))
        self.order.appended()
        for record in records:
            self._takers[record.topic](record)
        self.report(Invariant.CALLS, *self.calls.check_delivered())

    def doubt_leases(self):
        self.doubted_at = self._now()

    def is_doubted(self, job_id, lease):
        return self._leases[job_id, lease] <= self.doubted_at

    def lose_undecided_commands(self):
        """Retention deletes all records of `commands`."""
        self.doubt_leases()
        self.may_be_lost.update(+self.unanswered)
        self.audit.may_be_lost(job for key, job in self.enqueued_ahead.items() if key in self.may_be_lost)

    def note_backlog(self, partition):
        """An engine has taken the partition over, and has not decided anything yet."""
        undecided = (+self.unanswered).keys() - self.may_be_lost
        fold = self.folds[partition]
        fold.backlog.taken_over(fold.checker.jobs, undecided)

    def run_audit(self, events=()):
        if not self._is_audited:
            self.audit.take(events)
            self.report(Invariant.AUDIT, *self.audit.problems)

    def finish_audit(self):
        """Audit the jobs that are not purged. Each is audited once, even if a late commit purges it."""
        self._is_audited = True
        self.audit.finish()
        self.report(Invariant.AUDIT, *self.audit.problems)

    def observed(self, ctx):
        """The observer's handler has succeeded."""
        self._observed.add((ctx.partition, ctx.sequence))
        self._observers.write(partition=ctx.partition, sequence=ctx.sequence)

    def check_lookup(self, event, job):
        if job is None or fields_of(job) != self._records_after[event.partition, event.sequence]:
            self.report(Invariant.LOOKUP, f"for event {event.partition}:{event.sequence} it got {job}")

    def _take_commands(self, record):
        for command in map(orjson.loads, values_in(record.value)):
            self.occurred["commands"].add(command["type"])
            self.ahead.sent(command)
            self.order.sent(command)
            self.extra_jobs.sent(command)
            if command["type"] == "claim":
                self._claimed_at.setdefault(command["command_id"], self._now())
            self.folds[record.partition].backlog.sent(command, self._now())
            if command["type"] == "poll_steps":
                self.replays.occurred.add("lingering")
            is_enqueue = command["type"] == "enqueue"
            if is_enqueue and partition_of(queue_of(command["job_id"]), len(self.folds)) != record.partition:
                self.call_order.forwarded.add(command["command_id"])
            # A takeover forgets the first two, and the third has no id.
            if "reply_to" in command and command["type"] not in ("claim", "watch_job", "expire_worker"):
                self.unanswered[command["command_id"]] += 1

    def _take_replies(self, record):
        for reply in map(orjson.loads, values_in(record.value)):
            self.order.replied(reply)
            self.folds[reply["partition"]].backlog.replied(reply, self._now())
            if reply["type"] == "hello":
                self.folds[reply["partition"]].taken_over(reply["position"])
            elif reply["type"] not in ("claim", "watch_job", "expire_worker", "cancel_requested"):
                self.unanswered[reply["command_id"]] -= 1
                if self.unanswered[reply["command_id"]] < 0 or reply["result"] == "Invalid":
                    self.report(Invariant.REPLIES, f"a reply too many, or to an invalid command: {reply}")

    def _take_event(self, record):
        event, fold = decode_transition(record.value), self.folds[record.partition]
        self.occurred["events"].add(event.TYPE)
        if isinstance(event, JobTransition):
            job = fold.checker.jobs.get(event.job_id)
            self.occurred["changes of state"].add(f"{job and job.record.state} to {event.state}")
        if isinstance(event, StepRecorded):
            self.occurred["steps"].add(event.kind)
        elif isinstance(event, Enqueued):
            self.report(Invariant.ORDER, *self.order.check(event))
        elif isinstance(event, Succeeded):
            self.audit.acknowledged(event.follow_ups)
        elif isinstance(event, Leased):
            self.waits.granted(event)
            self._leases[event.job_id, event.sequence] = self._claimed_at[event.cause_command_id]
        elif isinstance(event, Returned) and self.is_doubted(event.job_id, job.lease):
            self.audit.doubted.setdefault(event.job_id, set()).add(job.lease)
        elif isinstance(event, Revived):
            self.revived.add(event.job_id)
        if isinstance(event, Revived | Requeued) or (
            isinstance(event, Enqueued) and event.job_id in fold.purged
        ):
            self.restarted.add(event.job_id)
        self.run_audit([event])
        try:
            fold.add(event, self._now())
        except (AssertionError, KeyError) as error:
            self.report_assertion(Invariant.CONTRACT, record.value.decode(), error)
        else:
            self.extra_jobs.check(event)
            if isinstance(event, JobEvent):
                self._check_job_event(event, fold)

    def _check_job_event(self, event, fold):
        job = fold.checker.jobs[event.job_id]
        if event.state.is_terminal:
            self._records_after[event.partition, event.sequence] = fields_of(job.record)
        self.report(
            Invariant.PROMISES,
            *self.call_order.check(event, self.may_be_lost),
            *self.cursors.check(event, job),
            *fold.backlog.check(event),
        )
        self.report(Invariant.CALLS, *self.calls.check(event, job))
        self.ahead.check(event, job)
        if is_programmed(event):
            self.replays.check(event, job)
            self.occurred["sagas"].update(features_of(event, job))

    def _take_entry(self, record):
        fold, key = self.folds[record.partition], record.key.decode()
        fold.unwritten.pop(key, None)
        if record.value is None:
            fold.entries.pop(key, None)
        else:
            fold.entries[key] = record.value
        if key == POSITION_KEY:  # the last entry of a transaction
            replayed = dirty_range(record.value)
            for job_id, sequence in fold.unwritten.items():
                if sequence not in replayed:
                    self.report(Invariant.TAKEOVER, f"a takeover would now miss event {sequence} of {job_id}")

    def _take_reject(self, record):
        headers = dict(record.headers)
        command, reason = orjson.loads(record.value), headers["reason"].decode()
        if not self.ahead.may_be_refused(
            command, reason, is_forwarded=headers.get("topic", b"").endswith(b".links")
        ):
            self.report(Invariant.REPLIES, f"rejected: {record.headers}")

    def _take_letter(self, record):
        """A dead letter resolves its event, as a delivery does."""
        if (letter := DeadLetter.read(record)) is not None:
            self._letters.add((letter.partition, letter.sequence))
            self._observers.write(partition=letter.partition, sequence=letter.sequence)
