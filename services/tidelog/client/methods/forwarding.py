"""The methods of `Client` for commands as objects."""

from __future__ import annotations

from datetime import timedelta

from tidelog.client.errors import DEFAULT_TIMEOUT
from tidelog.client.methods.base import ClientBase
from tidelog.client.sending.encrypting import encrypted_command
from tidelog_events.commands import Command, Enqueue, RecordStep, SignalJob, TriggerSchedule
from tidelog_events.replies import Reply
from tidelog_events.spellings import in_seconds


class ForwardingMethods(ClientBase):
    """Sends commands that the caller has built."""

    async def execute(self, command: Command, *, timeout: float | timedelta = DEFAULT_TIMEOUT) -> Reply:
        """Send any command, and return the reply of the engine, also if that rejects it.

        For programs that pass on the commands of others. An `Enqueue` must have a `job_id`. With
        encryption, its payload is encrypted with the current key, unless it is an envelope already.
        """
        timeout = in_seconds(timeout)
        if self.cipher is not None:
            command = encrypted_command(self.cipher.current, command)
        is_safe = isinstance(command, Enqueue | TriggerSchedule | RecordStep | SignalJob)
        return await self._dispatcher.execute(command, f"the command {command.TYPE}", timeout, repeat=is_safe)

    async def execute_enqueues(
        self, commands: list[Enqueue], *, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> list[Reply]:
        """Send several enqueues, all or none, and return the replies in the same order.

        As `execute`, with the bounds of `enqueue_many(atomic=True)`. Each must also have a `command_id`.

        Raises:
            BatchTooLarge: nothing was sent.
            OutcomeUnknown: the log has all of them or none. It is safe to repeat the call.
        """
        timeout = in_seconds(timeout)
        if self.cipher is not None:
            commands = [encrypted_command(self.cipher.current, command) for command in commands]
        return await self._dispatcher.execute_all("enqueue", commands, timeout, atomic=True)
