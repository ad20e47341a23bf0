"""The reference of the Postgres tables, from the SQL files that create them."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from scripts.docs_site.shared import in_code_font

_SCHEMA: Final = Path(__file__).parents[2] / "projections" / "tidelog_projections" / "schema"
_LOG_FUNCTIONS: Final = Path(__file__).parents[2] / "services/tidelog/log/postgres/schema/functions.sql"
_INTERNAL: Final = {"worker_shares", "roster", "step_notes", "job_values", "earlier_queue_stats"}
"""Tables that are read through a view."""
_MANY_COLUMNS: Final = 10
"""A table that has so many columns in common with an earlier one lists only its differences."""
_REWORDED: Final = {
    "jobs.is_follow_up": "true for a follow-up, unless a projector without this column wrote the row; "
    "otherwise null",
    "jobs.replaces": "true if it has a `unique_key` and its `on_conflict` was not Reject, "
    "unless an engine or a projector that did not know `replaces` wrote the event or the row",
    "jobs.superseded_sequence": "equals `enqueue_sequence` once a newer job of its queue with its "
    "`unique_key` was purged, unless a projector without this column handled that purge",
    "data_keys.key_id": "the `key` of its envelopes. Null if a client without this column created the key",
    "earlier_keys": "The data keys that stored jobs named when one upgrade added both `erasures` and this "
    "table to a database with `data_keys`. Until then, `erase` left no marks, and every absent key counted "
    "as erased. For these keys that stays so. The rows never delete a key or keep one out, and a rebuild "
    "keeps them.",
}
"""Replaces the comments that name a release, since a released migration cannot be edited."""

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
_COMPATIBILITY: Final = re.compile(r"\A-- Compatible with version \d+\.\n")
_KEY: Final = re.compile(r"PRIMARY KEY \((?P<columns>[^)]*)\)")
_COLUMN: Final = re.compile(
    r"^    (?P<name>[a-z]\w*) +(?P<type>[a-z]\w*(?: precision)?(?:\[\])?)"
    r"(?P<more>(?:[^-]|-(?!- ))*)(?:-- (?P<note>.*))?$"
)
_OF_VIEW: Final = re.compile(r"^    (?:(?P<plain>[a-z]\w*)|.* AS (?P<named>\w+)),?(?: -- .*)?$")
_INTRODUCTION: Final = """\
# Tables

The tables and views of the Postgres schema `tidelog`. They are stable for reading: names and meanings stay
([rules](../postgres.md)), and columns may be added. Do not write to them. This page is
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
        text = _COMPATIBILITY.sub("", file.read_text(encoding="utf-8"))
        for table, column, wider in _WIDENED.findall(text):
            found[table] = _widened(found[table], column, wider)
        for table, column, kind, default, note in _ADDED.findall(text):
            added = Column(column, kind, is_required=bool(default), note=note)
            found[table] = replace(found[table], columns=(*found[table].columns, added))
        for match in _RELATION.finditer(text):
            if not match["body"].startswith("AS\nSELECT *"):  # such a view has the columns of its old table
                found[match["name"]] = _relation(match, found)
    return {name: _without_history(relation) for name, relation in found.items() if name not in _INTERNAL}


def tables_page() -> str:
    """Return a section for each table and view, and one for `tidelog.enqueue`."""
    described = list(relations().values())
    sections = [_section(relation, described[:index]) for index, relation in enumerate(described)]
    return "\n".join([_INTRODUCTION, *sections, _enqueue()])


def _enqueue() -> str:
    [signature] = re.findall(
        r"REPLACE FUNCTION (tidelog\.enqueue\([^)]+\) RETURNS \w+)",
        _LOG_FUNCTIONS.read_text(encoding="utf-8"),
    )
    return (
        "## `tidelog.enqueue`\n\nThis function [enqueues in your transaction](../how-to/transactions.md). "
        "Its parameters have the forms and meanings of the [command's fields](messages.md#enqueue). "
        "An absent `command_id` is generated, and so is a `key` that the job type does not declare."
        f"\n\n```text\n{signature}\n```\n"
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
    if name == "workers":  # it has a second source
        taken |= {each.name: each for each in known["roster"].columns if each.name not in taken}
    columns = tuple(taken.get(name) or _computed(name, body) for name in names)
    return Relation(name, comment, columns, (names[0],) if "GROUP BY" in body else source.key)


def _computed(name: str, body: str) -> Column:
    note = re.search(rf" AS {name},? -- (.*)", body)
    kind = "timestamptz" if name.endswith("_at") else "double precision"
    return Column(name, kind, is_required=False, note=note[1] if note else "")


def _widened(relation: Relation, name: str, wider: str) -> Relation:
    columns = (replace(each, type=wider) if each.name == name else each for each in relation.columns)
    return replace(relation, columns=tuple(columns))


def _without_history(relation: Relation) -> Relation:
    columns = (
        replace(column, note=_REWORDED.get(f"{relation.name}.{column.name}", column.note))
        for column in relation.columns
    )
    return replace(relation, comment=_REWORDED.get(relation.name, relation.comment), columns=tuple(columns))


def _section(relation: Relation, earlier: Sequence[Relation]) -> str:
    parts = [f"## `{relation.name}`", relation.comment, f"Primary key: {in_code_font(relation.key)}."]
    columns = list(relation.columns)
    model = max(earlier, key=lambda other: len(_common(relation, other)), default=None)
    if model is not None and len(common := _common(relation, model)) >= _MANY_COLUMNS:
        names = {column.name for column in relation.columns}
        lacking = [column.name for column in model.columns if column.name not in names]
        exceptions = f", except for {in_code_font(lacking)}" if lacking else ""
        parts.append(
            f"It has the columns of [`{model.name}`](#{model.name}){exceptions}. "
            "These columns are added, or differ:"
        )
        columns = [column for column in columns if column not in common]
        if not columns:
            parts[-1] = parts[-1].removesuffix(" These columns are added, or differ:") + "\n"
            return "\n\n".join(parts)
    rows = "".join(
        f"| `{column.name}` | {'•' if column.is_required else ''} | {column.type} | {column.note} |\n"
        for column in columns
    )
    return "\n\n".join([*parts, f"| column | not null | type | description |\n|---|---|---|---|\n{rows}"])


def _common(relation: Relation, other: Relation) -> list[Column]:
    """Return the columns of `relation` about which the section of `other` says everything."""
    described = {*other.columns, *(replace(column, note="") for column in other.columns)}
    return [column for column in relation.columns if column in described]
