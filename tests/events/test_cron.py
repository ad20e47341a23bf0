"""Cron expressions and time zones (docs/how-to/schedules.md). See also `tests/cases/12-schedules.json`."""

from datetime import UTC, datetime, timedelta
from functools import cache
from importlib.resources import files
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tidelog_events.cron import BUNDLED, NotACron, UnknownZone, read_cron
from tidelog_events.instants import SECOND, Instant, format_instant, from_datetime, parse_instant
from tidelog_events.zones import OffsetChange, UnixTime

HOUR = 3_600


def next_ticks(expression: str, zone: str, after: str, count: int) -> list[str | None]:
    """The next ticks after a time. The last one is None if there are no more."""
    cron = read_cron(expression, zone)
    ticks: list[str | None] = []
    instant: Instant | None = parse_instant(after)
    while instant is not None and len(ticks) < count:
        instant = cron.next_after(instant)
        ticks.append(None if instant is None else format_instant(instant))
    return ticks


@pytest.mark.parametrize(
    ("expression", "after", "expected"),
    [
        ("0 0 */2 * 1", "2026-11-01T00:00:00Z", ["2026-11-09", "2026-11-23"]),  # a star: both days must match
        ("0 0 29 2 *", "2096-03-01T00:00:00Z", ["2104-02-29"]),  # 2100 is not a leap year
        ("0 0 * * 0,7", "2026-11-23T00:00:00Z", ["2026-11-29", "2026-12-06"]),  # two numbers for Sunday
        ("0 0 LW * *", "2026-05-01T00:00:00Z", ["2026-05-29", "2026-06-30"]),
        ("0 0 * * 5L", "2026-11-01T00:00:00Z", ["2026-11-27", "2026-12-25"]),
        ("\t0   0\t* jan,APR fri#5 ", "2026-11-01T00:00:00Z", ["2027-01-29", "2027-04-30"]),
        ("0 0 31 4 1", "2026-01-01T00:00:00Z", ["2026-04-06"]),  # April has no 31st, but Mondays
    ],
)
def test_days(expression: str, after: str, expected: list[str]) -> None:
    assert next_ticks(expression, "UTC", after, len(expected)) == [f"{day}T00:00:00Z" for day in expected]


@pytest.mark.parametrize(
    ("expression", "zone", "after", "expected"),
    [
        # A change of three hours is a change of the clocks.
        (
            "20 0 * * *",
            "Antarctica/Casey",
            "2010-03-04T00:00:00Z",
            ["2010-03-04T13:20:00Z", "2010-03-05T16:20:00Z"],
        ),
        (
            "15 0 * * *",
            "Antarctica/Casey",
            "2016-10-21T00:00:00Z",
            ["2016-10-21T16:00:00Z", "2016-10-22T13:15:00Z"],
        ),
        # A day that was left out, or came twice, is a correction.
        ("0 12 30 12 *", "Pacific/Apia", "2011-01-14T00:00:00Z", ["2012-12-29T22:00:00Z"]),
        (
            "0 12 19 10 *",
            "America/Juneau",
            "1867-10-17T00:00:00Z",
            ["1867-10-18T20:57:41Z", "1867-10-19T20:57:41Z"],
        ),
        # Seconds do not matter for whether an expression has a fixed time.
        (
            "* 30 2 * * *",
            "America/New_York",
            "2027-03-14T06:59:00Z",
            ["2027-03-14T07:00:00Z", "2027-03-15T06:30:00Z"],
        ),
        (
            "*/30 59 1 * * *",
            "America/New_York",
            "2026-11-01T05:59:00Z",
            ["2026-11-01T05:59:30Z", "2026-11-02T06:59:00Z"],
        ),
        # This hour is missing each spring, since there is daylight saving time.
        ("*/5 2 * 3 0L", "Europe/Berlin", "2026-01-01T00:00:00Z", [None]),
        ("*/5 2 * 3 0L", "Europe/Berlin", "1979-01-01T00:00:00Z", ["1979-03-25T01:00:00Z"]),
        # The first and the last year
        ("0 0 1 1 *", "America/New_York", "0001-01-01T00:00:00Z", ["0002-01-01T04:56:02Z"]),
        ("0 0 1 1 *", "America/New_York", "9998-12-31T00:00:00Z", ["9999-01-01T05:00:00Z", None]),
    ],
)
def test_zones(expression: str, zone: str, after: str, expected: list[str | None]) -> None:
    assert next_ticks(expression, zone, after, len(expected)) == expected


