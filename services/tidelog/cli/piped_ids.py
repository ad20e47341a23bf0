"""Reads job ids from standard input, as a script, a spreadsheet, psql or PowerShell writes them.

Every id has a slash, and none has a quote, a comma or white space. So nothing that is removed here can be an
id, or a part of one. But an unknown first line may be a damaged id instead of a header, and is refused.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple, NoReturn

from tidelog.client.building.checking import check_job_id
from tidelog.client.invalid import InvalidCommand, shown
from tidelog_events.identity import JobId
from tidelog_events.spellings import decode_text

_TYPE_LINE: Final = re.compile(r"#TYPE \S+")
"""Windows PowerShell's `Export-Csv` writes it above the header."""
_HEADER: Final = re.compile(r"job[_ ]?id", re.IGNORECASE)
_RULE: Final = re.compile(r"-+")
"""It underlines the header in a table with one column."""
_FOOTER: Final = re.compile(r"\(\d+ \w+\)")
"""psql's count of the rows, in any language."""
_QUOTED: Final = re.compile(r"""(["'])(.*)\1""")
_ONE_COLUMN: Final = (
    "Pipe in one column of ids, either without a header or with the header job_id, as `tidelog sql --plain` "
    "and `psql --tuples-only` print it"
)


class _Line(NamedTuple):
    number: int
    text: str


def piped_ids(content: bytes) -> list[JobId]:
    """The ids in the input. Raises `InvalidCommand` if it holds anything else."""
    lines = _lines(_decoded(content))
    if lines and _TYPE_LINE.fullmatch(lines[0].text):
        del lines[0]
    if lines and _FOOTER.fullmatch(lines[-1].text):
        del lines[-1]
    if len(lines) > 1 and _RULE.fullmatch(lines[1].text) and "/" not in lines[0].text:
        return [_id_in_table(line) for line in lines[2:]]
    if lines and _HEADER.fullmatch(_cell(lines[0])):
        return [_checked(line, _cell(line)) for line in lines[1:]]
    return [_checked(line, word) for line in lines for word in _words(line)]


def _decoded(content: bytes) -> str:
    try:
        text = decode_text(content)
    except UnicodeDecodeError:
        text = None
    if text is None or "\0" in text:
        raise InvalidCommand(
            "job_id",
            "standard input is neither UTF-8 nor UTF-16 with a byte order mark. No job was touched. Save the "
            "ids as text or CSV in UTF-8",
        )
    return text


def _lines(text: str) -> list[_Line]:
    """The lines that are not empty, without padding, and without the empty cells at their ends.

    Where files were concatenated, a later line may begin with a byte order mark too.
    """
    lines = (
        _Line(number, line.lstrip("\ufeff").strip().rstrip(",; "))
        for number, line in enumerate(text.splitlines(), 1)
    )
    return [line for line in lines if _cell(line)]


def _cell(line: _Line) -> str:
    """The text of a line without its quotes."""
    quoted = _QUOTED.fullmatch(line.text)
    return quoted[2].strip() if quoted else line.text


def _words(line: _Line) -> list[str]:
    """Plain ids may share a line. Several quoted ones would be columns, of which any might be meant."""
    return [_cell(line)] if _QUOTED.fullmatch(line.text) else line.text.split()


def _id_in_table(line: _Line) -> JobId:
    if line.text.endswith(("...", "…")):
        _refuse(line, f"the table has cut off {shown(line.text)}", "Save the ids as CSV instead")
    return _checked(line, _cell(line))


def _checked(line: _Line, text: str) -> JobId:
    try:
        return check_job_id(text)
    except InvalidCommand as error:
        _refuse(line, error.message, _ONE_COLUMN)


def _refuse(line: _Line, problem: str, remedy: str) -> NoReturn:
    message = f"in line {line.number} of standard input, {problem}. No job was touched. {remedy}"
    raise InvalidCommand("job_id", message) from None
