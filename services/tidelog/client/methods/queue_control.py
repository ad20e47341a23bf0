"""The methods of `Client` for queues."""

from datetime import timedelta

from tidelog.client.building.checking import check_command, check_rate
from tidelog.client.errors import DEFAULT_TIMEOUT, InvalidCommand
from tidelog.client.methods.base import ClientBase
from tidelog_events.commands import (
    Command,
    PauseQueue,
    ResetLimits,
    ResumeQueue,
    SetConcurrencyLimit,
    SetFairness,
    SetKeyLimit,
    SetKeyRateLimit,
    SetRateLimit,
)
from tidelog_events.jsontext import Json
from tidelog_events.limits import with_strict_burst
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

        With a `duration`, the pause ends by itself after that many seconds, unless the queue is paused for
        longer or without an end.
        """
        await self._set(
            PauseQueue, "pause", queue, actor, command_id, timeout, duration_seconds=in_seconds(duration)
        )

    async def resume_queue(
        self,
        queue: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Start jobs from a paused queue again. Takes the arguments of `cancel`."""
        await self._set(ResumeQueue, "resume", queue, actor, command_id, timeout)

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
        await self._set(SetConcurrencyLimit, "limit", queue, actor, command_id, timeout, limit=limit)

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
        await self._set(SetKeyLimit, "key limit", queue, actor, command_id, timeout, limit=limit)

    async def set_rate_limit(
        self,
        queue: str,
        limit: str | int | None,
        *,
        per: float | timedelta = 1.0,
        burst: int | None = None,
        per_key: bool = False,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Limit how many jobs of a queue start in a window of time.

        Args:
            queue: the queue.
            limit: a rate as `App.queue` takes it, such as `"100/min"`. None removes the limit.
            per, burst: the window in seconds and the burst, if `limit` is only the rate's number.
            per_key: set or remove a second limit, for the jobs of each `concurrency_key`.
        """
        if not isinstance(limit, str):
            rate = with_strict_burst({"limit": limit, "window_seconds": in_seconds(per), "burst": burst})
        elif per == 1 and burst is None:
            rate = check_rate("limit", limit)
        else:
            raise InvalidCommand("limit", f"limit is the whole rate {limit!r}, so leave out per and burst")
        cls = SetKeyRateLimit if per_key else SetRateLimit
        await self._set(cls, "rate limit", queue, actor, command_id, timeout, **rate)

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
        await self._set(SetFairness, "fairness", queue, actor, command_id, timeout, fair=fair)

    async def reset_limits(
        self,
        queue: str,
        *,
        actor: str | None = None,
        command_id: str | None = None,
        timeout: float | timedelta = DEFAULT_TIMEOUT,
    ) -> None:
        """Give up all overrides of a queue, so that the limits of `App.queue` apply. A pause stays.

        What `set_concurrency_limit`, `set_key_limit`, `set_rate_limit` and `set_fairness` set is an override,
        which outlasts restarts and deploys. Setting a limit to its declared value ends that one override.
        """
        await self._set(ResetLimits, "reset of the limits", queue, actor, command_id, timeout)

    async def _set(
        self,
        cls: type[Command],
        what: str,
        queue: str,
        actor: str | None,
        command_id: str | None,
        timeout: float | timedelta,
        **fields: Json,
    ) -> None:
        command = check_command(cls, actor=actor, command_id=command_id, queue=queue, **fields)
        await self._dispatcher.expect(command, f"{what} of {queue}", in_seconds(timeout), Result.OK)
