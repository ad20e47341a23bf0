"""Times, durations, numbers and lists as text, and untrusted text made safe for a terminal."""

import re
from collections.abc import Collection, Sequence
from decimal import Decimal
from typing import Final

from tidelog.util.shell import plain
from tidelog_events.instants import LAST_INSTANT, SECOND, Instant, format_instant

AFTER_CALL: Final = "when a call ends"
_MOST_NAMED: Final = 5
_THOUSAND: Final = 1_000
_UNITS: Final = (("d", 86_400), ("h", 3_600), ("min", 60))
_UNSAFE: Final = re.compile(
    "[\x00-\x1f\x7f-\x9f"  # control characters, the escape among them
    "\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069"  # marks of direction, and separators of lines
    "\ud800-\udfff]"  # surrogates, which cannot be encoded
)


def escape(text: str) -> str:
    """The text on one line, with control characters as escapes such as `\\x1b`."""
    return _UNSAFE.sub(lambda match: match[0].encode("unicode_escape").decode("ascii"), text)


def escape_lines(text: str) -> str:
    """As `escape`, but keeps the line breaks."""
    return "\n".join(map(escape, text.split("\n")))


def escape_json(document: str) -> str:
    """Rewrite the unsafe characters of a compact JSON document as JSON escapes. Its value stays the same."""
    return _UNSAFE.sub(lambda match: f"\\u{ord(match[0]):04x}", document)


def indent_lines(text: str) -> str:
    """As `escape_lines`, but indents the lines after the first, so that they cannot fake a log record."""
    return escape_lines(text).replace("\n", "\n  ")


def at(instant: Instant) -> str:
    """A time in the contract's format."""
    return format_instant(instant)


def ago(earlier: Instant, now: Instant) -> str:
    """`12.3 s ago`."""
    return f"{span(earlier, now)} ago"


def span(earlier: Instant, later: Instant) -> str:
    """`12.3 s`, `4 min 10 s`, `2 d 3 h`. Never negative."""
    return seconds(max(0.0, (later - earlier) / SECOND))


def ahead_or_behind(own: Instant, other: Instant) -> str:
    """Compare the readings of two clocks: `5 min ahead of`, `2 h behind`."""
    return f"{span(other, own)} ahead of" if own > other else f"{span(own, other)} behind"


def seconds(number: float) -> str:
    """A duration, as `span` writes it."""
    if round(number, 1) < _UNITS[-1][1]:
        return f"{number:.1f} s"
    parts: list[str] = []
    left = max(int(number), _UNITS[-1][1])
    for unit, length in (*_UNITS, ("s", 1)):
        count, left = divmod(left, length)
        if count:
            parts.append(f"{count} {unit}")
    return " ".join(parts[:2])


def duration(microseconds: int | None) -> str:
    """`12.5 ms`, or from one second on as `span` writes it. Empty if it is unknown."""
    if microseconds is None:
        return ""
    total = microseconds / SECOND
    return seconds(total) if float(three_digits(total)) >= 1 else f"{three_digits(total * 1_000)} ms"


def byte_size(number: float) -> str:
    """`512 B`, `1.5 MB`, `53.0 GB`."""
    if round(number) < _THOUSAND:
        return f"{number:.0f} B"
    for unit in ("kB", "MB", "GB"):
        number /= _THOUSAND
        if round(number, 1) < _THOUSAND:
            return f"{number:.1f} {unit}"
    return f"{number / _THOUSAND:,.1f} TB"


def three_digits(number: float) -> str:
    """Three significant digits, without an exponent: `0.125`, `30`, `1800`."""
    return f"{Decimal(f'{number:.3g}'):f}"


def by(actor: str | None) -> str:
    """` by <actor>`, or an empty string."""
    return f" by {plain(actor)}" if actor else ""


def until(instant: Instant | None) -> str:
    """`, until <time>`, or an empty string."""
    return "" if instant is None else f", until {at(instant)}"


def when(instant: Instant | None) -> str:
    """` at <time>`, or an empty string."""
    return "" if instant is None else f" at {at(instant)}"


def optional(instant: Instant | None) -> str | None:
    """A time for JSON."""
    return None if instant is None else at(instant)


def plural(count: int, noun: str, many: str | None = None) -> str:
    """`1 job`, `1,200 jobs`. `many` is an irregular plural."""
    return f"{count:,} {noun if count == 1 else many or f'{noun}s'}"


def due_after_call(due_time: Instant | None, attempt: int | None) -> str:
    """What to show instead of the due time of a job that waits only for calls. Otherwise it is empty."""
    return AFTER_CALL if attempt and due_time == LAST_INSTANT else ""


def first_few(names: Sequence[str], most: int = _MOST_NAMED) -> str:
    """`a, b, c, d, e and 7 more`."""
    shown = ", ".join(names[:most])
    return shown if len(names) <= most else f"{shown} and {len(names) - most} more"


def listed(numbers: Collection[int]) -> str:
    """`partition 3`, `partitions 0-4, 7`."""
    ranges: list[tuple[int, int]] = []
    for number in sorted(numbers):
        if ranges and ranges[-1][1] == number - 1:
            ranges[-1] = (ranges[-1][0], number)
        else:
            ranges.append((number, number))
    shown = ", ".join(str(low) if low == high else f"{low}-{high}" for low, high in ranges)
    return f"partition {shown}" if len(numbers) == 1 else f"partitions {shown}"
