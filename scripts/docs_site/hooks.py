"""Fits what lies outside of `docs` into the site that `mkdocs` builds: the changelog, and links to tests."""

from __future__ import annotations

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

_CHANGELOG = Path(__file__).parents[2] / "CHANGELOG.md"
_LINK_TO_TEST = re.compile(r"\[`(?P<name>\w+)`\]\(\.\./(?P<file>tests/[\w/]+\.py)\)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Called by mkdocs when it has collected the files of the site."""
    files.append(File.generated(config, "changelog.md", content=_CHANGELOG.read_text(encoding="utf-8")))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Called by mkdocs for each page. The site has no source files, so it names a test as pytest does."""
    return _LINK_TO_TEST.sub(r"`\g<file>::\g<name>`", markdown)
