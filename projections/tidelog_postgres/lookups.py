"""SQL that finds rows by their primary key, whatever the statistics say.

Vacuum often sees a table almost empty, just before a burst fills it. The planner then takes every plan for
cheap: it may compare each row with each event, or scan a whole index that has the key as its last column.
Under `SETTINGS`, the forms in this module leave it only the right plan.

`key` is always the first column of the table's primary key.
"""

from typing import Final

# ruff: noqa: S608  the statements contain only our own identifiers

SETTINGS: Final = {
    "plan_cache_mode": "force_generic_plan",  # planning takes longer than writing a few rows
    "enable_seqscan": "off",
    "enable_hashjoin": "off",
    "enable_mergejoin": "off",
}


def select(columns: str, table: str, key: str, keys: str = "$1::text[]") -> str:
    """A query for the rows with one of these keys. It needs no settings.

    Only the primary key has them in this order, so every other plan must sort. The series has one row, but
    the planner expects a thousand, which makes sorting too costly. `enable_sort = off` would do the same, but
    it would also change the plans in the triggers of users.
    """
    series = "generate_series(1, (SELECT 1))"
    return f"SELECT {columns} FROM {table}, {series} WHERE {key} = ANY({keys}) ORDER BY {key}"


def joined(key: str, value: str) -> str:
    """A join condition for a table whose key is in no other index. With `=`, the table could come first."""
    return f"{key} = ANY(ARRAY[{value}])"


def rows_with(table: str, key: str, keys: str = "$1::text[]") -> str:
    """A condition to change the rows with one of these keys, in any table.

    It misses a row that another transaction changes during the statement, so lock the rows beforehand.
    """
    return f"{table}.ctid = ANY(ARRAY({select('ctid', table, key, keys)}))"


def row_of_new(table: str, key: str, condition: str) -> str:
    """What follows `FROM new,` to change the row of each key, if a condition holds. See `rows_with`."""
    found = select("ctid AS place", table, key, f"ARRAY[new.{key}]")
    # `IS TRUE` keeps the planner from using an index of the user for the condition.
    return f"LATERAL ({found} LIMIT 1) AS found WHERE {table}.ctid = found.place AND ({condition}) IS TRUE"
