"""`tidelog sql`: queries the tables without an address or a client of Postgres."""

import sys
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from typing import Annotated, Final

import typer

from tidelog.cli.common import open_tables, read_settings
from tidelog.cli.console import console, print_line, print_message, print_table
from tidelog.util.formatting import escape

_MAX_ROWS: Final = 1_000
_GAP: Final = 3
"""The space that a table takes between two columns."""


async def sql(
    query: Annotated[
        str,
        typer.Argument(
            metavar="QUERY", help="Such as 'SELECT job_id FROM tidelog.jobs'.", show_default=False
        ),
    ],
    *,
    plain: Annotated[
        bool, typer.Option("--plain", help="Print all rows, without a header, and with tabs between values.")
    ] = False,
) -> None:
    """Run a SELECT on Postgres, and print its first 1,000 rows. It may take a minute at most."""
    from tidelog_projections.read.adhoc import SpooledRows, first_rows

    settings = read_settings()
    with closing(SpooledRows()) as rows:
        async with open_tables(settings) as projection:
            await projection.read(first_rows, query, None if plain else _MAX_ROWS + 1, rows)
        if plain:
            sys.stdout.writelines("\t".join(map(escape, row)) + "\n" for row in islice(rows, 1, None))
            return
        lengths = [[*map(len, row)] for row in rows]
        width = sum(max(column) + _GAP for column in zip(*lengths[: _MAX_ROWS + 1], strict=True))
        _print_rows(islice(rows, _MAX_ROWS + 1), width)
    if (count := len(lengths) - 1) > _MAX_ROWS:
        print_message(f"These are the first {_MAX_ROWS:,} rows. For more, use LIMIT and OFFSET, or --plain.")
    elif not count:
        print_message("The query returned no rows.")


def _print_rows(rows: Iterator[list[str]], width: int) -> None:
    """Print a table, or a line for each value if the table would be too wide."""
    names = next(rows)
    if width <= console().width:
        print_table(names, rows)
        return
    longest = max(map(len, names))
    for row in rows:
        for name, value in zip(names, row, strict=True):
            print_line(f"{name:<{longest}}  {value}")
        print_line("")
