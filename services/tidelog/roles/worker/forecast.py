"""What becomes of a job whose handler is about to end, for code that must tell before the engine does.

It follows `Runner`, which reports the outcome, and the contract's rules for that report. Middleware can still
change the outcome.
"""

from __future__ import annotations

from asyncio import CancelledError
from enum import Enum, auto
from typing import Any

from msgspec import UNSET

from tidelog.handler.context import JobContext
from tidelog.handler.failure import verdict_on
from tidelog.handler.waits import wait_in
from tidelog.retry import BY_POLICY, NextDue, is_last
from tidelog.roles.worker.driver_port import StopReason


class Forecast(Enum):
    """`IS_RETRIED` follows a failed attempt, `IS_RETURNED` one that does not count. `FAILS` is final."""

    SUCCEEDS = auto()
    IS_RETURNED = auto()
    IS_RETRIED = auto()
    FAILS = auto()


def forecast(
    ctx: JobContext[Any], error: BaseException | None, give_up_on: tuple[type[Exception], ...]
) -> Forecast:
    """What follows if the handler raises `error` now, or without one, returns."""
    grant, now, stop, lacks_key = ctx._grant, ctx._now(), ctx._stop_reason, ctx._missing_key  # noqa: SLF001
    if stop is StopReason.LEASE_LOST and (max_expiries := grant.retry.max_expiries) is not UNSET:
        return Forecast.FAILS if (grant.expired or 0) >= max_expiries else Forecast.IS_RETRIED
    due: NextDue = BY_POLICY
    if stop is not StopReason.LEASE_LOST:
        if error is None and lacks_key is None:
            return Forecast.SUCCEEDS
        if stop is StopReason.CANCELLED:
            return Forecast.FAILS  # workers start no further attempt
        if error is None or lacks_key is not None:
            return Forecast.IS_RETURNED
        if wait_in(error) is not None:
            if stop is not StopReason.TIMED_OUT:
                return Forecast.IS_RETURNED
        elif stop is None or not issubclass(type(error), CancelledError):
            due = verdict_on(error, grant, now, give_up_on if stop is None else ()).due
        if stop is StopReason.SHUT_DOWN and due is BY_POLICY:
            return Forecast.IS_RETURNED
    return Forecast.FAILS if is_last(grant, now, due) else Forecast.IS_RETRIED
