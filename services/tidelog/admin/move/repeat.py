"""Repeats the commands that the tables had and a restored log lacks."""

from collections.abc import AsyncIterator
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from tidelog.client.building.checking import check_command
from tidelog.client.sending.dispatcher import Dispatcher
from tidelog.client.sending.exchange import Exchange
from tidelog.util.clock import wall_clock
from tidelog_events import commands
from tidelog_events.identity import ALL_QUEUES, JobId, queue_of
from tidelog_events.instants import SECOND, parse_instant
from tidelog_events.jsontext import NULL, loads
from tidelog_events.key_controls import KEY_TARGET
from tidelog_events.parsing import COMMANDS_BY_TYPE
from tidelog_events.replies import Result
from tidelog_projections.read import lost_changes

if TYPE_CHECKING:
    from tidelog.log.port import Log
    from tidelog.log.topics import Topics
    from tidelog_projections.projection import Projection

_DONE: Final = frozenset(
    {Result.OK, Result.CANCELLED_IMMEDIATELY, Result.CANCELLATION_REQUESTED, Result.PAUSED, Result.RESUMED}
)


async def repeat_saved(
    log: Log, topics: Topics, tables: Projection, timeout: float
) -> AsyncIterator[tuple[str, str | None]]:
    """Send the saved commands one by one. Yields a name for each with None, or with why it stays saved.

    Raises:
        ReplyTimeout: no engine runs. It is safe to repeat the call.
    """
    exchange, saved = Exchange(lambda: nullcontext(log), topics), None
    try:
        dispatcher = Dispatcher(exchange, topics.commands, await log.partitions(topics.commands))
        while page := await tables.read(lost_changes.commands, saved):
            for saved in page:
                what = f"{saved.action} {saved.target}"
                if isinstance(command := _command(saved), str):
                    yield what, command
                    continue
                reply = await dispatcher.execute(command, what, timeout)
                result = Result.NOT_WAITING if getattr(reply, "count", None) == 0 else reply.result
                if result in _DONE:
                    await tables.read(lost_changes.remove, saved)
                yield what, None if result in _DONE else f"it got the result {result.value}"
    finally:
        await exchange.close()


def _command(saved: lost_changes.LostCommand) -> commands.Command | str:
    """The command, or why it cannot be repeated. Values are sent as they were stored, so no key is needed."""
    if saved.is_outdated:
        return "a newer command has changed the same setting"
    if saved.came_too_late:
        return "the job had succeeded or passed a point of no return. Pause it, or it goes forward again"
    if saved.finished_child is not None:
        return (
            f"it would run the undos of {saved.finished_child}, whose work was final. Pause the caller, "
            "or it goes forward again. Run `tidelog repeat-lost` again once its child has ended"
        )
    cls, target = COMMANDS_BY_TYPE[saved.action], saved.target
    value: Any = loads(saved.value or NULL)
    if issubclass(cls, commands.QueueCommand):
        fields = {"queue": target, **(value or {})}
        if issubclass(cls, commands.KeyCommand):
            fields["queue"], fields["concurrency_key"] = target.removeprefix(KEY_TARGET).split("/", 1)
            if fields["queue"] == ALL_QUEUES:
                fields["partition"] = saved.partition
        if until := fields.pop("until", None):
            fields["duration_seconds"] = max((parse_instant(until) - wall_clock()) / SECOND, 0.001)
    elif cls in (commands.PauseSchedule, commands.ResumeSchedule):
        fields = {"schedule_id": target}
    elif not (saved.is_same_job or issubclass(cls, commands.ScheduleCommand)):
        return "its id may belong to another job by now"
    elif cls in (commands.Cancel, commands.PauseJob, commands.ResumeJob):
        fields = {"job_id": target}
    elif cls is commands.SignalJob and saved.value is not None:
        fields = {"job_id": target, "name": saved.name, "payload": value, "command_id": saved.command_id}
    elif cls is commands.SendSignal:
        if value["key"] != target:
            return "its key might also reach jobs that were enqueued after it"
        fields = {"queue": queue_of(JobId(target)), "key": target, "payload": value.get("payload")}
    else:
        return "the tables do not show enough to repeat it"
    fields.setdefault("command_id", f"{lost_changes.REPEATED}{uuid4().hex}")
    return check_command(cls, actor=saved.actor, **fields)
