"""Times, durations and retry delays (docs/protocol/commands.md)."""

from datetime import datetime, timedelta, timezone

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidelog_events.instants import (
    FIRST_INSTANT,
    LAST_INSTANT,
    SECOND,
    Instant,
    Micros,
    NotAnInstant,
    format_instant,
    from_datetime,
    from_seconds,
    later,
    parse_instant,
    to_datetime,
    to_seconds,
)
from tidelog_events.retry import RetryPolicy


@pytest.mark.parametrize(
    ("text", "written"),
    [
        ("2026-01-31t09:00:00z", "2026-01-31T09:00:00Z"),
        ("2026-01-31T09:00:00-00:00", "2026-01-31T09:00:00Z"),
        ("2026-01-31T20:00:00-08:00", "2026-02-01T04:00:00Z"),
        ("2026-01-31T00:00:00+23:59", "2026-01-30T00:01:00Z"),
        ("2026-01-31T09:00:00.5Z", "2026-01-31T09:00:00.500000Z"),
        ("2026-01-31T09:00:00.000000Z", "2026-01-31T09:00:00Z"),
        ("2026-01-31T09:00:00.1234567Z", "2026-01-31T09:00:00.123456Z"),
        ("2026-01-31T09:00:00.123456789+01:00", "2026-01-31T08:00:00.123456Z"),
        ("9999-12-31T23:59:59.999999999Z", "9999-12-31T23:59:59.999999Z"),
        ("0001-01-01T00:00:00Z", "0001-01-01T00:00:00Z"),
        ("9999-12-31T23:59:59.999999Z", "9999-12-31T23:59:59.999999Z"),
    ],
)
def test_times_are_converted_to_utc(text: str, written: str) -> None:
    assert format_instant(parse_instant(text)) == written


@pytest.mark.parametrize(
    "text",
    [
        "2026-01-31T09:00:00",
        "2026-01-31",
        "2026-01-31T09:00Z",
        "2026-01-31 09:00:00Z",
        "2026-01-31T09:00:00.1234567890Z",
        "2026-01-31T09:00:00.Z",
        "2026-01-31T24:00:00Z",
        "2026-12-31T23:59:60Z",
        "2026-01-31T09:00:00+24:00",
        "2026-01-31T09:00:00+01",
        "2026-02-29T00:00:00Z",
        "0000-01-01T00:00:00Z",
        "0001-01-01T00:00:00+00:01",
        "9999-12-31T23:59:59-00:01",
        "20260131T090000Z",
        "2026-01-31T09:00:00Z\n",
        "\uff12\uff10\uff12\uff16-01-31T09:00:00Z",
    ],
)
def test_invalid_times(text: str) -> None:
    with pytest.raises(NotAnInstant):
        parse_instant(text)


@given(st.datetimes(), st.integers(-1439, 1439))
def test_datetimes(local: datetime, offset_minutes: int) -> None:
    moment = local.replace(tzinfo=timezone(timedelta(minutes=offset_minutes)))
    try:
        instant = from_datetime(moment)
    except NotAnInstant:
        with pytest.raises(NotAnInstant):
            parse_instant(moment.isoformat())
    else:
        assert to_datetime(instant) == moment
        assert parse_instant(moment.isoformat()) == parse_instant(format_instant(instant)) == instant


def test_a_datetime_needs_a_time_zone() -> None:
    with pytest.raises(NotAnInstant, match="no time zone"):
        from_datetime(datetime(2026, 1, 31, 9))  # noqa: DTZ001


def test_delays_end_with_the_year_9999() -> None:
    assert later(LAST_INSTANT, Micros(1)) == LAST_INSTANT
    assert later(FIRST_INSTANT, Micros(5)) == Instant(FIRST_INSTANT + 5)


@pytest.mark.parametrize(
    ("seconds", "micros"),
    [(0.0000014, 1), (0.0000016, 2), (1_000_000_000, 10**15), (999_999_999.999999, 10**15 - 1)],
)
def test_seconds_are_rounded_to_microseconds(seconds: float, micros: int) -> None:
    assert from_seconds(seconds) == micros


@given(st.integers(0, 10**15).map(Micros))
def test_durations_are_written_as_seconds(micros: Micros) -> None:
    seconds = to_seconds(micros)

    assert from_seconds(seconds) == micros
    assert isinstance(seconds, int) == (micros % SECOND == 0)


@pytest.mark.parametrize(
    ("attempts", "delays"),
    [(0, None), (1001, None), (3, ()), (3, (1,) * 21), (3, (1, -1)), (3, (1_000_000_001 * SECOND,))],
)
def test_retry_policies_beyond_the_bounds(attempts: int, delays: tuple[Micros, ...] | None) -> None:
    with pytest.raises(ValueError, match="must be"):
        RetryPolicy(attempts, delays)
