"""The reference is up to date and complete."""

import json
import re
from collections.abc import Iterator

import pytest
import typer.main
from scripts.docs_site import state_diagram
from scripts.docs_site.messages import _notes, _type
from scripts.docs_site.pages import FOLDER, PAGES, generate
from scripts.docs_site.tables import relations
from tests.docs.blocks import ROOT
from tests.fold import LEGAL_TRANSITIONS
from tests.projections.tables import Tables

from tidelog import Client, ObserverContext, ReasonCode, Settings, StrictContext
from tidelog.cli.commands import app
from tidelog.explain.why import TimeKind
from tidelog.testing import Harness
from tidelog_events.parsing import COMMANDS_BY_TYPE
from tidelog_events.replies import Result
from tidelog_events.transitions import TRANSITION_CLASSES, JobTransition
from tidelog_projections.projection import Projection

HOW_TO = ROOT / "docs" / "how-to"
INTERNAL = {"renewed_until", "added_tags", "client_id", "pending", "close"}
"""Members that no how-to page has to mention."""
SHORT_NAMES = {"pause", "resume", "limit", "limit_keys", "limit_rate"}
"""The harness's other names for methods of the client, which only its reference lists."""


@pytest.mark.parametrize("name", PAGES)
def test_generated_page_is_up_to_date(name: str) -> None:
    assert (FOLDER / name).read_text(encoding="utf-8") == generate(name), "run `make schemas`"


def sections(text: str, level: str = "#+") -> dict[str, str]:
    """The text below each heading of a level, by heading."""
    _, *pieces = re.split(rf"^{level} (.+)\n", text, flags=re.MULTILINE)
    headings, bodies = pieces[::2], pieces[1::2]
    assert len(set(headings)) == len(headings), "equal headings would make links ambiguous"
    return dict(zip(headings, bodies, strict=True))


def page_text(name: str) -> str:
    return (FOLDER / name).read_text(encoding="utf-8")


def rows(text: str) -> dict[str, list[str]]:
    """The further cells of each row that begins with a name in code font."""
    found = re.findall(r"^\| `(\w+)` \|(.*)\|$", text, re.MULTILINE)
    return {name: [cell.strip() for cell in cells.split("|")] for name, cells in found}


def names_after(label: str, text: str) -> list[str]:
    """The names in code font in the list that follows a label."""
    listed = re.search(rf"{label} ((?:`[\w-]+`(?:, )?)+)", text)
    return re.findall(r"`(.+?)`", listed[1]) if listed else []


def fields_for_a_reader(part: str, title: str) -> dict[str, list[str]]:
    """The fields of a message in a part of the page, as a reader finds them who follows the links."""
    parts = sections(page_text("messages.md"), "##")
    opening = parts[part].partition("\n### ")[0]
    local = sections(parts[part], "###")
    heading = next((name for name in local if name in {title, f"{title} in {part.lower()}"}), None)
    if heading is None:
        [heading] = re.findall(rf"\[({title}(?: in [\w ]+)?)\]\(#", opening)
        [home] = [name for name, text in parts.items() if heading in sections(text, "###")]
        return fields_for_a_reader(home, title)
    fields = rows(local[heading])
    if line := re.search(r"^\[Shared fields\]\(#(.+?)\):.*", local[heading], re.MULTILINE):
        assert line[1] == part.lower().replace(" ", "-")
        fields |= {name: ["•", *rows(opening)[name]] for name in names_after("always", line[0])}
        fields |= {name: ["", *rows(opening)[name]] for name in names_after("optionally", line[0])}
    if title.startswith("`"):
        fields["type"] = ["•", f'`"{title.strip("`")}"`', ""]
    return fields


@pytest.mark.parametrize(
    ("file", "part"),
    [
        ("commands.json", "Commands"),
        ("transitions.json", "Transitions"),
        ("replies.json", "Replies"),
        ("job-record.json", "The job record"),
    ],
)
def test_every_field_of_every_message_is_found_from_its_section(file: str, part: str) -> None:
    schema = json.loads((ROOT / "docs" / "schemas" / file).read_text(encoding="utf-8"))
    for name, definition in schema["$defs"].items():
        properties = definition.get("properties", {})
        fixed = properties.get("type", {}).get("const")
        expected = {
            field: ["•" if field in definition.get("required", ()) else "", _type(value), _notes(value)]
            for field, value in properties.items()
        }
        assert fields_for_a_reader(part, f"`{fixed}`" if fixed else name) == expected, name


def visible_commands(command, name: str) -> Iterator:
    if not command.hidden:
        yield name, command
        for word, below in getattr(command, "commands", {}).items():
            yield from visible_commands(below, f"{name} {word}")


