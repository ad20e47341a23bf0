"""Workers join and leave the roster of a partition (docs/how-to/workers.md#the-roster).

Each change of the roster is followed by a review of what the worker has declared (`declarations.py`).
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from msgspec.structs import replace

from tidelog.core.decision import Decision, Rules
from tidelog.core.rules.declarations import describe_job_type, publish_job_type, review, review_all
from tidelog.core.rules.declared_schedules import missing_schedules
from tidelog.core.rules.queue_limits import stricter_applications
from tidelog.core.state.crew import ALL_TYPES
from tidelog.core.state.declarations import DeclarationPart
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.roster import SILENCE_WITHOUT_INTERVAL, Rest, RosterMember
from tidelog_events.commands import Claim
from tidelog_events.declarations import LONGEST_INTERVAL, LONGEST_WATCH, USUAL_INTERVAL
from tidelog_events.identity import QueueName, WorkerId
from tidelog_events.instants import Micros, later
from tidelog_events.parsing import invalid
from tidelog_events.replies import AnnouncementReply, Result
from tidelog_events.roster_commands import Announce, DescribeJobType, PublishRoster
from tidelog_events.transitions import (
    LeaveReason,
    RestEvent,
    RosterReset,
    WorkerJoined,
    WorkerLeft,
    WorkerResting,
    WorkerResumed,
)
from tidelog_events.wire import derive

_WORKERS_PER_STEP: Final = 200
"""The interval grows in steps with the workers of a queue, so that they send it 13 idle commands a second."""
_MAX_CLAIMED_QUEUES: Final = 1_000
"""Each queue that a worker adds by a claim repeats the others in an event. Further ones are not listed."""
_MAX_RESTS: Final = 20
"""How many rests of one worker the events name."""


def announce(decision: Decision, command: Announce) -> None:
    """Add or renew a member, and put what it declares into effect."""
    roster, worker_id = decision.state.roster, command.worker_id
    if command.leaves:
        leave(decision, worker_id, LeaveReason.STOPPED)
        decision.reply(command, Result.OK, AnnouncementReply)
        return
    code = roster.declarations.code.get(command.digest)
    if code is not None and code.application != command.application:
        decision.reply_invalid(invalid(command, "digest", f"belongs to the application `{code.application}`"))
        return
    if code is None and command.declaration is not None:
        roster.declarations.add(derive(DeclarationPart, command))
    member = replace(
        roster.find_or_new(worker_id),
        queues=dict.fromkeys(command.queues),
        application=command.application,
        slots=command.slots,
        digest=command.digest,
        reply_to=command.reply_to,
    )
    interval = _interval_for(decision.state, command)
    member.interval = max(interval, command.interval_seconds)
    save_member(decision, member)
    before = roster.declared.get(worker_id)
    roster.adopt_code(member)
    if (declared := roster.declared.get(worker_id)) != before:
        review(decision, before, declared, replies_to=worker_id)
    decision.reply(
        command,
        Result.OK,
        AnnouncementReply,
        interval_seconds=interval,
        needs_declaration=declared is None,
        missing=missing_schedules(decision.state, worker_id),
        stricter=stricter_applications(decision.state, declared),
    )


def _interval_for(state: PartitionState, command: Announce) -> Micros:
    """How often a worker is to be heard. A queue with few workers notices the loss of one soon."""
    roster = state.roster
    code = roster.declarations.code.get(command.digest)
    if command.queues:
        workers = min(roster.served_by[queue] for queue in command.queues)
    elif code is not None and any(map(state.owns, code.schedules)):
        workers = len(roster.members)
    else:
        return LONGEST_INTERVAL
    return Micros(min(USUAL_INTERVAL * (1 + workers // _WORKERS_PER_STEP), LONGEST_WATCH))


def note_claim(decision: Decision, command: Claim) -> None:
    """A claim makes its worker a member that serves the queue."""
    roster = decision.state.roster
    member = roster.members.get(command.worker_id)
    if member is None or (command.queue not in member.queues and len(member.queues) < _MAX_CLAIMED_QUEUES):
        member = roster.find_or_new(command.worker_id)
        queues = {**member.queues, command.queue: None}
        save_member(decision, replace(member, queues=queues, slots=command.slots or member.slots))


def save_member(decision: Decision, member: RosterMember) -> None:
    """Store a member that has just been heard, and publish what has changed."""
    roster = decision.state.roster
    before = roster.members.get(member.worker_id)
    roster.put(member, decision.now)
    if before is not None and before.queues and not member.queues:
        _publish_leave(decision, before, LeaveReason.STOPPED)
    elif before is None or _joined(decision, before) != _joined(decision, member):
        _publish_join(decision, member)


def leave(decision: Decision, worker_id: WorkerId, reason: LeaveReason) -> None:
    """Remove a worker, and with it the declarations that only it has held."""
    roster = decision.state.roster
    if (member := roster.members.get(worker_id)) is None:
        return
    declared = roster.declared.get(worker_id)
    roster.remove(worker_id)
    _leave_crews(decision, worker_id)
    _publish_leave(decision, member, reason)
    if reason is LeaveReason.SILENT and declared is not None and (declared.limits or declared.schedules):
        roster.doubt(decision.now)
    review(decision, declared)


def stop_serving(decision: Decision, worker_id: WorkerId) -> None:
    """A worker has withdrawn its claims. One that sends `declare_schedules` still does, until it leaves."""
    roster = decision.state.roster
    declared = roster.declared.get(worker_id)
    if declared is not None and declared.code is None and declared.schedules:  # it would return as the newest
        save_member(decision, replace(roster.members[worker_id], queues={}, rests=()))
        _leave_crews(decision, worker_id)
    else:
        leave(decision, worker_id, LeaveReason.STOPPED)


def _leave_crews(decision: Decision, worker_id: WorkerId) -> None:
    """The other workers may now get the jobs that they have left to this one."""
    for _, queue in sorted(decision.state.queues.items()):
        if not queue.crew.is_uniform:
            decision.wake_claims(queue.name)
        queue.crew.remove(worker_id)


def end_silent_members(decision: Decision, limit: int) -> None:
    """Apply the rule of silence, and end the doubt that it has caused."""
    state, roster = decision.state, decision.state.roster
    for worker_id in roster.timers.take_due(state.lease_time, limit):
        member = roster.members[worker_id]
        if (silent_at := later(roster.heard_at[worker_id], member.silence)) > state.lease_time:
            roster.timers.set(worker_id, silent_at)
        elif _is_awaited(state, member):
            roster.put(member, decision.now)
        else:
            leave(decision, worker_id, LeaveReason.SILENT)
    if roster.whole_at is not None and roster.whole_at <= state.lease_time:
        roster.whole_at = None
        roster.is_whole = bool(roster.members)  # otherwise the first worker to return starts the wait again
        review_all(decision)


def _is_awaited(state: PartitionState, member: RosterMember) -> bool:
    """Whether a worker has no reason to send a command: its claim is parked, or it only has to report."""
    queues = [state.queues[name] for name in member.queues if name in state.queues]
    if any(member.worker_id in queue.parked for queue in queues):
        return True
    return member.interval is None and any(queue.is_leased_by(member.worker_id) for queue in queues)


def continue_after_takeover(decision: Decision) -> None:
    """All members have just been heard. Their rests have ended, because no engine stores failures."""
    roster = decision.state.roster
    roster.is_restored = False
    if not roster.is_whole:
        roster.doubt(decision.now, SILENCE_WITHOUT_INTERVAL)
    for member in list(roster.members.values()):
        roster.put(member, decision.now)
        _set_rests(decision, member, ())
    if roster.needs_reset:
        _publish_all(decision)
    review_all(decision)  # a member may have waited for a declaration that another one has sent


# Events


def publish_roster(decision: Decision, command: PublishRoster) -> None:
    """Write the roster and the job types again."""
    decision.state.roster.is_published = True
    _publish_all(decision)
    decision.reply(command, Result.OK)


def _publish_all(decision: Decision) -> None:
    state = decision.state
    state.roster.needs_reset = False
    decision.publish(RosterReset(**decision.event_fields()))
    for member in state.roster.members.values():
        _publish_join(decision, member)
        _publish_rests(decision, WorkerResting, member, member.rests)
    for _, entry in sorted(state.job_types.items()):
        publish_job_type(decision, entry)


def _joined(decision: Decision, member: RosterMember) -> WorkerJoined:
    return derive(WorkerJoined, member, **decision.event_fields(), queues=tuple(member.queues))


def _publish_join(decision: Decision, member: RosterMember) -> None:
    if member.queues:
        decision.publish(_joined(decision, member))


def _publish_leave(decision: Decision, member: RosterMember, reason: LeaveReason) -> None:
    if member.queues:
        decision.publish(WorkerLeft(**decision.event_fields(), worker_id=member.worker_id, reason=reason))


def publish_changed_rests(decision: Decision) -> None:
    """Write an event for each rest that has begun or ended in this decision."""
    roster = decision.state.roster
    for (queue, worker_id), job_types in roster.changed_rests.items():
        if (member := roster.members.get(worker_id)) is not None:
            _set_rests(decision, member, _rests_with(member, queue, job_types))
    roster.changed_rests.clear()


def _rests_with(member: RosterMember, queue: QueueName, job_types: tuple[str, ...]) -> tuple[Rest, ...]:
    others = [rest for rest in member.rests if rest[0] != queue]
    own = [(queue, each) for each in ((ALL_TYPES,) if ALL_TYPES in job_types else job_types)]
    return tuple(islice([*others, *own], _MAX_RESTS))


def _set_rests(decision: Decision, member: RosterMember, rests: tuple[Rest, ...]) -> None:
    before, member.rests = member.rests, rests
    if before == rests:
        return
    decision.state.roster.members.changed[member.worker_id] = None
    _publish_rests(decision, WorkerResumed, member, [each for each in before if each not in rests])
    begun = [each for each in rests if each not in before]
    _publish_rests(decision, WorkerResting, member, begun)
    for queue, job_type in begun:
        jobs = "all jobs" if job_type == ALL_TYPES else f"the jobs {job_type!r}"
        reason = "because it only fails them, and another worker does not"
        warning = f"The worker {member.worker_id} rests from {jobs} of the queue {queue}, {reason}."
        decision.warnings += (f"{warning} Read its log.",)


def _publish_rests(
    decision: Decision, cls: type[RestEvent], member: RosterMember, rests: Iterable[Rest]
) -> None:
    for queue, job_type in rests:
        fields = decision.event_fields()
        decision.publish(cls(**fields, worker_id=member.worker_id, queue=queue, job_type=job_type or None))


RULES: Final[Rules] = {Announce: announce, PublishRoster: publish_roster, DescribeJobType: describe_job_type}
