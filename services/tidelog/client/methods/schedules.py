"""The methods of `Client` for schedules."""

from datetime import timedelta
from typing import Literal

from tidelog.client.building.checking import check_command
from tidelog.client.building.schedule import Schedule, bare_command, check_time_zone, declared_schedule
from tidelog.client.errors import DEFAULT_TIMEOUT, InvalidCommand, ScheduleNotFound, unexpected_reply
from tidelog.client.methods.base import ClientBase
from tidelog.client.sending.encoding import encrypted_schedule, stored_command
from tidelog_events.commands import Command, PauseSchedule, RemoveSchedule, ResumeSchedule, TriggerSchedule
from tidelog_events.replies import Result, TriggerReply
from tidelog_events.spellings import in_seconds


class ScheduleMethods(ClientBase):
    """Creates and changes schedules."""

    async def put_schedule(
        self,
        schedule: Schedule,
        *,
        data_key: Literal[False] | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Create a schedule, or replace the one with the same id.

        Nothing changes if the schedule exists with the same definition. Ticks that the old definition missed
        are handled by its `catch_up` first. Takes the options of `cancel`.

        In a handler, the schedule and its jobs get the data key of the running job, unless `data_key` is
        False.
        """
        timeout = in_seconds(timeout)
        if data_key not in (None, False):
            raise InvalidCommand("data_key", "a schedule can only inherit a data key; pass False or None")
        check_time_zone(schedule)
        declared = schedule if self._catalog is None else declared_schedule(schedule, self._catalog)
        command = declared.command(actor=actor, command_id=command_id)
        if declared is schedule and (bare := bare_command(schedule, command)) is not None:
            found = await self._dispatcher.declarer.completed(bare, timeout)
            command = bare if found is None else found.command
        command, key = await self._dispatcher.inheriting(command, timeout, data_key)
        command = encrypted_schedule(self.codec, command, has_secrets=declared.has_secrets, key=key)
        command = await stored_command(self.codec, command)
        await self._dispatcher.expect(command, f"put of schedule {schedule.schedule_id}", timeout, Result.OK)

    async def remove_schedule(
        self,
        schedule_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Remove a schedule. The jobs that it has enqueued stay. Takes the options of `cancel`.

        Raises:
            ScheduleNotFound: the schedule does not exist.
        """
        await self._change(RemoveSchedule, "removal", schedule_id, actor, command_id, timeout)

    async def pause_schedule(
        self,
        schedule_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Skip the ticks of a schedule until it is resumed. Takes the options of `cancel`.

        It can still be triggered, and stays paused when it is put again.

        Raises:
            ScheduleNotFound: the schedule does not exist.
        """
        await self._change(PauseSchedule, "pause", schedule_id, actor, command_id, timeout)

    async def resume_schedule(
        self,
        schedule_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """End the pause of a schedule. Skipped ticks are not made up for. Takes the options of `cancel`.

        Raises:
            ScheduleNotFound: the schedule does not exist.
        """
        await self._change(ResumeSchedule, "resume", schedule_id, actor, command_id, timeout)

    async def trigger_schedule(
        self,
        schedule_id: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> str:
        """Enqueue a job of a schedule now, in addition to its ticks, and return the job's id.

        Repeating the call with the same `command_id` returns the same job. Takes the options of `cancel`.

        Raises:
            ScheduleNotFound: the schedule does not exist.
        """
        timeout = in_seconds(timeout)
        command = check_command(TriggerSchedule, actor=actor, command_id=command_id, schedule_id=schedule_id)
        what = f"trigger of schedule {schedule_id}"
        reply = await self._dispatcher.execute(command, what, timeout, repeat=True)
        if reply.result is Result.SCHEDULE_NOT_FOUND:
            raise ScheduleNotFound(schedule_id)
        if isinstance(reply, TriggerReply) and reply.job_id is not None:
            return reply.job_id
        raise unexpected_reply(reply, what)

    async def _change(
        self,
        cls: type[Command],
        what: str,
        schedule_id: str,
        actor: str | None,
        command_id: str | None,
        timeout: float | timedelta,
    ) -> None:
        timeout = in_seconds(timeout)
        command = check_command(cls, actor=actor, command_id=command_id, schedule_id=schedule_id)
        await self._dispatcher.expect(command, f"{what} of schedule {schedule_id}", timeout, Result.OK)