def test_next_tick_is_later_by_a_microsecond() -> None:
    for after, expected in (
        ("2026-01-01T12:04:59.999999Z", "2026-01-01T12:05:00Z"),
        ("2026-01-01T12:05:00Z", "2026-01-01T12:10:00Z"),
        ("2026-01-01T12:05:00.000001Z", "2026-01-01T12:10:00Z"),
    ):
        assert next_ticks("*/5 * * * *", "UTC", after, 1) == [expected]


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("60 * * * *", "minute field"),
        ("60 * * * * *", "second field"),
        ("* 24 * * *", "hour field"),
        ("0 0 32 * *", "day-of-month field"),
        ("0 0 * 13 *", "month field"),
        ("0 0 * * 8", "day-of-week field"),
        ("*/0 * * * *", "minute field"),
        ("5-1 * * * *", "minute field"),
        ("0 0 ? * 1", "day-of-month field"),
        ("0 0 * * monday", "day-of-week field"),
        ("0 0 31 4,6,9,11 *", "never fires.*day-of-month field"),
        ("0 0 */29 2 mon#5", "never fires"),
        ("\u0661 * * * *", "minute field"),  # a digit of another script
        ("* * * *", "5 fields, or 6 with leading seconds, and has 4"),
        ("* * * * * * *", "has 7"),
        ("0 0 *\n* *", "one line"),
        ("0\u00a00 * * *", "one line"),
        ("@daily", "names such as @daily"),
        ("* " * 300, "600 characters"),
    ],
)
def test_invalid_expressions(expression: str, message: str) -> None:
    with pytest.raises(NotACron, match=message):
        read_cron(expression, "UTC")


@pytest.mark.parametrize("name", ["UTC", "EST", "US/Eastern", "Etc/GMT-2", "America/Argentina/Ushuaia"])
def test_valid_zones(name: str) -> None:
    BUNDLED.zone(name)


@pytest.mark.parametrize(
    "name", ["", "europe/berlin", "Europe", "+02:00", "../UTC", "/etc/localtime", "localtime", "x" * 5_000]
)
def test_invalid_zones(name: str) -> None:
    with pytest.raises(UnknownZone) as error:
        BUNDLED.zone(name)
    assert len(str(error.value)) < 250


def test_counting_long_periods() -> None:
    start, end = parse_instant("2026-01-01T00:00:00Z"), parse_instant("2027-01-01T00:00:00Z")
    every_second = read_cron("* * * * * *", "Europe/Berlin")
    assert every_second.count(start, end) == 365 * 86_400
    assert every_second.last_ticks(start, end, 2) == [end - SECOND, end]

    new_year = read_cron("0 0 1 1 *", "America/New_York")
    assert new_year.count(parse_instant("2590-02-01T00:00:00Z"), parse_instant("3010-02-01T00:00:00Z")) == 420


NUMBERS = st.sampled_from(["*", "*/2", "*/13", "0", "5", "7,9", "3-6", "1-12/5", "10/4"])
EXPRESSIONS = st.builds(
    lambda *fields: " ".join(fields),
    NUMBERS,
    NUMBERS,
    NUMBERS,
    st.sampled_from(["*", "1", "28-31", "L", "LW", "*/9", "13"]),
    st.sampled_from(["*", "FEB", "1-6/2", "*/5", "dec,jan"]),
    st.sampled_from(["*", "1", "FRI-7", "5L", "2#3", "*/3"]),
)


@settings(deadline=None)
@given(EXPRESSIONS, st.integers(0, 10 * 366 * 86_400), st.integers(0, 5_000_000), st.integers(0, 999_999))
@example("* * * * * *", 0, 1, 0)
def test_count_and_last_ticks_agree_with_next_after(
    expression: str, start: int, length: int, micros: int
) -> None:
    cron = read_cron(expression, "America/New_York")
    after = Instant(parse_instant("2020-01-01T00:00:00Z") + start * SECOND + micros)
    until = Instant(after + length * SECOND)
    ticks: list[Instant] = []
    tick = cron.next_after(after)
    while tick is not None and tick <= until and len(ticks) < 200:
        ticks.append(tick)
        tick = cron.next_after(tick)
    end = ticks[-1] if len(ticks) == 200 else until

    assert ticks == sorted(set(ticks))
    assert cron.count(after, end) == len(ticks)
    assert cron.last_ticks(after, end, 500) == ticks
    assert cron.last_ticks(after, end, 7) == ticks[-7:]


