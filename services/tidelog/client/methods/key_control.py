"""The methods of `Client` for single concurrency keys."""

from datetime import timedelta

from msgspec import UNSET, UnsetType

from tidelog.client.building.checking import check_command, check_rate
from tidelog.client.errors import DEFAULT_TIMEOUT
from tidelog.client.methods.base import ClientBase
from tidelog_events.commands import KeyPauseCommand, PauseKey, ResumeKey, SetKey
from tidelog_events.identity import ALL_QUEUES
from tidelog_events.jsontext import Json
from tidelog_events.replies import Reply, Result, ResumeKeyReply
from tidelog_events.spellings import in_seconds


class KeyMethods(ClientBase):
    """Pauses and limits the jobs that have one concurrency key, such as those of a tenant."""

    async def pause_key(
        self,
        queue: str,
        key: str,
        *,
        duration: float | timedelta | None = None,
        actor: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Stop starting the jobs of a queue that have this `concurrency_key`. Running jobs continue.

        The queue `"*"` stands for all queues, including future ones. The jobs keep their due times and their
        order. With a `duration`, the pause ends by itself after that many seconds, unless the key is paused
        for longer or without an end.
        """
        await self._send_pause(PauseKey, queue, key, actor, timeout, duration_seconds=in_seconds(duration))

    async def resume_key(
        self, queue: str, key: str, *, actor: str | None = None, timeout: float | timedelta = DEFAULT_TIMEOUT
    ) -> list[str]:
        """End the pause of a key that was set for this queue, or for `"*"`.

        Returns the other pauses that still hold these jobs: `["*"]` for one in all queues, or the queues in
        which the key has a pause of its own.
        """
        replies = await self._send_pause(ResumeKey, queue, key, actor, timeout)
        return sorted(
            one for each in replies if isinstance(each, ResumeKeyReply) for one in each.still_paused
        )

    async def set_key(
        self,
        queue: str,
        key: str,
        *,
        limit: int | UnsetType | None = UNSET,
        rate: str | UnsetType | None = UNSET,
        weight: int | UnsetType | None = UNSET,
        actor: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Give one `concurrency_key` of a queue its own limits. None removes one, and omitted ones stay.

        Args:
            queue: the queue.
            key: the concurrency key.
            limit: how many of its jobs run at once, in place of the queue's `key_limit`.
            rate: how many of its jobs start, in place of the queue's `key_rate`. Write for example
                `"100/min"` or `"100/min burst 10"`.
            weight: its share of the queue, from 1 to 1,000. Other keys have 1. While any key has a weight,
                the keys take turns as with `fair`, so priorities count only within a key.
            actor: who has done it, for the audit.
            timeout: how long to wait for the engine.

        Raises:
            InvalidCommand: a value is wrong. Nothing has changed.
        """
        given = {"limit": limit, "rate": rate, "weight": weight}
        fields: dict[str, Json] = {name: value for name, value in given.items() if value is not UNSET}
        if not fields:
            raise TypeError("set_key needs a limit, a rate or a weight")
        if rate is not None and rate is not UNSET:
            fields["rate"] = check_rate("rate", rate)
        command = check_command(SetKey, actor=actor, queue=queue, concurrency_key=key, **fields)
        await self._dispatcher.expect(command, f"set_key of {key} in {queue}", in_seconds(timeout), Result.OK)

    async def _send_pause(
        self,
        cls: type[KeyPauseCommand],
        queue: str,
        key: str,
        actor: str | None,
        timeout: float | timedelta,
        **fields: Json,
    ) -> list[Reply]:
        """Send a command to the partition of its queue, or to all partitions at once."""
        seconds = in_seconds(timeout)
        partitions = await self._dispatcher.all_partitions(seconds) if queue == ALL_QUEUES else [None]
        commands = [
            check_command(cls, actor=actor, queue=queue, concurrency_key=key, partition=partition, **fields)
            for partition in partitions
        ]
        return await self._dispatcher.expect_all(commands, f"{cls.TYPE} of {key} in {queue}", seconds)
