"""The methods of `Client` for queues."""

from __future__ import annotations

from datetime import timedelta

from tidelog.client.building.checking import check_command
from tidelog.client.errors import DEFAULT_TIMEOUT
from tidelog.client.methods.base import ClientBase
from tidelog_events.commands import (
    PauseQueue,
    ResumeQueue,
    SetConcurrencyLimit,
    SetFairness,
    SetKeyLimit,
    SetKeyRateLimit,
    SetRateLimit,
)
from tidelog_events.replies import Result
from tidelog_events.spellings import in_seconds


class QueueMethods(ClientBase):
    """Pauses and limits queues."""

    async def pause_queue(
        self,
        queue: str,
        *,
        duration: float | timedelta | None = None,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Stop starting jobs from a queue. Running jobs continue. Takes the arguments of `cancel`.

        With a `duration`, the pause ends by itself after so many seconds, unless the queue is paused for
        longer or without an end.
        """
        timeout = in_seconds(timeout)
        command = check_command(
            PauseQueue, actor=actor, command_id=command_id, queue=queue, duration_seconds=in_seconds(duration)
        )
        await self._dispatcher.expect(command, f"pause of {queue}", timeout, Result.OK)

    async def resume_queue(
        self,
        queue: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Start jobs from a paused queue again. Takes the arguments of `cancel`."""
        timeout = in_seconds(timeout)
        command = check_command(ResumeQueue, actor=actor, command_id=command_id, queue=queue)
        await self._dispatcher.expect(command, f"resume of {queue}", timeout, Result.OK)

    async def set_concurrency_limit(
        self,
        queue: str,
        limit: int | None,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Limit how many jobs of a queue run at once, over all workers. None removes the limit."""
        timeout = in_seconds(timeout)
        command = check_command(
            SetConcurrencyLimit, actor=actor, command_id=command_id, queue=queue, limit=limit
        )
        await self._dispatcher.expect(command, f"limit of {queue}", timeout, Result.OK)

    async def set_key_limit(
        self,
        queue: str,
        limit: int | None,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Limit how many jobs with the same `concurrency_key` run at once. None removes the limit."""
        timeout = in_seconds(timeout)
        command = check_command(SetKeyLimit, actor=actor, command_id=command_id, queue=queue, limit=limit)
        await self._dispatcher.expect(command, f"key limit of {queue}", timeout, Result.OK)

    async def set_rate_limit(
        self,
        queue: str,
        limit: int | None,
        *,
        per: float | timedelta = 1.0,
        burst: int | None = None,
        per_key: bool = False,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Limit how many jobs of a queue start within `per` seconds. None removes the limit.

        `burst` is how many may start at once after a pause; by default the same as `limit`.
        With `per_key`, this sets or removes a second limit, for the jobs of each `concurrency_key`.
        """
        per = in_seconds(per)
        timeout = in_seconds(timeout)
        command = check_command(
            SetKeyRateLimit if per_key else SetRateLimit,
            actor=actor,
            command_id=command_id,
            queue=queue,
            limit=limit,
            window_seconds=per,
            burst=burst,
        )
        await self._dispatcher.expect(command, f"rate limit of {queue}", timeout, Result.OK)

    async def set_fairness(
        self,
        queue: str,
        fair: bool,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Let the concurrency keys of a queue take turns: a free slot goes to the key that runs fewest jobs.

        With False, jobs start in the order of their due times and priorities again.
        """
        timeout = in_seconds(timeout)
        command = check_command(SetFairness, actor=actor, command_id=command_id, queue=queue, fair=fair)
        await self._dispatcher.expect(command, f"fairness of {queue}", timeout, Result.OK)
