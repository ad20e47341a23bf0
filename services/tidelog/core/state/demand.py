"""The demand of a queue: how many slots of workers it can use. Autoscalers read it."""

from __future__ import annotations

from typing import Final

_HORIZON_SECONDS: Final = 60


def demand(running: int, startable: int, *, paused: bool, limit: int | None, tokens: int | None) -> int:
    """The running jobs, and the due ones that the limits of the queue allow to start.

    Args:
        running: the leased jobs.
        startable: the due jobs, as far as the limit for each key allows.
        paused: whether the queue is paused.
        limit: its concurrency limit.
        tokens: how many starts its rate limit allows.
    """
    if paused:
        return running
    if limit is not None:
        startable = min(startable, max(limit - running, 0))
    return running + (startable if tokens is None else min(startable, tokens))


def estimate_tokens(limit: int | None, window_seconds: float | None, burst: int | None) -> int | None:
    """The starts that a rate limit sustains in a minute, at most its burst. None without a limit.

    It stands in for the token bucket, which only the engine has.
    """
    if limit is None or window_seconds is None or burst is None:
        return None
    return min(burst, max(int(limit * _HORIZON_SECONDS / window_seconds), 1))
