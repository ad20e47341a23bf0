"""Reads job ids from standard input: one column of CSV, or one line with spaces between the ids.

A second column is refused, because it may hold the ids of other jobs, such as parents. Messages never quote
the input, which may be the wrong file.
"""

import csv
import re
from collections.abc import Iterator
from io import StringIO
from typing import Final, NoReturn

from tidelog.client.building.checking import check_job_id
from tidelog.client.invalid import InvalidCommand
from tidelog_events.identity import JobId
from tidelog_events.spellings import NotUtf8, decode_text

_HEADER: Final = re.compile(r"job[_ ]?id", re.IGNORECASE)
_TO_COMMAS: Final = str.maketrans("\t;|", ",,,")
"""No id contains any of these separators."""
_ONE_COLUMN: Final = (
    "Pipe in one column of ids, either without a header or with the header job_id, as `tidelog sql --plain` "
    "and `psql --csv` print it"
)


def piped_ids(content: bytes) -> list[JobId]:
    """The ids in the input. Raises `InvalidCommand` if it holds anything else."""
    try:
        cells = list(_column(decode_text(content)))
    except NotUtf8 as error:
        raise InvalidCommand("job_id", f"standard input is {error}. No job was touched") from None
    if cells and _HEADER.fullmatch(cells[0][1]):
        del cells[0]
    elif len(cells) == 1:  # as `echo $ids` prints them. In several lines, spaces would separate columns.
        line, text = cells[0]
        cells = [(line, word) for word in text.split(" ") if word]
    return [_checked(line, text) for line, text in cells]


def _column(text: str) -> Iterator[tuple[int, str]]:
    """The cells that are not empty, each with the number of its line."""
    rows = csv.reader(StringIO(text.translate(_TO_COMMAS), newline=None), strict=True)
    limit = csv.field_size_limit(len(text))  # one line may hold all ids
    line = 1
    try:
        for row in rows:
            first, *others = [cell.strip() for cell in row] or [""]
            if any(others):
                _refuse(line, "has a second column")
            if first:
                yield line, first
            line = rows.line_num + 1
    except csv.Error:
        _refuse(line, "has a misplaced quote")
    finally:
        csv.field_size_limit(limit)


def _checked(line: int, text: str) -> JobId:
    try:
        return check_job_id(text)
    except InvalidCommand:
        _refuse(line, "is not one id of the form <queue>/<key>")


def _refuse(line: int, problem: str) -> NoReturn:
    message = f"line {line} of standard input {problem}. No job was touched. {_ONE_COLUMN}"
    raise InvalidCommand("job_id", message) from None
