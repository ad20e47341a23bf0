"""Durations and sizes, where rounding reaches the next unit."""

import pytest

from tidelog import TimeKind, TimePart
from tidelog.util.formatting import byte_size, seconds, three_digits


@pytest.mark.parametrize(
    ("microseconds", "text"),
    [(1, "0.001 ms"), (12_340, "12.3 ms"), (999_400, "999 ms"), (999_700, "1.0 s"), (59_970_000, "1 min")],
)
def test_a_part_of_a_timeline(microseconds, text):
    assert TimePart(kind=TimeKind.DELAYED, microseconds=microseconds).duration == text


def test_durations():
    assert list(map(seconds, (59.94, 59.96, 60, 3_599.9))) == ["59.9 s", "1 min", "1 min", "59 min 59 s"]
    assert list(map(three_digits, (0, 0.00001, 0.19987, 30, 1_800))) == ["0", "0.00001", "0.2", "30", "1800"]


def test_sizes():
    sizes = {999: "999 B", 999.7: "1.0 kB", 999_900: "999.9 kB", 999_960: "1.0 MB", 2e15: "2,000.0 TB"}
    assert {size: byte_size(size) for size in sizes} == sizes
