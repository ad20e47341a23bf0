"""The limits of a queue as one value, which code declares (docs/how-to/queues.md#declared-limits)."""

from collections.abc import Collection, Iterable
from enum import StrEnum
from fractions import Fraction
from typing import Annotated, Final, TypeAlias

import msgspec

from tidelog_events import bounds
from tidelog_events.fields import InvalidValue, seconds, whole_number
from tidelog_events.instants import SECOND, Micros


def _within_window(window: Micros) -> Micros:
    if window > bounds.MAX_RATE_WINDOW_SECONDS * SECOND:
        raise InvalidValue(f"must be at most {bounds.MAX_RATE_WINDOW_SECONDS} seconds")
    return window


WindowField: TypeAlias = Annotated[
    Micros, seconds(positive=True).then(_within_window, maximum=bounds.MAX_RATE_WINDOW_SECONDS)
]


class Rate(msgspec.Struct, frozen=True, gc=False):
    """At most `limit` jobs are granted in each window, after a `burst`."""

    limit: Annotated[int, whole_number(1, bounds.MAX_RATE)]
    window_seconds: WindowField
    burst: Annotated[int, whole_number(1, bounds.MAX_RATE)]


def estimate_tokens(limit: int | None, window_seconds: float | None, burst: int | None) -> int | None:
    """The starts that a rate limit sustains in a minute, at most its burst. None without a limit.

    It stands in for the token bucket, which only the engine has.
    """
    if limit is None or window_seconds is None or burst is None:
        return None
    return min(burst, max(int(limit * 60 / window_seconds), 1))


LimitValue: TypeAlias = int | Rate | bool | None


class LimitName(StrEnum):
    """A field of `Limits` that an operator can override."""

    LIMIT = "limit"
    KEY_LIMIT = "key_limit"
    RATE = "rate"
    KEY_RATE = "key_rate"
    FAIR = "fair"


class Limits(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The limits of a queue, those for each concurrency key, and whether the keys take turns.

    `retention_seconds` is how long the queue keeps its ended jobs. Only a declaration sets it.
    """

    limit: Annotated[int, whole_number(1, bounds.MAX_CONCURRENCY_LIMIT)] | None = None
    key_limit: Annotated[int, whole_number(1, bounds.MAX_CONCURRENCY_LIMIT)] | None = None
    rate: Rate | None = None
    key_rate: Rate | None = None
    fair: bool = False
    retention_seconds: Annotated[Micros, seconds(positive=True)] | None = None

    def value_of(self, name: LimitName) -> LimitValue:
        """The value of one limit."""
        value: LimitValue = getattr(self, name)
        return value


UNLIMITED: Final = Limits()


def strictest(declarations: Collection[Limits]) -> Limits:
    """The limits that satisfy all declarations, whatever their order, and the longest retention."""
    return Limits(
        limit=_lowest(each.limit for each in declarations),
        key_limit=_lowest(each.key_limit for each in declarations),
        rate=_slowest(each.rate for each in declarations),
        key_rate=_slowest(each.key_rate for each in declarations),
        fair=any(each.fair for each in declarations),
        retention_seconds=max(filter(None, (each.retention_seconds for each in declarations)), default=None),
    )


def _lowest(limits: Iterable[int | None]) -> int | None:
    return min(filter(None, limits), default=None)


def _slowest(rates: Iterable[Rate | None]) -> Rate | None:
    """The lowest rate with the smallest burst, which may come from another declaration."""
    given = list(filter(None, rates))
    if not given:
        return None
    slowest = min(given, key=lambda rate: (Fraction(rate.limit, rate.window_seconds), rate.limit))
    return Rate(slowest.limit, slowest.window_seconds, min(rate.burst for rate in given))


def overridden(in_effect: Limits, declared: Limits, recorded: Collection[LimitName]) -> tuple[LimitName, ...]:
    """The limits that an operator has set.

    Args:
        in_effect: the limits that apply.
        declared: those that workers declare.
        recorded: the `overrides` of the last `limits_declared`. A queue without a declaration has no such
            event, so any limit that differs from its declared value is an override too.
    """
    return tuple(
        name for name in LimitName if name in recorded or in_effect.value_of(name) != declared.value_of(name)
    )
