"""`tidelog sql`: queries the tables without an address or a client of Postgres."""

from __future__ import annotations

from typing import Annotated, Final

import typer

from tidelog.cli.common import catch_up, read_settings
from tidelog.cli.console import print_message, print_table
from tidelog.runtime.connections import open_projection

_MAX_ROWS: Final = 1_000


async def sql(
    query: Annotated[str, typer.Argument(metavar="QUERY", help="One SQL statement.", show_default=False)],
) -> None:
    """Run a query on Postgres in a read-only transaction, and print its first 1,000 rows."""
    from tidelog_projections.read.adhoc import first_rows

    settings = read_settings()
    async with open_projection(settings) as projection:
        await catch_up(settings, projection, None)
        rows = await projection.read(first_rows, query, _MAX_ROWS + 1)
    if not rows:
        print_message("The query returned no rows.")
        return
    cells = (["" if value is None else str(value) for value in row] for row in rows[:_MAX_ROWS])
    print_table([*rows[0].keys()], cells)
    if len(rows) > _MAX_ROWS:
        print_message(f"These are the first {_MAX_ROWS:,} rows. For more, use LIMIT and OFFSET.")
