"""Writes the generated pages of the reference: `python -m scripts.docs_site.pages`."""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from scripts.docs_site.api import api_page
from scripts.docs_site.commands import commands_page
from scripts.docs_site.http_api import http_page
from scripts.docs_site.messages import messages_page
from scripts.docs_site.metrics import metrics_page
from scripts.docs_site.settings import settings_page
from scripts.docs_site.tables import tables_page

FOLDER: Final = Path(__file__).parents[2] / "docs" / "reference"

PAGES: Final[Mapping[str, Callable[[], str]]] = {
    "python.md": partial(api_page, "python.md"),
    "errors.md": partial(api_page, "errors.md"),
    "testing.md": partial(api_page, "testing.md"),
    "commands.md": commands_page,
    "http.md": http_page,
    "messages.md": messages_page,
    "metrics.md": metrics_page,
    "settings.md": settings_page,
    "tables.md": tables_page,
}
"""The function that generates each page."""


def generate(name: str) -> str:
    """Return a page as it has to be in `docs/reference`."""
    lines = (line.rstrip() for line in PAGES[name]().rstrip().splitlines())
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    for name in PAGES:
        (FOLDER / name).write_text(generate(name), encoding="utf-8")
