"""Links work in the repository and on the site, which finds the guides and loads nothing from other hosts."""

import os
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
from mkdocs.config import load_config
from playwright.sync_api import expect, sync_playwright
from ruamel.yaml import YAML
from tests.cli.running import Process
from tests.docs.blocks import ROOT

from tidelog.admin.doctor.checks import CHECKS

PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/*/*.md")])
CODE = re.compile(r"^( *)```.*?^\1```$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\]\((?!https?://)([^)#\s]*)(?:#([^)\s]*))?\)")
POINTER = re.compile(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?")
BY_NUMBER = re.compile(r"contract(?:\.md)?[\s,(]+(?:sections?\s+)?\d+\b|sections? \d+ of the contract")
RECORDED = re.compile(r"/tests/releases/\d|/schema/0(?:06|10|11|24|25)_")
"""What releases have recorded, and the released migrations that cite the contract. Neither may change."""
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
FETCHED = re.compile(r"""<(?:link|script|img)[^>]*(?:src|href)="?(?:https?:)?//[^>]*>|@import[^;]*//""")


@cache
def anchors(page: Path) -> set[str]:
    """The anchors that repository pages give to headings: lower case, without punctuation."""
    text = CODE.sub("", page.read_text(encoding="utf-8"))
    texts = (re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading) for heading in HEADING.findall(text))
    return {re.sub(r"[^\w\- ]", "", heading).strip().lower().replace(" ", "-") for heading in texts}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_work_in_the_repository(page: Path) -> None:
    text = CODE.sub("", page.read_text(encoding="utf-8"))
    broken = []
    for path, anchor in LINK.findall(text):
        target = (page.parent / path).resolve() if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(f"{path}#{anchor}")
    assert broken == []
    assert re.findall(r"^(?:!!!|\?\?\?|===) .*|\{ ?[.#]\w+ ?\}", text, re.MULTILINE) == [], "syntax of mkdocs"


@cache
def sources() -> dict[Path, str]:
    """The code, the tests and the changelog, without the files that a release has recorded."""
    files = [*ROOT.glob("docker-compose*.yml"), ROOT / "CHANGELOG.md"]
    for folder in ("events", "projections", "services", "deploy", "bench", "scripts", "tests"):
        files += (ROOT / folder).rglob("*")
    return {
        file: file.read_text(encoding="utf-8")
        for file in files
        if file.suffix in {".py", ".sql", ".html", ".js", ".json", ".sh", ".yml", ".yaml", ".md"}
        and not RECORDED.search(file.as_posix())
    }


def test_the_contract_is_cited_by_page_and_not_by_number() -> None:
    texts = sources() | {page: page.read_text(encoding="utf-8") for page in PAGES}
    assert [str(file.relative_to(ROOT)) for file, text in texts.items() if BY_NUMBER.search(text)] == []


def test_the_code_points_only_to_pages_and_headings_that_exist() -> None:
    pointers = {pointer for text in sources().values() for pointer in POINTER.findall(text)}
    assert any(anchor for _, anchor in pointers)
    assert [
        f"{path}#{anchor}"
        for path, anchor in sorted(pointers)
        if not (ROOT / path).exists() or (anchor and anchor not in anchors(ROOT / path))
    ] == []


def test_every_alert_and_every_check_of_the_doctor_has_a_runbook() -> None:
    [group] = YAML(typ="safe").load(ROOT / "deploy/alerts.yml")["groups"]
    runbooks = {rule["alert"]: rule["annotations"].get("runbook", "") for rule in group["rules"]}
    runbooks |= {name: f"docs/runbooks/{check.runbook}" for name, check in CHECKS.items()}
    for name, runbook in runbooks.items():
        assert runbook.startswith("docs/runbooks/"), name
        assert POINTER.fullmatch(runbook), name
        path, _, anchor = runbook.partition("#")
        assert anchor in {"", *anchors(ROOT / path)}, name


def test_menu_has_at_most_eight_groups() -> None:
    groups = [name for group in load_config(str(ROOT / "mkdocs.yml")).nav for name in group]
    assert len(groups) <= 8, groups


def test_the_search_splits_words_at_punctuation() -> None:
    separator = load_config(str(ROOT / "mkdocs.yml")).plugins["material/search"].config.separator
    words = re.split(separator, "(DLQ), @DoNotRetry ctx.on_cancel(name) 0.7.0")
    assert {"DLQ", "DoNotRetry", "on_cancel", "0.7.0"} <= set(words)


def test_every_guide_is_on_the_first_page() -> None:
    listed = {path for path, _ in LINK.findall((ROOT / "docs/index.md").read_text(encoding="utf-8"))}
    assert {f"how-to/{page.name}" for page in ROOT.glob("docs/how-to/*.md")} - listed == set()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The build fails if a page is missing in the navigation or a link is broken."""
    folder = tmp_path_factory.mktemp("site")
    done = subprocess.run(
        [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(folder)],
        cwd=ROOT,
        env={**os.environ, "NO_MKDOCS_2_WARNING": "1"},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return folder


@pytest.mark.slow
def test_site_is_built_and_loads_nothing_from_other_hosts(site: Path) -> None:
    texts = {page: page.read_text(encoding="utf-8") for page in [*site.rglob("*.html"), *site.rglob("*.css")]}
    assert all(part in texts[site / "index.html"] for part in ("StrictContext", "images/steps.webp"))
    found = {page.name: FETCHED.findall(text) for page, text in texts.items()}
    assert {name: links for name, links in found.items() if links} == {}


FIRST_RESULTS = {
    "how-to/retries": ["retry", "retries", "backoff", "timeout", "how do I retry a job"],
    "how-to/enqueueing": ["delay", "later", "delay a job"],
    "how-to/schedules": ["cron", "schedule", "periodic", "recurring", "every night"],
    "how-to/queues": ["priority", "rate limit", "concurrency", "pause"],
    "how-to/keys": ["unique", "duplicate", "debounce"],
    "how-to/web-applications": ["FastAPI", "Flask"],
    "how-to/django": ["Django"],
    "how-to/testing": ["test"],
    "how-to/cancel-and-requeue": ["cancel", "requeue"],
    "how-to/progress": ["progress"],
    "how-to/handlers": ["middleware"],
    "how-to/dashboard": ["dashboard"],
    # The guides must not hide the pages that answer these searches.
    "kafka": ["Kafka"],
    "runbooks/dead-letters": ["dead letter"],
    "reference/errors": ["ReplyTimeout"],
    "reference/python": ["enqueue_many"],
    "reference/settings": ["TIDELOG_PARTITIONS"],
}
"""A page, and the searches that must find it first."""


def test_the_search_finds_the_guide_first(site: Path, chromium: str, free_port: int) -> None:
    wanted = {word: f"{page}.html" for page, words in FIRST_RESULTS.items() for word in words}
    url, found = f"http://127.0.0.1:{free_port}/", {}
    with (
        Process.start(
            [str(free_port), "--bind", "127.0.0.1"], site, {"PYTHONUNBUFFERED": "1"}, "http.server"
        ) as server,
        sync_playwright() as playwright,
    ):
        assert "Serving HTTP" in server.popen.stdout.readline()
        flags = ["--disable-gpu", "--disable-quic", "--disable-background-networking"]
        tab = playwright.chromium.launch(executable_path=chromium, args=flags).new_page()
        tab.goto(url, timeout=100_000)
        field, results = tab.locator(".md-search__input"), tab.locator(".md-search-result__link")
        for word in wanted:
            field.fill(word)
            field.press("End")  # The search begins when a key is released.
            link = results.first.get_attribute("href", timeout=60_000)
            found[word] = link.removeprefix(url).partition("#")[0]
            field.clear()
            field.press("End")
            expect(results).to_have_count(0, timeout=60_000)
    assert found == wanted
