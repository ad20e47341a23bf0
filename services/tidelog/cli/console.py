"""Output: results go to standard output, messages for people to standard error."""

import logging
import sys
from collections.abc import Iterable, Mapping, Sequence
from operator import call
from typing import TYPE_CHECKING, Final

from tidelog.cli.logs import json_handler
from tidelog.util.formatting import escape, escape_json, escape_lines, indent_lines

if TYPE_CHECKING:
    from rich.console import Console

    from tidelog_events.instants import Instant
    from tidelog_events.record import JobRecord
    from tidelog_events.schedule_record import ScheduleRecord
    from tidelog_events.wire import Tag

_PIPE_WIDTH: Final = 10_000
"""Wide enough that tables are not truncated if the output is not a terminal."""
_CELL_CHARS: Final = 80


def console(*, stderr: bool = False) -> Console:
    """A console that prints strings as they are, without markup, emoji codes or highlighting."""
    from rich.console import Console

    is_terminal = (sys.stderr if stderr else sys.stdout).isatty()
    width = None if is_terminal else _PIPE_WIDTH
    return Console(stderr=stderr, markup=False, emoji=False, highlight=False, width=width)


def print_message(message: str, *, level: int = logging.INFO) -> None:
    """Print a message for people on standard error. With JSON logs, log it at that level instead."""
    logger, handler = logging.getLogger("tidelog.cli"), json_handler()
    if handler is None:
        # Errors quote other people's text.
        print((indent_lines if level >= logging.WARNING else escape_lines)(message), file=sys.stderr)  # noqa: T201
    elif level >= logging.ERROR and not logger.isEnabledFor(
        level
    ):  # errors are always shown, as they are without JSON
        handler.emit(logging.LogRecord(logger.name, level, __file__, 0, message, (), None))
    else:
        logger.log(level, "%s", message)


def print_line(text: str) -> None:
    """Print one line of a result on standard output."""
    print(escape(text))  # noqa: T201


def print_json(value: object) -> None:
    """Print a JSON document on one line of standard output. A pipe gets payloads byte for byte."""
    print_json_lines([value])


def print_json_lines(values: Iterable[object]) -> None:
    """Print a line for each value, as `print_json` does."""
    from tidelog_events.wire import encode

    documents = map(encode, values)
    lines = (escape_json(each.decode()).encode() for each in documents) if sys.stdout.isatty() else documents
    sys.stdout.flush()
    sys.stdout.buffer.write(b"".join(line + b"\n" for line in lines))
    sys.stdout.buffer.flush()


def print_result(result: str, about: Mapping[str, object], *, as_json: bool) -> None:
    """Print the result of a command, such as `Ok`; as JSON with its subject."""
    if as_json:
        print_json({"result": result, **about})
    else:
        print_line(result)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[str]], *, right: Sequence[str] = ()) -> None:
    """Print a table. The columns named in `right` are aligned to the right."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    table = Table(box=box.SIMPLE_HEAD if sys.stdout.isatty() else None, pad_edge=False, header_style="bold")
    for column in columns:
        is_right = column in right
        heading = Text(escape(column))
        table.add_column(heading, justify="right" if is_right else "left", no_wrap=is_right, overflow="fold")
    for row in rows:
        table.add_row(*(Text(escape(cell)) for cell in row))
    console().print(table)


class LongTable:
    """A table that is printed in parts, since it may not fit into memory. Later parts may widen a column."""

    def __init__(self, columns: Sequence[str], *, right: Sequence[str] = ()) -> None:
        self._heading = [list(columns)]
        self._widths = [0] * len(columns)
        self._aligners = [str.rjust if column in right else str.ljust for column in columns]

    def print(self, rows: Iterable[Sequence[str]]) -> None:
        """Print the next rows, and before the first ones the names of the columns."""
        lines = self._heading + [list(map(escape, row)) for row in rows]
        self._heading = []
        for index, cells in enumerate(zip(*lines, strict=True)):
            self._widths[index] = max(self._widths[index], *map(len, cells))
        for line in lines:
            padded = map(call, self._aligners, line, self._widths, strict=True)
            sys.stdout.write("  ".join(padded).rstrip() + "\n")


def print_record(record: JobRecord | ScheduleRecord, more: Mapping[str, str] | None = None) -> None:
    """Print the fields of a record, updated with `more`, as a table. Empty ones are left out."""
    from tidelog_events.wire import encode, to_wire

    rows: list[tuple[str, str]] = []
    for name, value in to_wire(record).items():
        if name == "tags":
            text = format_tags(record.tags)
        elif isinstance(value, str):
            text = value
        else:
            text = "" if value is None else encode(value).decode()
        rows.append((name, text))
    print_table(("field", "value"), [row for row in (dict(rows) | dict(more or {})).items() if row[1]])


def format_time(instant: Instant | None) -> str:
    """Format a time. None becomes an empty string."""
    from tidelog_events.instants import format_instant

    return "" if instant is None else format_instant(instant)


def format_tags(tags: Iterable[Tag]) -> str:
    """Format tags as in `urgent customer=42`."""
    return " ".join(tag if isinstance(tag, str) else f"{tag[0]}={tag[1]}" for tag in tags)


def truncate(text: str) -> str:
    """Shorten a string so that it fits in a table."""
    return text if len(text) <= _CELL_CHARS else f"{text[: _CELL_CHARS - 1]}…"
