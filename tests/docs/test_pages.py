"""Every code block in the documentation does what its page says."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest
from playwright.sync_api import expect, sync_playwright
from tests.django_app import test_projects
from tests.django_app.projects import PAGE as DJANGO_PAGE
from tests.docs import test_production_page
from tests.docs.blocks import GENERATED, MANUAL, PAGES, ROOT, Block, blocks_of
from tests.docs.page import Page, starts_role
from tests.providers.kafka import GivenBroker
from tests.providers.kafka_broker import Broker
from tests.providers.waiting import wait_until

from tidelog import App

ON_KAFKA = [
    page
    for page in PAGES
    if page.name in {"kafka.md", "other-languages.md", "topics.md", "job-types.md"} and blocks_of(page)
]
"""Pages that need a Kafka broker."""

AGENTS = MANUAL / "docs" / "how-to" / "agents.md"
PRODUCTION = MANUAL / "docs" / "production.md"
README = MANUAL / "README.md"
TUTORIAL = MANUAL / "docs" / "quick-start.md"
WITH_OWN_TEST = {*ON_KAFKA, *GENERATED, DJANGO_PAGE, AGENTS, PRODUCTION, README, TUTORIAL}
"""Pages that `test_page` leaves out. `tests/django_app` follows the page about Django, and
`test_production_page.py` the one about production."""

WITH_CODE = [page for page in PAGES if page not in WITH_OWN_TEST and blocks_of(page)]


def name(page: Path) -> str:
    return str(page.relative_to(MANUAL))


@pytest.mark.parametrize("page", WITH_CODE, ids=name)
def test_page(
    page: Path, postgres_dsn: str, free_port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = own_database(postgres_dsn) | {"postgresql://shop:secret@db.example/shop": postgres_dsn}
    words |= {"127.0.0.1:9464": f"127.0.0.1:{free_port}"}
    if page.name == "http-api.md":  # it sends requests to the dashboard
        words = {"8377": str(free_port)}
    with Page(tmp_path, postgres_dsn, monkeypatch, words=words) as running:
        run_all(page, running)


@pytest.mark.main_path
def test_the_readme_on_postgres(postgres_dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    *blocks, _on_kafka = blocks_of(README)
    with Page(tmp_path, postgres_dsn, monkeypatch) as running:
        for block in blocks:
            running.run(block)
        running.end()


def test_the_readme_on_kafka(
    kafka: Broker | GivenBroker, postgres_dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The README sends its reader to the page about Kafka, and then shows a script for that installation."""
    *blocks, on_kafka = blocks_of(README)
    linked = blocks_of(MANUAL / "docs" / "kafka.md")
    shop = next(block for block in linked if block.title == "shop.py")
    up = next(block for block in linked if starts_role(block))
    assert [block.source for block in blocks if block.title == "shop.py"] == [shop.source]
    events = "".join(f'…"type":"{kind}"…"send-mail"…\n' for kind in ("enqueued", "leased", "succeeded"))
    with page_on_kafka(kafka, postgres_dsn, tmp_path, monkeypatch) as running:
        running.run(shop)
        running.run(up)
        running.run(on_kafka)
        running.run(replace(on_kafka, language="text", title="Output", source=events))


