"""The code blocks of a documentation page, visible and hidden, in order."""

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from scripts.docs_site.pages import PAGES as GENERATED_PAGES
from sybil import Document, Region
from sybil.parsers.markdown.lexers import DirectiveInHTMLCommentLexer, RawFencedCodeBlockLexer

ROOT = Path(__file__).parents[2]
MANUAL = Path(os.environ.get("TIDELOG_TEST_MANUAL", ROOT))
"""The folder with the README and `docs`. `make examples` names one with the pages of the last release."""
PAGES = [MANUAL / "README.md", *sorted(MANUAL.glob("docs/**/*.md"))]
GENERATED = {MANUAL / "docs" / "reference" / name for name in GENERATED_PAGES}

_INFO = re.compile(r"(?P<info>[^\n]*)\n")
_COMMENT = re.compile(r"^ *<!--", re.MULTILINE)
_TITLE = re.compile(r'title="(?P<title>[^"]*)"')


@dataclass(frozen=True, slots=True)
class Block:
    """A code block.

    Attributes:
        language: the first word after the fence; empty if there is none.
        title: the name of a file, or `Output`; empty if there is none.
        source: the code, without the block's indentation.
        line: the line of the page on which the code begins.
        is_hidden: whether the block is in an HTML comment, which only the tests read.
    """

    page: Path
    language: str
    title: str
    source: str
    line: int
    is_hidden: bool = False

    def __str__(self) -> str:
        page = self.page.relative_to(MANUAL) if self.page.is_relative_to(MANUAL) else self.page
        return f"{page}:{self.line}"


def blocks_of(page: Path) -> list[Block]:
    """Return the fenced blocks of a page, and the hidden ones (`<!-- run: python`)."""
    document = Document.parse(str(page), _fenced, _hidden)
    blocks = [
        Block(
            page,
            language=example.parsed["language"],
            title=example.parsed["title"],
            source=example.parsed["source"],
            line=example.line + 1,
            is_hidden=example.parsed["is_hidden"],
        )
        for example in document.examples()
    ]
    comments = len(_COMMENT.findall(document.text))
    assert comments == sum(each.is_hidden for each in blocks), f"{page}: a comment is not `<!-- run: python`"
    return blocks


def _fenced(document: Document) -> Iterator[Region]:
    for region in RawFencedCodeBlockLexer(_INFO)(document):
        yield _parsed(region, str(region.lexemes["info"]), is_hidden=False)


def _hidden(document: Document) -> Iterator[Region]:
    for region in DirectiveInHTMLCommentLexer("run")(document):
        yield _parsed(region, str(region.lexemes["arguments"]), is_hidden=True)


def _parsed(region: Region, info: str, *, is_hidden: bool) -> Region:
    language, _, rest = info.strip().partition(" ")
    title = _TITLE.fullmatch(rest)
    assert title or not rest, f"nothing understands the options of the block `{info}`"
    region.parsed = {
        "language": language,
        "title": "" if title is None else title["title"],
        "source": str(region.lexemes["source"]),
        "is_hidden": is_hidden,
    }
    return region
