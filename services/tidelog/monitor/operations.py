"""Which commands users can send through the monitor, and the scope that each needs.

A new command needs one line here. It can then be sent from a form (`actions.py`) and through the API.
"""

from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from msgspec.structs import replace

from tidelog.client.building.checking import check_command, check_job_id
from tidelog.client.building.schedule import check_default_time_zone
from tidelog.client.errors import (
    UNUSED_SIGNAL,
    WITHOUT_EFFECT,
    Duplicate,
    InvalidCommand,
    JobChanged,
    ScheduleNotFound,
    without_effect,
)
from tidelog.client.freshness import Writes
from tidelog.client.rerun import checked_copy
from tidelog.monitor.problems import STATUS_OF_RESULT, Problem, no_such_job
from tidelog.monitor.security.access import Access, Scope
from tidelog.monitor.security.gate import refuse
from tidelog.observer.dead_letters import request_redrive
from tidelog.observer.errors import UnknownObserver
from tidelog.observer.status import consumer_group
from tidelog.util.clock import wall_clock
from tidelog_events import commands
from tidelog_events.commands import Command, JobCommand, ScheduleCommand
from tidelog_events.completion import with_stated_constants
from tidelog_events.identity import queue_of
from tidelog_events.replies import EnqueueReply, InvalidReply, Reply, Result, SignalReply, StepReply

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tidelog.client.lists.bulk_actions import BulkAction
    from tidelog.monitor.connections import Connections
    from tidelog_events.jsontext import Json


CommandT = TypeVar("CommandT", bound=Command)


class Operation(NamedTuple):
    """The scope that a command needs, and its route in the API. `route` is None if it is declared by hand."""

    scope: Scope
    route: str | None = None


_MAX_NAMED: Final = 20
"""The most queues to name in a refusal."""
_JOB: Final = "POST /jobs/{queue}/{key}/"
_SCHEDULE: Final = "/schedules/{queue}/{name}"
OPERATIONS: Final[dict[type[Command], Operation]] = {
    commands.Enqueue: Operation(Scope.ENQUEUE),
    commands.Cancel: Operation(Scope.CANCEL, f"{_JOB}cancel"),
    commands.Requeue: Operation(Scope.REQUEUE, f"{_JOB}requeue"),
    commands.Revive: Operation(Scope.REQUEUE, f"{_JOB}revive"),
    commands.PauseJob: Operation(Scope.REQUEUE, f"{_JOB}pause"),
    commands.ResumeJob: Operation(Scope.REQUEUE, f"{_JOB}resume"),
    commands.Reschedule: Operation(Scope.REQUEUE, f"{_JOB}reschedule"),
    commands.Purge: Operation(Scope.CANCEL, f"{_JOB}purge"),
    commands.Skip: Operation(Scope.CANCEL, f"{_JOB}skip"),
    commands.SendSignal: Operation(Scope.ENQUEUE, "POST /queues/{queue}/signal"),
    commands.SignalJob: Operation(Scope.ENQUEUE, f"{_JOB}signal"),
    commands.CloseBatch: Operation(Scope.ENQUEUE, f"{_JOB}close"),
    commands.PauseQueue: Operation(Scope.QUEUES),
    commands.ResumeQueue: Operation(Scope.QUEUES),
    commands.SetConcurrencyLimit: Operation(Scope.QUEUES),
    commands.SetKeyLimit: Operation(Scope.QUEUES),
    commands.SetRateLimit: Operation(Scope.QUEUES),
    commands.SetKeyRateLimit: Operation(Scope.QUEUES),
    commands.SetFairness: Operation(Scope.QUEUES),
    commands.PauseKey: Operation(Scope.QUEUES),
    commands.ResumeKey: Operation(Scope.QUEUES),
    commands.SetKey: Operation(Scope.QUEUES),
    commands.PutSchedule: Operation(Scope.SCHEDULES, f"PUT {_SCHEDULE}"),
    commands.RemoveSchedule: Operation(Scope.SCHEDULES, f"DELETE {_SCHEDULE}"),
    commands.PauseSchedule: Operation(Scope.SCHEDULES, f"POST {_SCHEDULE}/pause"),
    commands.ResumeSchedule: Operation(Scope.SCHEDULES, f"POST {_SCHEDULE}/resume"),
    commands.TriggerSchedule: Operation(Scope.SCHEDULES, f"POST {_SCHEDULE}/trigger"),
}


def scope_of(action: BulkAction) -> Scope:
    """The scope for an action on a list of jobs."""
    return Scope.RERUN if action.command is None else OPERATIONS[action.command].scope


async def prepare_rerun(
    connections: Connections,
    access: Access,
    job_id: str,
    generation: int | None = None,
    *,
    if_version: int | None = None,
) -> commands.Enqueue:
    """The enqueue of a job's copy. Raises as `prepare`, `Problem` without a job, or `JobChanged`."""
    known = check_job_id(job_id)
    if not access.allows(Scope.RERUN, queue_of(known)):
        refuse(access, Scope.RERUN, [queue_of(known)])
    if (job := await connections.find(known, lambda tables: tables.job(known))) is None:
        raise no_such_job(job_id)
    projection = await connections.tables(Writes.NONE)
    if if_version not in (None, job.version):
        raise JobChanged(job_id)
    return await checked_copy(job, projection, connections.codec, actor=access.actor, generation=generation)


