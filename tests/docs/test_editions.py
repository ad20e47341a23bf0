"""The examples that a reader would copy choose the edition that the tutorial recommends."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from tests.docs.blocks import PAGES, ROOT

NO_EXAMPLE = re.compile(r"<!--.*?-->|(?<!`)`[^`\n]+`(?!`)|^App\($", re.DOTALL | re.MULTILINE)
"""Hidden blocks, names in prose such as `App(lifespan=…)`, and the signature in the reference."""
APP = re.compile(r"(?:(?<![\w.])|tidelog\.)App\(")


def apps_without_edition(text: str) -> list[str]:
    """An example about edition 1 passes if it says `edition=1`."""
    text, calls = NO_EXAMPLE.sub("", text), []
    for found in APP.finditer(text):
        end = found.end()
        while text.count("(", found.start(), end) > text.count(")", found.start(), end):
            end = text.index(")", end) + 1
        calls.append(text[found.start() : end])
    return [call for call in calls if not re.search(r"\bedition=[12]\b", call)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_example_chooses_its_edition(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert apps_without_edition(text) == []
    assert "edition=1" not in text or "edition 1" in text.lower(), "only a page about edition 1 may use it"
    assert "TASKS = " not in text or '"EDITION": 2' in text


def test_the_check_finds_calls_in_code_only() -> None:
    text = """Pass `App(name=…)`.
```python
app = App(Settings(prefix="a"))
other = tidelog.App()
right = App(
    Settings(prefix="a"),
    edition=2,
)
stream = faust.App("a")
```
<!-- run: python
App(name="hidden")
-->
"""
    assert apps_without_edition(text) == ['App(Settings(prefix="a"))', "tidelog.App()"]