def test_every_option_of_every_command_is_found_from_its_section() -> None:
    page = sections(page_text("commands.md"))
    item = re.compile(r"^\* (`([^` ]+).*)", re.MULTILINE)
    shared = {name: line for line, name in item.findall(page["Shared options"])}
    commands = dict(visible_commands(typer.main.get_command(app), "tidelog"))
    assert {"tidelog", "tidelog requeue"} <= commands.keys()
    for name, command in commands.items():
        section = page[f"`{name}`"]
        found = [line for line, _ in item.findall(section)]
        found += [shared[option] for option in names_after(r"\(#shared-options\):", section)]
        records = [parameter.get_help_record(typer.Context(command)) for parameter in command.params]
        expected = [f"`{label}`: {text}".removesuffix(": ") for label, text in filter(None, records)]
        assert sorted(found) == sorted(expected), name


def test_every_column_of_every_table_is_found_from_its_section() -> None:
    page = sections(page_text("tables.md"))
    for name, relation in relations().items():
        section = page[f"`{name}`"]
        found = rows(section)
        if model := re.search(r"It has the columns of \[(`\w+`)\].*", section):
            lacking = names_after("except for", model[0])
            found = {key: cells for key, cells in rows(page[model[1]]).items() if key not in lacking} | found
        assert found.keys() == {column.name for column in relation.columns}, name
        for column in relation.columns:
            required, kind, note = found[column.name]
            assert (required == "•", kind) == (column.is_required, column.type)
            assert column.note in {note, ""}


def test_each_setting_has_its_own_description() -> None:
    descriptions = [description for _, description in rows(page_text("settings.md")).values()]
    assert len(descriptions) == len(Settings.model_fields)
    assert {text for text in descriptions if descriptions.count(text) > 1} == set()


async def test_tables_page_matches_postgres(postgres_dsn: str) -> None:
    async with await Projection.connect(postgres_dsn, migrate=True), Tables.of(postgres_dsn) as tables:
        columns = await tables.rows(
            "SELECT table_name, column_name, data_type, is_nullable = 'NO' AS is_required"
            " FROM information_schema.columns WHERE table_schema = 'tidelog'"
            " AND NOT (table_name = 'jobs' AND column_name LIKE 'first_%') ORDER BY ordinal_position"
        )
        keys = await tables.rows(
            "SELECT table_name, column_name FROM information_schema.key_column_usage"
            " WHERE table_schema = 'tidelog' ORDER BY ordinal_position"
        )
    described, internal = (
        relations(),
        {"schema_version", "worker_shares", "roster", "step_notes", "job_values", "earlier_queue_stats"},
    )
    assert set(described) == {row["table_name"] for row in columns} - internal - {"stored_transitions"}
    described["stored_transitions"] = described["job_transitions"]
    for name, relation in described.items():
        assert relation.comment
        actual = [row for row in columns if row["table_name"] == name]
        assert [column.name for column in relation.columns] == [row["column_name"] for row in actual]
        if name in {"queue_stats", "workers", "job_transitions"}:
            continue  # a view has neither a key nor required columns
        assert [column.is_required for column in relation.columns] == [row["is_required"] for row in actual]
        assert [*relation.key] == [row["column_name"] for row in keys if row["table_name"] == name]
        for column, row in zip(relation.columns, actual, strict=True):
            types = {"timestamptz": "timestamp with time zone", "text[]": "ARRAY", "bigint[]": "ARRAY"}
            assert types.get(column.type, column.type) == row["data_type"]


def test_state_diagram_shows_exactly_the_legal_steps() -> None:
    assert set(state_diagram.ARROWS) == LEGAL_TRANSITIONS
    named = {name for arrow in state_diagram.ARROWS.values() for name in arrow.types}
    assert named == {cls.TYPE for cls in TRANSITION_CLASSES if issubclass(cls, JobTransition)}
    assert state_diagram.FILE.read_text(encoding="utf-8") == state_diagram.draw()


def test_the_rules_name_every_command_result_and_transition() -> None:
    pages = [*ROOT.glob("docs/protocol/*.md"), *HOW_TO.glob("*.md")]
    rules = "".join(page.read_text(encoding="utf-8") for page in pages)
    names = [*COMMANDS_BY_TYPE, *Result, *(cls.TYPE for cls in TRANSITION_CLASSES)]
    assert [name for name in names if f"`{name}`" not in rules] == []


def public(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")} - INTERNAL


@pytest.mark.parametrize(
    ("names", "pages"),
    [
        ({f"| `{code.value}` |" for code in ReasonCode}, ["../reference/python.md"]),
        ({f"`{kind.value}`" for kind in TimeKind}, ["../reference/answers.md"]),
        (public(Harness) - public(Client) - SHORT_NAMES, ["testing.md"]),
        ({f"`Harness.{name}`" for name in public(Harness)}, ["../reference/testing.md"]),
        (public(ObserverContext), ["observers.md"]),
        (public(StrictContext), ["*.md", "../protocol/*.md"]),
        (public(Client), ["*.md", "../concepts.md", "../coming-from.md"]),
    ],
    ids=["why", "timeline", "Harness", "Harness in the reference", "ObserverContext", "contexts", "Client"],
)
def test_how_to_pages_mention_every_name(names: set[str], pages: list[str]) -> None:
    text = "".join(page.read_text(encoding="utf-8") for name in pages for page in HOW_TO.glob(name))
    assert sorted(name for name in names if name not in text) == []
