"""Keeps the limits, schedules and job types of an application as its running code declares them.

One rule holds for all three: a declaration ends when no live worker declares it, and a live worker of the
same application speaks for its subject. So it outlasts a time without workers, and no other application ends
it.

| subject             | who speaks for it                     | while workers differ, this applies |
|---------------------|---------------------------------------|------------------------------------|
| a queue's limits    | the workers that serve the queue      | the strictest value of each limit  |
| a schedule          | all workers of the application        | that of the newest worker          |
| a job type          | the workers that have its handler     | that of the newest worker          |

`queue_limits.py` and `declared_schedules.py` apply it to the first two. A job type becomes encrypted, or
ceases to be, only once its workers agree. So a canary refuses no producer, and a stray worker exposes no job.
"""

from msgspec.structs import replace

from tidelog.core.decision import Decision
from tidelog.core.rules.declared_schedules import review_schedules
from tidelog.core.rules.queue_limits import review_limits
from tidelog.core.state.declarations import JobTypeEntry
from tidelog.core.state.partition import PartitionState
from tidelog.core.state.roster import Declared
from tidelog_events.declarations import MAX_PART_BYTES, JobTypeDeclaration
from tidelog_events.identity import WorkerId
from tidelog_events.jsontext import NULL
from tidelog_events.parsing import invalid
from tidelog_events.replies import JobTypeReply, Result
from tidelog_events.roster_commands import DescribeJobType
from tidelog_events.transitions import JobTypeDeclared, JobTypeEnded
from tidelog_events.wire import derive, encode


def review(decision: Decision, *changed: Declared | None, replies_to: WorkerId | None = None) -> None:
    """Apply the rule to what a worker has begun or ceased to declare. `replies_to` gets a reply anyway."""
    declared = list(filter(None, changed))
    for queue, application in sorted(
        {(queue, each.application) for each in declared for queue in each.limits}
    ):
        review_limits(decision, queue, application)
    for application in sorted({each.application for each in declared}):
        _review_application(decision, application, replies_to)


def review_all(decision: Decision) -> None:
    """Apply the rule to all that has waited for the roster to be whole."""
    declared = decision.state.roster.declared
    review(decision, *(declared[each] for each in sorted(declared)))


def _review_application(decision: Decision, application: str, replies_to: WorkerId | None) -> None:
    state = decision.state
    review_schedules(decision, application, replies_to)
    for wire_name, declaration in live_job_types(state, application).items():
        before = state.job_types.named(wire_name).get(application)
        if before is not declaration and before != declaration:
            entry = JobTypeEntry(application=application, wire_name=wire_name, declaration=declaration)
            _put_job_type(decision, entry, before)
    if state.roster.is_whole and any(state.roster.of_application(application)):
        forget_unused_code(state, application)


def live_job_types(state: PartitionState, application: str) -> dict[str, JobTypeDeclaration]:
    """The job types that live workers of an application declare, each with the declaration that applies."""
    codes = dict.fromkeys(each.code for _, each in state.roster.of_application(application) if each.code)
    variants: dict[str, list[JobTypeDeclaration]] = {}
    for code in reversed(codes):
        for wire_name, declaration in code.job_types.items():
            variants.setdefault(wire_name, []).append(declaration)
    return {
        wire_name: _prevailing(each, state.job_types.named(wire_name).get(application), state.roster.is_whole)
        for wire_name, each in variants.items()
    }


def _prevailing(
    oldest_first: list[JobTypeDeclaration], in_force: JobTypeDeclaration | None, is_roster_whole: bool
) -> JobTypeDeclaration:
    """The newest declaration that leaves the encryption as it is, unless no worker may have such a one."""
    if in_force is None:
        return oldest_first[-1]
    if agreeing := [each for each in oldest_first if each.encrypted == in_force.encrypted]:
        return agreeing[-1]
    return oldest_first[-1] if is_roster_whole else in_force


def forget_unused_code(state: PartitionState, application: str) -> None:
    """Delete the announced declarations of an application that no member has."""
    declarations = state.roster.declarations
    used = {each.digest for each in state.roster.members.values()}
    for _, part in sorted(declarations.items()):
        if part.application == application and part.digest not in used:
            declarations.remove(part)


def _put_job_type(decision: Decision, entry: JobTypeEntry, before: JobTypeDeclaration | None) -> None:
    state = decision.state
    state.job_types.put(entry)
    if before is not None and state.owns(before.queue) and not state.owns(entry.declaration.queue):
        decision.publish(derive(JobTypeEnded, entry, **decision.event_fields()))
    publish_job_type(decision, entry)


def publish_job_type(decision: Decision, entry: JobTypeEntry) -> None:
    """Write the event of a job type, if this partition has its queue."""
    if decision.state.owns(entry.declaration.queue):
        decision.publish(derive(JobTypeDeclared, entry, **decision.event_fields()))


def describe_job_type(decision: Decision, command: DescribeJobType) -> None:
    """Tell a sender that cannot read the table `job_types` what it would find there."""
    in_force = sorted(decision.state.job_types.named(command.wire_name).items())
    declarations = {application: replace(each, result_schema=NULL) for application, each in in_force}
    if len(encode(declarations)) <= MAX_PART_BYTES:
        decision.reply(command, Result.OK, JobTypeReply, declarations=declarations)
    else:
        reason = "has more declarations than fit into a reply. Let the sender read the table job_types"
        decision.reply_invalid(invalid(command, "wire_name", reason))
