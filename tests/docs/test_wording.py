"""The manual describes the present, and leaves releases and earlier sets of rules to the changelog."""

import re
from pathlib import Path

import pytest
from tests.docs.blocks import GENERATED, PAGES, ROOT

RETIRED = re.compile(r"(?<![a-z])(?:edition|lenient)", re.IGNORECASE)
CHANGELOG = ROOT / "CHANGELOG.md"
ABOUT_RELEASES = {CHANGELOG, ROOT / "docs" / "runbooks" / "upgrading.md"}
OTHER_PAGES = sorted(
    {*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/**/README.md")} - ABOUT_RELEASES
)


def test_no_handwritten_page_speaks_of_editions_or_lenient_handlers():
    templates = sorted(ROOT.glob("scripts/docs_site/api/*.md"))
    pages = [page for page in PAGES if page not in GENERATED] + templates
    found = [
        f"{page.relative_to(ROOT)}:{number}"
        for page in pages
        for number, line in enumerate(page.read_text(encoding="utf-8").splitlines(), start=1)
        if RETIRED.search(line)
    ]
    assert found == []


def named_releases(text: str) -> list[str]:
    """The old releases in a text. A short form, such as 0.5, may be a number, so a word must precede it."""
    _, *versions = re.findall(r"^## (\d+\.\d+\.\d+)", CHANGELOG.read_text(encoding="utf-8"), re.MULTILINE)
    full = "|".join(re.escape(version) for version in versions)
    short = "|".join(re.escape(version.rpartition(".")[0]) for version in versions)
    pattern = rf"(?<![\d.])(?:{full}|(?:releases?|tidelog)\s+(?:{short}))(?!\.?\d)"
    return re.findall(pattern, text, re.IGNORECASE)


@pytest.mark.parametrize("page", OTHER_PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_only_the_changelog_and_the_page_on_upgrading_name_releases(page: Path):
    assert named_releases(page.read_text(encoding="utf-8")) == []


def test_a_release_is_told_from_other_numbers():
    assert named_releases("Since 0.3.0. Release\n0.11 has it.") == ["0.3.0", "Release\n0.11"]
    assert named_releases("0.5 s on 10.1.0.0/16 or 0.1.0.7, with aiokafka 0.14") == []
