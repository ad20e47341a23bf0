"""The manual describes one set of rules, and leaves the names of earlier sets to the changelog."""

import re

from tests.docs.blocks import GENERATED, PAGES, ROOT

RETIRED = re.compile(r"(?<![a-z])(?:edition|lenient)", re.IGNORECASE)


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
