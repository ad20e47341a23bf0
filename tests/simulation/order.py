"""Checks that what was sent first is decided first, whether it travels in `commands` or in `links`.

It knows only when the log got each record, and what the events and replies say. Time is the count of appends.
"""

import orjson

from tidelog_events.identity import is_generated


class SendOrder:
    """No job with a key overtakes an earlier one, and no command overtakes the job that it names."""

    def __init__(self):
        self._now = 0
        self._called = {}  # by command id: when its sender began, at the latest
        self._carried = set()  # each job id with the id of a command that describes this job
        self._logged = {}  # by such a pair: when the log got the last record that can create the job
        self._about = {}  # by command id: the job that it controls
        self._answered = {}  # by job id: when the latest command about it was sent that has a reply
        self._newest = {}  # by partition: when the latest of its jobs with a key was sent, and its id

    def appended(self):
        self._now += 1

    def called(self, jobs):
        """The offsets of an atomic batch are taken before its commit."""
        for job in jobs:
            self._called.setdefault(job.command_id, self._now)

    def sent(self, command):
        """The log has got a command, or has got it again after it was forwarded."""
        command_id = command.get("command_id")
        self._called.setdefault(command_id, self._now)
        for job_id in _new_jobs(command):
            self._carried.add((job_id, command_id))
            self._logged[job_id, command_id] = self._now
        if command["type"] in ("cancel", "signal_job", "resume_job", "pause_job", "requeue", "close_batch"):
            self._about[command_id] = command["job_id"]

    def linked(self, record):
        value = orjson.loads(record.value)
        if ("message", b"1") not in record.headers:
            self.sent(value)
        elif value["type"] in ("follow_up", "start_child") and "command" in value:
            self._logged[value["command"]["job_id"], value.get("cause_command_id")] = self._now

    def replied(self, reply):
        if job_id := self._about.get(reply.get("command_id")):
            self._answered[job_id] = max(self._called[reply["command_id"]], self._answered.get(job_id, 0))

    def check(self, event):
        """A job that waits for the states of its parents is created late, unless it is a follow-up."""
        pair = event.job_id, event.cause_command_id
        if pair not in self._carried:
            return
        may_be_late = bool(event.parents) and event.worker_id is None
        logged = self._now if may_be_late else self._logged[pair]
        if logged < self._answered.get(event.job_id, 0):
            yield f"a command has not found {event.job_id}, which the log had before it was sent"
        if (
            event.unique_key is None
            and event.order_key is None
            and is_generated(event.job_id.partition("/")[2])
        ):
            return
        newest = self._newest.get(event.partition, (0, ""))
        if logged < newest[0]:
            yield f"{newest[1]} has overtaken {event.job_id}, which the log had before it was sent"
        self._newest[event.partition] = max(newest, (self._called[event.cause_command_id], event.job_id))


def _new_jobs(command):
    if command["type"] == "enqueue":
        return [command["job_id"]]
    if command["type"] == "record_step" and command.get("kind") == "Call" and command.get("value"):
        return [command["value"]["job_id"]]
    return [each["job_id"] for row in command.get("outcomes", ()) for each in row.get("follow_ups", ())]