def prepare(access: Access, cls: type[CommandT], fields: Mapping[str, Json]) -> CommandT:
    """The command of a user. Raises `Problem` if they lack the scope, or `InvalidCommand`."""
    return authorized(access, command_of(access, cls, fields), fields)


def command_of(access: Access, cls: type[CommandT], fields: Mapping[str, Json]) -> CommandT:
    """The first phase of `prepare`, which checks the fields. Raises `InvalidCommand`."""
    return check_command(cls, **{**fields, "actor": access.actor})


def authorized(access: Access, command: CommandT, fields: Mapping[str, Json]) -> CommandT:
    """The second phase of `prepare`, which checks that the user may send the command with these fields."""
    scope = OPERATIONS[type(command)].scope
    queues = set(command.routing_keys())
    if isinstance(command, commands.Enqueue):  # its reply reveals whether the parents exist
        queues.update(map(queue_of, command.parents))
    if not all(access.allows(scope, queue) for queue in queues):
        refuse(access, scope, sorted(queues)[:_MAX_NAMED])
    if isinstance(command, commands.Enqueue | commands.PutSchedule):
        _require_job_type(access, command, command.wire_name)
    if isinstance(command, commands.PutSchedule) and fields.get("time_zone") is None:
        check_default_time_zone()
    if isinstance(command, commands.Enqueue) and command.job_id is None:
        command = replace(command, queue=command.target_queue)  # only this queue has been checked
    given: Any = command
    if isinstance(command, commands.Enqueue | commands.PutSchedule):
        command = with_stated_constants(given, fields)
    return command


def _require_job_type(access: Access, command: Command, wire_name: str | None) -> None:
    """Raise `Problem` unless the user may send the command for a job type, or for all if that is None."""
    scope = OPERATIONS[type(command)].scope
    for queue in command.routing_keys():
        if not access.grants.allows_job_type(scope, queue, wire_name):
            types = "all job types" if wire_name is None else f"the job type {wire_name[:200]!r}"
            raise Problem(403, access.refusal(scope, f"{types} in the queue {queue}"))


async def _check_target(connections: Connections, access: Access, command: Command) -> None:
    """If a scope is limited to job types, check the type of the existing schedule or batch of a command."""
    scope = OPERATIONS[type(command)].scope
    if isinstance(command, commands.Enqueue) or all(
        access.grants.allows_job_type(scope, queue, None) for queue in command.routing_keys()
    ):
        return
    client = await connections.client()
    if isinstance(command, ScheduleCommand):
        schedule = await client.schedule(command.schedule_id)
        if schedule is not None:
            _require_job_type(access, command, schedule.wire_name)
        elif not isinstance(command, commands.PutSchedule):
            raise ScheduleNotFound(command.schedule_id)
    else:  # a signal starts jobs of any type
        job = await client.get(command.job_id) if isinstance(command, JobCommand) else None
        _require_job_type(access, command, None if job is None else job.wire_name)


async def execute(
    connections: Connections, access: Access, cls: type[Command], fields: Mapping[str, Json]
) -> Reply:
    """Send a command for a user, and return the reply of an engine that has accepted it.

    Raises:
        Problem: the user lacks the scope, or an engine has rejected the command.
        TidelogError: a field is malformed, or there was no reply.
    """
    command = prepare(access, cls, fields)
    await _check_target(connections, access, command)
    return await submit(connections, await connections.prepared(command))


async def submit(connections: Connections, command: Command) -> Reply:
    """Send a command that the user may send. Returns and raises as `execute`."""
    if isinstance(command, commands.SendSignal | commands.SignalJob):
        reply = await connections.signal(command)
    else:
        reply = await (await connections.client()).execute(command)
    match reply:
        case InvalidReply():
            raise InvalidCommand(reply.field, reply.message)
        case EnqueueReply(result=Result.DUPLICATE, job_id=str(job_id)):
            raise Duplicate(job_id, reply.state, purged=reply.purged is True)
        case Reply(result=Result.SCHEDULE_NOT_FOUND) if isinstance(command, ScheduleCommand):
            raise ScheduleNotFound(command.schedule_id)
        case Reply() if reply.result in WITHOUT_EFFECT and isinstance(command, JobCommand):
            raise without_effect(command.job_id, reply)
        case StepReply(result=Result.DUPLICATE | Result.NOT_WAITING):
            raise Problem(409, reply.message or UNUSED_SIGNAL[reply.result], result=reply.result)
        case (
            EnqueueReply(message=str(message))
            | SignalReply(message=str(message))
            | StepReply(message=str(message))
        ):
            raise Problem(STATUS_OF_RESULT.get(reply.result, 409), message, result=reply.result)
    return reply


async def redrive_dead_letters(
    connections: Connections, access: Access, observer: str, limit: int | None = None
) -> int:
    """Ask an observer to deliver dead letters again, and return their number. The caller checks the scope."""
    log, topics = await connections.log(), connections.settings.topics
    try:
        await consumer_group(log, topics, observer)
    except UnknownObserver as error:
        raise Problem(404, str(error)) from None
    return await request_redrive(log, topics, observer, actor=access.actor, at=wall_clock(), limit=limit)
