"""Checks that the events tell the roster of a partition, and that its workers' declarations are in force."""

from tidelog_events import transitions as events
from tidelog_events.limits import strictest


def _fold(all_events):
    """The workers, rests and job types that a reader knows. Yields each event that tells it nothing new."""
    workers, rests, job_types = {}, set(), {}
    for event in all_events:
        before = dict(workers), set(rests), dict(job_types)
        match event:
            case events.RosterReset():
                workers, rests, job_types = {}, set(), {}
                continue
            case events.WorkerJoined():
                workers[event.worker_id] = event.queues, event.application, event.digest, event.slots
            case events.WorkerLeft():
                workers.pop(event.worker_id, None)
                rests = {rest for rest in rests if rest[0] != event.worker_id}
            case events.WorkerResting():
                rests.add((event.worker_id, event.queue, event.job_type or ""))
            case events.WorkerResumed():
                rests.discard((event.worker_id, event.queue, event.job_type or ""))
            case events.JobTypeDeclared():
                job_types[event.application, event.wire_name] = event.declaration
            case events.JobTypeEnded():
                job_types.pop((event.application, event.wire_name), None)
        if before == (workers, rests, job_types):
            yield f"the event {event.sequence}, {event.TYPE}, changes nothing"
    return workers, rests, job_types


def differences_of_roster(state, all_events):
    """Find where a state differs from its events, or does not apply what a live worker declares."""
    told = yield from _fold(each for each in all_events if isinstance(each, events.RosterEvent))
    members = [each for each in state.roster.members.values() if each.queues]
    types = [each for each in state.job_types.values() if state.owns(each.declaration.queue)]
    stored = (
        {each.worker_id: (tuple(each.queues), each.application, each.digest, each.slots) for each in members},
        {(each.worker_id, *rest) for each in members for rest in each.rests},
        {(each.application, each.wire_name): each.declaration for each in types},
    )
    if told != stored:
        yield f"the events of partition {state.partition} tell the roster {told}, not {stored}"
    newest = {}
    for worker_id in state.roster.members:
        if (declared := state.roster.declared.get(worker_id)) is None:
            continue
        for queue, limits in declared.limits.items():
            in_force = state.settings[queue].declared if queue in state.settings else strictest([])
            if strictest([in_force, limits]) != strictest([in_force]):
                yield f"{worker_id} declares {limits} for {queue}, which has {in_force}"
        for name, declaration in declared.code.job_types.items() if declared.code else ():
            newest[declared.application, name] = declaration
    for (application, name), declaration in newest.items():
        if state.job_types.named(name).get(application) != declaration:
            yield f"the job type {name} of {application} is not that of its newest worker"
