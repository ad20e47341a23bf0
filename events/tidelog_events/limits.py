"""The limits of a queue as one value, which code declares (docs/how-to/queues.md#declared-limits)."""

from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from fractions import Fraction
from math import ceil
from typing import Annotated, Final, TypeAlias

import msgspec

from tidelog_events import bounds
from tidelog_events.fields import InvalidValue, read_fields, seconds, whole_number
from tidelog_events.instants import SECOND, Micros, from_seconds
from tidelog_events.jsontext import Json


def _within_window(window: Micros) -> Micros:
    if window > bounds.MAX_RATE_WINDOW_SECONDS * SECOND:
        raise InvalidValue(f"must be at most {bounds.MAX_RATE_WINDOW_SECONDS} seconds")
    return window


WindowField: TypeAlias = Annotated[
    Micros, seconds(positive=True).then(_within_window, maximum=bounds.MAX_RATE_WINDOW_SECONDS)
]


class Rate(msgspec.Struct, frozen=True, gc=False):
    """A token bucket that holds `burst` tokens, and gains `limit` in each window. Each lease takes one."""

    limit: Annotated[int, whole_number(1, bounds.MAX_RATE)]
    window_seconds: WindowField
    burst: Annotated[int, whole_number(1, bounds.MAX_RATE)]

    @property
    def is_strict(self) -> bool:
        """Whether no window holds more than `limit` leases, as for a rate that is written without a burst."""
        return self.burst == strict_burst(self.limit, self.window_seconds)

    def most_starts(self, window: Micros) -> int:
        """The most jobs that it lets start within a window of any length."""
        by_tokens = self.burst - 1 + ceil(Fraction(self.limit * window, self.window_seconds))
        by_windows = self.limit * ceil(Fraction(window, self.window_seconds))
        return min(by_tokens, by_windows) if self.is_strict else by_tokens

    @property
    def sustained_starts(self) -> int:
        """The starts that it sustains in a minute, but at most its burst, or its number if it is strict."""
        in_a_minute = max(self.limit * 60 * SECOND // self.window_seconds, 1)
        return min(in_a_minute, self.limit if self.is_strict else self.burst)

    def demand_of(self, tokens: int) -> int:
        """For how many further jobs an autoscaler should add slots while the bucket holds so many tokens.

        A strict rate has so few tokens that autoscalers would ignore them, and the workers would never reach
        the rate. So its full bucket stands for all the starts that it sustains.
        """
        return max(tokens, tokens * self.sustained_starts // self.burst)


def strict_burst(limit: int, window: Micros) -> int:
    """The burst that makes a rate strict. Stored rates depend on it, so it must never change.

    It lets a few jobs start at once. It also covers a fifth of a second, so that no token is lost between two
    claims. It is one less than a power of two, and below `limit`, because such a burst is rarely chosen.
    A field of its own would be lost whenever an engine or a projector of 0.12.0 handles the rate.
    """
    wanted = max(7, limit // 20, limit * SECOND // (5 * window))
    return max(min((1 << wanted.bit_length()) - 1, limit - 1), 1)


def with_strict_burst(fields: Mapping[str, Json]) -> dict[str, Json]:
    """The fields of a rate from a user, who need not give a burst. Invalid ones are left to their reader."""
    if fields.get("limit") is None or fields.get("burst") is not None:
        return dict(fields)
    try:
        rate = read_fields(Rate, {"window_seconds": 1, **fields, "burst": 1})
    except InvalidValue:
        return {**fields, "burst": 1}
    return {**fields, "burst": strict_burst(rate.limit, rate.window_seconds)}


def estimate_tokens(limit: int | None, window_seconds: float | None, burst: int | None) -> int | None:
    """Stands in for the token bucket of a rate, which only the engine has. None without a limit."""
    if limit is None or window_seconds is None or burst is None:
        return None
    return Rate(limit, from_seconds(window_seconds), burst).sustained_starts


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
    """The lowest rate with the smallest burst, slowed down until it keeps the number of each strict rate."""
    given = list(filter(None, rates))
    if not given:
        return None
    burst = min(rate.burst for rate in given)
    strict = [rate for rate in given if rate.is_strict]
    slowest = min((Rate(rate.limit, rate.window_seconds, burst) for rate in given), key=_speed)
    if all(slowest.most_starts(rate.window_seconds) <= rate.limit for rate in strict):
        return slowest
    return _within_strict_rates(slowest, strict)


def _within_strict_rates(wanted: Rate, strict: Collection[Rate]) -> Rate:
    """A rate that leaves room for its burst in each strict window, and loses at most 5 % of its speed."""
    least_speed = Fraction(wanted.limit, wanted.window_seconds) * Fraction(95, 100)
    burst = min(wanted.burst, *(rate.limit + 1 - ceil(least_speed * rate.window_seconds) for rate in strict))
    with_room_for_burst = (Rate(rate.limit - burst + 1, rate.window_seconds, burst) for rate in strict)
    return min(Rate(wanted.limit, wanted.window_seconds, burst), *with_room_for_burst, key=_speed)


def _speed(rate: Rate) -> tuple[Fraction, int]:
    return Fraction(rate.limit, rate.window_seconds), rate.limit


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
