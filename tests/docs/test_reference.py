"""The reference is up to date and complete."""

from __future__ import annotations

import pytest
from scripts.docs_site import state_diagram
from scripts.docs_site.pages import FOLDER, PAGES, generate
from scripts.docs_site.tables import relations
from tests.docs.blocks import ROOT
from tests.fold import LEGAL_TRANSITIONS
from tests.projections.tables import Tables

from tidelog import Client, ObserverContext, ReasonCode, StrictContext
from tidelog.explain.why import TimeKind
from tidelog.testing import Harness
from tidelog_events.commands import COMMANDS_BY_TYPE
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
        {"schema_version", "worker_shares", "step_notes", "job_values", "earlier_queue_stats"},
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
