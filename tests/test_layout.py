"""One name, one meaning."""

import re
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).parents[1]
GIVEN_NAMES = {
    ("Command", "services/tidelog/django/management/commands/tidelog.py"),
    ("Cancelled", "services/tidelog/monitor/api/lists.py"),
    ("Enqueued", "services/tidelog/monitor/api/commands.py"),
    ("History", "services/tidelog/monitor/api/reading.py"),
}
"""Django requires the first. The others name schemas in the released OpenAPI, and so in generated clients."""


def test_no_two_classes_have_the_same_name():
    homes = defaultdict(list)
    for package in ("events", "projections", "services"):
        for file in sorted((ROOT / package).rglob("*.py")):
            path = file.relative_to(ROOT).as_posix()
            for name in re.findall(r"^class (\w+)", file.read_text(encoding="utf-8"), re.MULTILINE):
                if (name, path) not in GIVEN_NAMES:
                    homes[name].append(path)
    assert "Client" in homes
    assert {name: paths for name, paths in homes.items() if len(paths) > 1} == {}


RETIRED = {
    "for good": '"permanently", or the name of the state',
    "also if": '"even if"',
    "tools for assistants": '"MCP tools"',
}


def test_retired_phrases_stay_out_of_the_product_and_its_manual():
    files = [*ROOT.glob("*.md")]
    for folder in ("events", "projections", "services", "deploy", "docs"):
        files += (ROOT / folder).rglob("*")
    texts = {
        # A phrase may continue on the next line, even in a comment or a second string.
        file.relative_to(ROOT).as_posix(): re.sub(r'[\s#"]+', " ", file.read_text(encoding="utf-8").lower())
        for file in files
        if file.suffix in {".py", ".sql", ".html", ".js", ".md", ".yml", ".json"}
    }
    assert "services/tidelog/monitor/templates/now.html" in texts
    assert [
        f'{path}: write {better} instead of "{phrase}"'
        for path, text in texts.items()
        for phrase, better in RETIRED.items()
        if re.search(rf"\b{phrase}\b", text)
    ] == []