def test_the_agent_survives_a_crash_and_answers_in_a_browser(
    chromium, postgres_dsn: str, free_port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def approve_in_view_of_a_browser(approval: Block) -> None:
        with sync_playwright() as playwright:
            flags = ["--disable-gpu", "--disable-quic", "--disable-background-networking"]
            tab = playwright.chromium.launch(executable_path=chromium, args=flags).new_page()
            tab.goto(f"http://127.0.0.1:{free_port}/answers/cup", timeout=100_000)
            assert tab.text_content("#answer") == ""
            # The command needs a process of its own, because Playwright has an event loop in this thread.
            running.run(replace(approval, source=approval.source.replace("$ ", "$ python -m ")))
            expect(tab.locator("#answer")).to_have_text("Your money is on its way.", timeout=100_000)

    words = {"8000": str(free_port)}
    words["    return await validate_call"] = (
        "    open('calls', 'a').write(tool + ' ')\n    return await validate_call"
    )
    with Page(tmp_path, postgres_dsn, monkeypatch, {"TIDELOG_PARTITIONS": "1"}, words) as running:
        for block in blocks_of(AGENTS):
            if block.source.startswith("$ tidelog signal-job"):
                client = App().sync_client()
                wait_until(lambda: (job := client.get("default/cup")) and job.wait)  # noqa: B023
                running.restart("up")
                approve_in_view_of_a_browser(block)
            else:
                running.run(block)
        running.end()
    assert (tmp_path / "calls").read_text() == "read_terms refund "


@pytest.mark.long
def test_the_files_of_the_tutorial_pass_mypy(tmp_path: Path) -> None:
    for block in reversed(blocks_of(TUTORIAL)):  # the other files import the last version of a file
        if block.title.endswith(".py"):
            prefix = f"line_{block.line}_" if (tmp_path / block.title).exists() else ""
            (tmp_path / f"{prefix}{block.title}").write_text(block.source, encoding="utf-8")
    assert (tmp_path / "alerts.py").exists()
    command = [sys.executable, "-m", "mypy", "--strict", *map(str, tmp_path.glob("*.py"))]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def own_database(dsn: str) -> dict[str, str]:
    """The addresses of the reader's database `shop`, for each library, and the page's own instead."""
    return {
        "postgresql://localhost/shop": dsn,
        "postgresql+asyncpg://localhost/shop": dsn.replace("postgresql://", "postgresql+asyncpg://", 1),
    }


@pytest.mark.parametrize("page", ON_KAFKA, ids=name)
def test_page_on_kafka(
    page: Path,
    kafka: Broker | GivenBroker,
    postgres_dsn: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with page_on_kafka(kafka, postgres_dsn, tmp_path, monkeypatch) as running:
        run_all(page, running)


def page_on_kafka(
    kafka: Broker | GivenBroker, dsn: str, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> Page:
    prefix = f"docs-{uuid4().hex}"
    settings = {
        "TIDELOG_LOG": f"kafka://{kafka.address}",
        "TIDELOG_PREFIX": prefix,
        "TIDELOG_PARTITIONS": "2",
    }
    words = {f"localhost:{port}": kafka.address for port in (9092, 19092)} | own_database(dsn)
    words |= {f"tidelog.{topic}": f"{prefix}.{topic}" for topic in ("commands", "replies", "transitions")}
    return Page(folder, dsn, monkeypatch, settings, words)


@pytest.mark.new_interpreters
def test_the_tutorial_begins_on_postgres_and_ends_on_kafka(
    kafka: Broker | GivenBroker, postgres_dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"TIDELOG_PREFIX": f"docs-{uuid4().hex}", "TIDELOG_PARTITIONS": "1"}
    with Page(tmp_path, postgres_dsn, monkeypatch, settings, {"localhost:19092": kafka.address}) as running:
        run_all(TUTORIAL, running)
        assert App().settings.log == f"kafka://{kafka.address}"


def test_ci_runs_every_page_with_code() -> None:
    """`.ci/run` leaves out the tests that are marked as `long`."""
    own_tests = {
        AGENTS: test_the_agent_survives_a_crash_and_answers_in_a_browser,
        DJANGO_PAGE: test_projects.test_the_page_on_postgres,
        PRODUCTION: test_production_page.test_the_configuration_runs_a_job,
        README: test_the_readme_on_postgres,
        TUTORIAL: test_the_tutorial_begins_on_postgres_and_ends_on_kafka,
    }
    run = list(own_tests)
    for test in (*own_tests.values(), test_page, test_page_on_kafka):
        of_file = test.__globals__.get("pytestmark", [])
        of_file = of_file if isinstance(of_file, list) else [of_file]
        for mark in (*of_file, *getattr(test, "pytestmark", ())):
            assert mark.name not in {"long", "skip", "skipif", "xfail"}, test.__name__
            if mark.name == "parametrize":
                run += mark.args[1]  # a page with marks of its own is no path, and so it does not count
    assert [name(page) for page in PAGES if blocks_of(page) and page not in (*run, *GENERATED)] == []


def run_all(page: Path, running: Page) -> None:
    for block in blocks_of(page):
        running.run(block)
    running.end()


def run_text(text: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "page").mkdir()
    page = folder / "page.md"
    page.write_text(text, encoding="utf-8")
    with Page(folder / "page", "postgresql://nobody@localhost:1/none", monkeypatch) as running:
        run_all(page, running)


WRONG = {
    "unchecked language": ("```rust\nfn main() {}\n```", "nothing checks blocks of rust"),
    "wrong output": ('```python\nprint(2)\n```\n\n```text title="Output"\n3\n```', "this was printed"),
    "failing command": ("```console\n$ tidelog replay nothing.jsonl\n```", r"tidelog replay"),
    "wrong exit code": ("```console\n$ tidelog --version\n$ echo $?\n3\n```", "this was printed"),
    "unknown command": ("```bash\ntidelog fly\n```", "no such command"),
    "unknown option": ("```bash\ntidelog jobs --wings 2\n```", "No such option"),
    "unknown variable": ("```bash\nexport TIDELOG_COLOUR=red\n```", "TIDELOG_COLOUR"),
    "unknown field": ('```json\n{"type": "cancel", "job_id": "a/b", "why": "so"}\n```', "as one of commands"),
    "foreign message": ('```json\n{"hello": "world"}\n```', "no message of Tidelog"),
    "unused file": ('```python title="shop.py"\nx = 1\n```', "files that no other block"),
    "await outside a function": (
        "```python\nimport asyncio\n\nawait asyncio.sleep(0)\n```",
        "run as a script",
    ),
    "misspelt comment": ("<!-- rum: python\nassert False\n-->", "a comment is not"),
    "check on the line of its comment": ("<!-- run: python assert False -->", "nothing understands"),
    "title without quotes": ("```text title=Output\n3\n```", "nothing understands"),
    "misspelt title": ('```text title="output"\n3\n```', "nothing checks this title"),
    "output that is not text": ('```python title="Output"\n3\n```', "only text is compared"),
    "message with a title": ('```json title="Hello"\n{"hello": "world"}\n```', "no message of Tidelog"),
    "empty block": ("```console\n\n```", "is empty"),
    "hidden command": ("<!-- run: console\n$ tidelog --version\n-->", "readers need this step"),
}


@pytest.mark.parametrize(("text", "complaint"), WRONG.values(), ids=WRONG.keys())
def test_a_wrong_block_fails(
    text: str, complaint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(AssertionError, match=complaint):
        run_text(text, tmp_path, monkeypatch)


def test_a_block_uses_no_names_of_an_earlier_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(NameError):
        run_text("```python\nx = 1\n```\n\n```python\nprint(x)\n```", tmp_path, monkeypatch)
