"""Checks the log against what its events do not show: the order of a call, cursors, and unread signals."""

from collections import defaultdict
from itertools import pairwise

import orjson

from tidelog_events.states import JobState
from tidelog_events.transitions import DeadLettered, Enqueued, Leased, RetryScheduled, Returned, StepRecorded


class CallOrder:
    """The jobs of a call with the same order key join its line in the order of the list.

    Attributes:
        forwarded: the commands that went to another partition first. They have no order.
    """

    def __init__(self):
        self.forwarded = set()
        self._earlier = {}
        self._enqueued = set()

    def called(self, jobs):
        """Jobs with a unique key or a batch do not count: they may be refused at first, or be held."""
        lines = defaultdict(list)
        for job in jobs:
            command = job.command()
            if job.order_key is not None and command.unique_key is None and command.member_of is None:
                lines[job.queue, job.order_key].append(job)
        for line in lines.values():
            self._earlier |= {job.command_id: earlier for earlier, job in pairwise(line)}

    def check(self, event, may_be_lost):
        if not isinstance(event, Enqueued):
            return
        self._enqueued.add(event.job_id)
        earlier = self._earlier.get(event.cause_command_id)
        if (
            earlier
            and earlier.job_id not in self._enqueued
            and earlier.command_id not in self.forwarded | may_be_lost
            and event.cause_command_id not in self.forwarded
        ):
            yield f"{event.job_id} has overtaken {earlier.job_id} of the same call"


class Cursors:
    """An attempt begins with the cursor that the log has, and its outcome has the latest one by then."""

    def __init__(self):
        self._granted, self._saved, self._owed = {}, {}, {}

    def saved(self, ctx):
        self._saved[ctx.job_id, ctx.lease] = ctx.cursor

    def reported(self, outcome):
        """A worker has decided on an outcome, perhaps without waiting for the end of the handler."""
        self._owed[outcome.job_id, outcome.lease] = self._saved.get((outcome.job_id, outcome.lease))

    def check_read(self, ctx):
        if ctx.cursor != (granted := self._granted[ctx.job_id, ctx.lease]):
            yield f"{ctx.job_id} began with the cursor {ctx.cursor}, not {granted}"

    def check(self, event, job):
        """`job` is as the event has left it."""
        cursor = orjson.loads(bytes(job.steps.cursor))
        if isinstance(event, Leased):
            self._granted[event.job_id, event.sequence] = cursor
        elif isinstance(event, RetryScheduled | DeadLettered | Returned) and event.worker_id is not None:
            saved = self._owed.get((event.job_id, job.lease))
            if saved is not None and saved != cursor:
                yield f"{event.job_id} saved the cursor {saved}, but the log has {cursor}"


_PATIENCE = 0.5


class Backlog:
    """A signal that was in the log of a partition before a takeover is not too late."""

    def __init__(self):
        self._sent = {}
        self._owed = {}  # by job and name of the wait, the command that ends it
        self._sent_at = {}  # by command id, when each undecided copy of a signal has reached the log
        self._overdue_at = None  # when such a copy that had waited long was last decided

    def sent(self, command, now):
        if command["type"] in ("signal", "signal_job"):
            self._sent[command["command_id"]] = command
            self._sent_at.setdefault(command["command_id"], []).append(now)

    def replied(self, reply, now):
        if times := self._sent_at.get(reply.get("command_id")):
            if self.has_overdue_signal(now):
                self._overdue_at = now
            del times[0]

    def has_overdue_signal(self, now):
        """Whether a signal has waited so long that other commands may overtake it, up to this transaction."""
        firsts = [times[0] for times in self._sent_at.values() if times]
        return self._overdue_at == now or any(now - each >= _PATIENCE for each in firsts)

    def taken_over(self, jobs, undecided):
        """Note the waits of these `LoggedJob`s that an undecided command will end."""
        self._owed = {
            (job_id, command.get("name")): command_id
            for command_id, command in reversed(self._sent.items())
            if command_id in undecided
            for job_id, job in jobs.items()
            if _waits_for(job, command)
        }

    def check(self, event):
        if not self._owed:
            return
        is_step = isinstance(event, StepRecorded)
        has_timed_out = event.kind == "Timeout" if is_step else isinstance(event, DeadLettered)
        if has_timed_out and (event.job_id, event.name if is_step else None) in self._owed:
            yield f"{event.job_id} timed out, although its signal was sent before the takeover"
        # One command reaches only so many jobs. The others wait for the client's next one.
        self._owed = {
            (job_id, name): command_id
            for (job_id, name), command_id in self._owed.items()
            if command_id != event.cause_command_id
            and not (job_id == event.job_id and event.state.is_terminal)
        }


def _waits_for(job, command):
    record = job.record
    if command["type"] == "signal_job":
        return record.job_id == command["job_id"] and command["name"] in job.steps.timeouts
    if record.state is not JobState.AWAITING_PARENT or record.signal is None:
        return False
    return (record.queue, record.signal.key, record.signal.received_at) == (
        command["queue"],
        command["key"],
        None,
    )