@settings(deadline=None)
@given(st.text(max_size=30) | st.from_regex(r"([0-9L#W*/,A-Z-]{1,8} ){5}[0-9L#*]", fullmatch=True))
@example("0 0 * * 5L/2")
@example("0 0 L/2 * *")
@example("0 0 LW-3 * *")
@example("0 0 * * 1#2/3")
@example("0 0 * * L")
def test_any_text_fires_or_is_invalid(text: str) -> None:
    try:
        cron = read_cron(text, "UTC")
    except NotACron:
        return
    assert cron.next_after(parse_instant("2026-01-01T00:00:00Z")) is not None


def unix_time(text: str) -> UnixTime:
    return UnixTime(parse_instant(text) // SECOND)


CHANGES = [
    (zone, change)
    for zone in (
        "America/New_York",
        "Europe/Berlin",
        "Africa/Cairo",
        "America/Havana",
        "America/Sao_Paulo",
        "Australia/Lord_Howe",
        "Africa/Casablanca",
        "Antarctica/Troll",
        "Pacific/Chatham",
        "Asia/Gaza",
    )
    for change in BUNDLED.zone(zone).changes(
        unix_time("2005-01-01T00:00:00Z"), unix_time("2031-01-01T00:00:00Z")
    )
]


def matches(expression: str, local: datetime) -> bool:
    return next(CronSim(expression, local - timedelta(minutes=1))) == local


@cache
def zone_info(name: str) -> ZoneInfo:
    """A zone of the package `tzdata`, as Tidelog uses it. The zones of this host may be older."""
    with (files("tzdata.zoneinfo") / name).open("rb") as file:
        return ZoneInfo.from_file(file, key=name)


def simulate_cron(expression: str, zone: str, start: datetime, minutes: int) -> list[Instant]:
    """Look at the local clock each minute, as Debian's cron does, and catch up when it leaps forward."""
    minute_field, hour_field = expression.split()[:2]
    is_fixed_time = not minute_field.startswith("*") and not hour_field.startswith("*")
    ticks: list[Instant] = []
    for number in range(minutes):
        now = start + timedelta(minutes=number)
        local = now.astimezone(zone_info(zone))
        clock = local.replace(tzinfo=None, fold=0)
        times = [clock]
        if is_fixed_time and local.fold:
            times = []
        elif is_fixed_time:
            before = (now - timedelta(minutes=1)).astimezone(zone_info(zone)).replace(tzinfo=None, fold=0)
            skipped = (clock - before) // timedelta(minutes=1) - 1
            times.extend(clock - timedelta(minutes=back) for back in range(1, skipped + 1))
        if any(matches(expression, time) for time in times):
            ticks.append(from_datetime(now))
    return ticks


@settings(max_examples=50, deadline=None)
@given(
    st.sampled_from(CHANGES),
    st.sampled_from(["*", "*/20", "0", "5,30", "15-45/15", "59", "0/7"]),
    st.sampled_from(["*", "*/2", "0", "1", "2", "3", "0-3", "1,2", "23,0", "23/1", "0/1"]),
    st.sampled_from(["*", "*", "*/2", "1-15"]),
    st.sampled_from(["*", "*", "SUN", "6-7"]),
)
def test_clock_changes_as_in_debians_cron(
    zone_change: tuple[str, OffsetChange], minute: str, hour: str, day: str, weekday: str
) -> None:
    zone, change = zone_change
    expression = f"{minute} {hour} {day} * {weekday}"
    start = datetime.fromtimestamp(change.at - 2 * HOUR, UTC)
    expected = simulate_cron(expression, zone, start, 5 * 60)
    cron = read_cron(expression, zone)
    after = Instant(from_datetime(start) - 1)
    until = Instant(after + 5 * HOUR * SECOND)

    assert cron.last_ticks(after, until, 1_000) == expected
    assert cron.count(after, until) == len(expected)
    assert [cron.next_after(Instant(at - 1)) for at in expected] == expected
