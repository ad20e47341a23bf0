"""`tidelog replay`: runs commands on virtual time, without any service (docs/how-to/testing.md)."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tidelog.core.decision import Output
from tidelog.core.installation import Installation
from tidelog_events.errors import TidelogError
from tidelog_events.instants import FIRST_INSTANT, LAST_INSTANT, SECOND, Instant, NotAnInstant, from_seconds
from tidelog_events.jsontext import Json, NotJson, loads
from tidelog_events.record import JobRecord
from tidelog_events.spellings import NotUtf8, decode_text, parse_time
from tidelog_events.transitions import Transition
from tidelog_events.wire import derive, encode

START = Instant(1_767_225_600 * SECOND)
"""2026-01-01T00:00:00Z. If `at` is a number, it counts seconds from here."""

_KEYS = frozenset({"at", "command", "arrived_at", "down_until"})


class BadInput(TidelogError):
    """A line of the script is not valid."""


@dataclass(frozen=True, slots=True)
class Line:
    """A line of a script. Without `command` and `down_until`, only time passes until `at`."""

    number: int
    at: Instant
    command: Json = None
    down_until: Instant | None = None
    arrived_at: Instant | None = None


def read_line(number: int, raw: bytes) -> Line | None:
    """Parse a line of a script. Returns None for a blank line. Raises `BadInput`."""
    try:
        text = decode_text(raw)
    except NotUtf8 as error:
        raise BadInput(f"line {number}: the script is {error}") from None
    if not text.strip():
        return None
    try:
        fields = loads(text.encode())
    except NotJson as error:
        raise BadInput(f"line {number}: {error}") from None
    if not isinstance(fields, dict):
        raise BadInput(f"line {number}: must be a JSON object")
    for key in fields:
        if key not in _KEYS:
            raise BadInput(
                f"line {number}: unknown key {key!r}; expected at, command, arrived_at or down_until"
            )
    at = _instant(number, "at", fields.get("at"))
    command = fields.get("command")
    if "arrived_at" in fields:
        arrived_at = _instant(number, "arrived_at", fields["arrived_at"])
        if command is None or "down_until" in fields or arrived_at >= at:
            raise BadInput(f"line {number}: arrived_at needs a command, and must be before at")
        return Line(number, at, command, arrived_at=arrived_at)
    if "down_until" not in fields:
        return Line(number, at, command)
    if "command" in fields:
        raise BadInput(f"line {number}: a line with down_until cannot have a command")
    down_until = _instant(number, "down_until", fields["down_until"])
    if down_until < at:
        raise BadInput(f"line {number}: down_until is before at")
    return Line(number, at, down_until=down_until)


def _instant(number: int, key: str, value: Json) -> Instant:
    if isinstance(value, str):
        try:
            return parse_time(value)
        except NotAnInstant as error:
            raise BadInput(f"line {number}: {key} is {error}") from None
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise BadInput(f"line {number}: {key} must be a time, or seconds after 2026-01-01T00:00:00Z")
    if not FIRST_INSTANT <= START + value * SECOND <= LAST_INSTANT:
        raise BadInput(f"line {number}: {key} is not within the years 0001 to 9999")
    return Instant(START + from_seconds(value))


class Replay:
    """Runs scripts. Each continues from the state that the previous one left."""

    def __init__(self, partitions: int = 1) -> None:
        self._installation = Installation(partitions)

    def run(self, lines: Iterable[bytes]) -> Iterator[bytes]:
        """Run a script. Yields a JSON line for each transition and each reply.

        Raises:
            BadInput: a line is invalid. The output of earlier lines was yielded before.
        """
        for number, raw in enumerate(lines, 1):
            line = read_line(number, raw)
            if line is not None:
                for output in self._play(line):
                    yield _line(output)

    def records(self) -> Iterator[bytes]:
        """Yield a JSON line for each job that is not purged, sorted by id."""
        for job in self._installation.jobs().values():
            yield b'{"job":%b}' % encode(derive(JobRecord, job))

    def _play(self, line: Line) -> Iterator[Output]:
        if line.at < self._installation.now:
            raise BadInput(f"line {line.number}: at is before the time that the script has reached")
        yield from self._installation.pass_time(line.at)
        if line.down_until is not None:
            yield from self._installation.skip_to(line.down_until)
        elif line.command is not None:
            yield from self._installation.read(
                _with_command_id(line), (line.number,), arrived_at=line.arrived_at
            )


def _with_command_id(line: Line) -> dict[str, Json]:
    if not isinstance(line.command, dict):
        return {"type": None, "command_id": str(line.number)}
    if line.command.get("command_id") is None:
        return {**line.command, "command_id": str(line.number)}
    return line.command


def _line(output: Output) -> bytes:
    if isinstance(output, Transition):
        return b'{"transition":%b}' % encode(output)
    return b'{"reply":%b}' % encode(output.answer)
