"""The reference of the Postgres tables, from the SQL files that create them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

_SCHEMA: Final = Path(__file__).parents[2] / "projections" / "tidelog_projections" / "schema"
_LOG_FUNCTIONS: Final = Path(__file__).parents[2] / "services/tidelog/log/postgres/schema/functions.sql"
_INTERNAL: Final = {"worker_shares", "step_notes", "job_values", "earlier_queue_stats"}
"""Tables that are read through a view."""

_RELATION: Final = re.compile(
    r"(?P<comment>(?:^--[^\n]*\n)*)^CREATE (?:OR REPLACE )?"
    r"(?P<kind>TABLE|VIEW) (?:IF NOT EXISTS )?(?P<name>\w+) (?P<body>.*?);\n",
    re.MULTILINE | re.DOTALL,
)
_WIDENED: Final = re.compile(r"^ALTER TABLE (\w+) ALTER COLUMN (\w+) TYPE (\w+);$", re.MULTILINE)
_ADDED: Final = re.compile(
    r"^ALTER TABLE (\w+) ADD COLUMN (?:IF NOT EXISTS )?(\w+) (\w+(?: precision)?)"
    r"(?: COLLATE \"C\")?(?: GENERATED [^;]+)?"
    r"( NOT NULL DEFAULT [^;]+)?; *(?:-- ([^\n]*))?$",
    re.MULTILINE,
)
_KEY: Final = re.compile(r"PRIMARY KEY \((?P<columns>[^)]*)\)")
_COLUMN: Final = re.compile(
    r"^    (?P<name>[a-z]\w*) +(?P<type>[a-z]\w*(?: precision)?(?:\[\])?)"
    r"(?P<more>(?:[^-]|-(?!- ))*)(?:-- (?P<note>.*))?$"
)
_OF_VIEW: Final = re.compile(r"^    (?:(?P<plain>[a-z]\w*)|.* AS (?P<named>\w+)),?(?: -- .*)?$")
_INTRODUCTION: Final = """\
# Tables

The tables and views of the Postgres schema `tidelog`. They are stable for reading: names and meanings stay
([contract](../postgres.md)), and columns may be added. Do not write to them. This page is
generated from the SQL files.
"""


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a table or view."""

    name: str
    type: str
    is_required: bool
    note: str


@dataclass(frozen=True, slots=True)
class Relation:
    """A table or view: its comment, columns and primary key."""

    name: str
    comment: str
    columns: tuple[Column, ...]
    key: tuple[str, ...]


def relations() -> dict[str, Relation]:
    """Return the public tables and views, in the order of their creation."""
    found: dict[str, Relation] = {}
    for file in sorted(_SCHEMA.glob("*.sql")):  # `functions.sql` comes last
        text = file.read_text(encoding="utf-8")
        for table, column, wider in _WIDENED.findall(text):
            found[table] = _widened(found[table], column, wider)
        for table, column, kind, default, note in _ADDED.findall(text):
            added = Column(column, kind, is_required=bool(default), note=note)
            found[table] = replace(found[table], columns=(*found[table].columns, added))
        for match in _RELATION.finditer(text):
            if not match["body"].startswith("AS\nSELECT *"):  # such a view has the columns of its old table
                found[match["name"]] = _relation(match, found)
    return {name: relation for name, relation in found.items() if name not in _INTERNAL}


def tables_page() -> str:
    """Return a section for each table and view, and one for `tidelog.enqueue`."""
    return "\n".join([_INTRODUCTION, *map(_section, relations().values()), _enqueue()])


def _enqueue() -> str:
    [signature] = re.findall(
        r"REPLACE FUNCTION (tidelog\.enqueue\([^)]+\) RETURNS \w+)",
        _LOG_FUNCTIONS.read_text(encoding="utf-8"),
    )
    return (
        "## `tidelog.enqueue`\n\nThis function [enqueues in your transaction](../how-to/transactions.md). "
        "Its parameters have the forms and meanings of the [command's fields](messages.md#enqueue). "
        f"An absent `key` or `command_id` is generated.\n\n```text\n{signature}\n```\n"
    )


def _relation(match: re.Match[str], known: Mapping[str, Relation]) -> Relation:
    body = match["body"]
    comment = " ".join(line.removeprefix("--").strip() for line in match["comment"].splitlines())
    if match["kind"] == "VIEW":
        return _view(match["name"], comment, body, known)
    columns: list[Column] = []
    for line in body.splitlines():
        if line.startswith("    LIKE "):
            columns += known[line.removeprefix("    LIKE ").rstrip(",")].columns
        elif (column := _COLUMN.match(line)) is not None:
            is_required = "NOT NULL" in column["more"] or "PRIMARY KEY" in column["more"]
            columns.append(Column(column["name"], column["type"], is_required, column["note"] or ""))
    key = _KEY.search(body)
    names = [columns[0].name] if key is None else key["columns"].split(", ")
    return Relation(match["name"], comment, tuple(columns), tuple(names))


def _view(name: str, comment: str, body: str, known: Mapping[str, Relation]) -> Relation:
    selected = (_OF_VIEW.match(line) for line in body.partition("\nFROM ")[0].splitlines())
    names = [column["plain"] or column["named"] for column in selected if column is not None]
    source = known[body.partition("UNION ALL")[0].rpartition("FROM ")[2].split()[0]]
    taken = {column.name: column for column in source.columns}
    columns = tuple(taken.get(name) or _computed(name, body) for name in names)
    return Relation(name, comment, columns, (names[0],) if "GROUP BY" in body else source.key)


def _computed(name: str, body: str) -> Column:
    note = re.search(rf" AS {name},? -- (.*)", body)
    kind = "timestamptz" if name.endswith("_at") else "double precision"
    return Column(name, kind, is_required=False, note=note[1] if note else "")


def _widened(relation: Relation, name: str, wider: str) -> Relation:
    columns = (replace(each, type=wider) if each.name == name else each for each in relation.columns)
    return replace(relation, columns=tuple(columns))


def _section(relation: Relation) -> str:
    rows = "\n".join(
        f"| `{column.name}` | {'•' if column.is_required else ''} | {column.type} | {column.note} |"
        for column in relation.columns
    )
    key = ", ".join(f"`{name}`" for name in relation.key)
    return (
        f"## `{relation.name}`\n\n{relation.comment}\n\nPrimary key: {key}.\n\n"
        f"| column | not null | type | description |\n|---|---|---|---|\n{rows}\n"
    )
