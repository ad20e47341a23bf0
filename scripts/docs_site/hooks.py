"""Fits what lies outside of `docs` into the site: the README, the changelog and the tests.

Also ranks the pages for the site's search.
"""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

_ROOT = Path(__file__).parents[2]
_LINK_TO_TEST = re.compile(r"\[`(?P<name>\w+)`\]\(\.\./(?P<file>tests/[\w/]+\.py)\)")
_DETAILS = ("adr/", "changelog.md", "protocol/", "reference/")
"""The search ranks these pages lower, because their many headings would hide the guides.

A match in a heading still beats any match in a text. So the name of a class finds the reference,
and a guide needs the everyday word for its subject in a heading.
"""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Called by mkdocs when it has collected the files of the site."""
    changelog = (_ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    files.append(File.generated(config, "changelog.md", content=changelog))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Called by mkdocs for each page. The site has no source files, so it names a test as pytest does."""
    # The settings are rows of tables, so no heading would bring their page back to the top.
    if page.file.src_uri.startswith(_DETAILS) and page.file.src_uri != "reference/settings.md":
        page.meta["search"] = {"boost": 0.05}
    if page.file.src_uri == "index.md":
        page.meta["hide"] = ["toc"]  # The code of the README needs the width.
        markdown = f"{_opening()}\n#{markdown}"  # The page's own title becomes that of a section.
    return _LINK_TO_TEST.sub(r"`\g<file>::\g<name>`", markdown).replace("../CHANGELOG.md", "changelog.md")


def _opening() -> str:
    """The README up to its first section, with links that start in `docs`."""
    readme = (_ROOT / "README.md").read_text(encoding="utf-8")
    return readme.partition("\n## ")[0].replace("](docs/", "](")
