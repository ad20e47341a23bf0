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
