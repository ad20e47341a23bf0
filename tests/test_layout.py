"""The layout of the source: its packages, its names, and the paths that the documentation gives."""

import ast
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


def _words_of(file):
    """A phrase may continue on the next line, even in a comment or a second string."""
    return " ".join(file.read_text(encoding="utf-8").lower().replace("#", " ").replace('"', " ").split())


def test_retired_phrases_stay_out_of_the_product_and_its_manual():
    files = [*ROOT.glob("*.md")]
    for folder in ("events", "projections", "services", "deploy", "docs"):
        files += (ROOT / folder).rglob("*")
    texts = {
        file.relative_to(ROOT).as_posix(): _words_of(file)
        for file in files
        if file.suffix in {".py", ".sql", ".html", ".js", ".md", ".yml", ".json"}
    }
    assert "services/tidelog/monitor/templates/now.html" in texts
    assert [
        f'{path}: write {better} instead of "{phrase}"'
        for path, text in texts.items()
        for phrase, better in RETIRED.items()
        if phrase in text and re.search(rf"\b{phrase}\b", text)
    ] == []


SOURCES = [file for top in ("events", "projections", "services") for file in (ROOT / top).rglob("*.py")]


def test_each_package_says_what_it_owns_what_it_may_use_and_where_to_start():
    packages = [file for file in SOURCES if file.name == "__init__.py"]
    assert ROOT / "services/tidelog/roles/engine/__init__.py" in packages
    for file in packages:
        docstring = ast.get_docstring(ast.parse(file.read_text(encoding="utf-8"))) or ""
        opening = re.match(r"Owns: .+\n+May use: .+\nStart at: (.+)", docstring)
        assert opening, file
        for start in re.findall(r"`([\w/]+(?:\.py|\.sql|/))`", opening[1]):
            assert (file.parent / start).exists(), (file, start)


TEST_FOLDERS = {"django": "django_app"}
"""The packages whose tests are in a folder with another name."""


def test_each_package_has_a_folder_of_tests():
    files = [*ROOT.glob("*/tidelog_*/__init__.py"), *ROOT.glob("services/tidelog/*/__init__.py")]
    names = {file.parent.name.removeprefix("tidelog_") for file in files}
    assert {"events", "postgres", "runtime"} <= names
    folders = [ROOT / "tests" / TEST_FOLDERS.get(name, name) for name in sorted(names)]
    assert [folder for folder in folders if not any(folder.rglob("test_*.py"))] == []


RELEASED_LOGGERS = """
    tidelog.attempt_log tidelog.cli tidelog.client.background tidelog.client.client
    tidelog.client.exchange tidelog.client.inbox tidelog.client.sender tidelog.django tidelog.engine
    tidelog.events tidelog.handler.django_connections tidelog.handler.signature tidelog.liveness
    tidelog.log tidelog.log.postgres.cleaner tidelog.log.postgres.member tidelog.log.postgres.session
    tidelog.log.postgres.sqlite_import tidelog.monitor.access tidelog.monitor.api.erasure
    tidelog.monitor.api.feed tidelog.monitor.api.idempotency tidelog.monitor.app
    tidelog.monitor.connections tidelog.monitor.live tidelog.monitor.problems tidelog.monitor.sessions
    tidelog.move tidelog.observer tidelog.observer.faust tidelog.projector.projector
    tidelog.projector.relay tidelog.redaction tidelog.scheduling.declared tidelog.settings
    tidelog.testing tidelog.worker tidelog_projections.postgres.asyncpg_driver
    tidelog_projections.postgres.embedded_server tidelog_projections.postgres.old_stats
    tidelog_projections.postgres.exclusive tidelog_projections.postgres.migration
    tidelog_projections.postgres.silence tidelog_projections.postgres.wakeups
"""
"""Users' configurations of logging name them, so they stay when a module moves."""


def test_released_loggers_keep_their_names():
    names = set()
    for file in SOURCES:
        module = ".".join(file.relative_to(ROOT).with_suffix("").parts[1:])
        for name in re.findall(r'getLogger\((__name__|"[\w.]+")\)', file.read_text(encoding="utf-8")):
            names.add(module if name == "__name__" else name.strip('"'))
    assert set(RELEASED_LOGGERS.split()) - names == set()


def test_the_files_that_developers_are_sent_to_exist():
    folders = ("events", "projections", "services", "tests", "bench", "scripts")
    files = [file.as_posix() for top in folders for file in (ROOT / top).rglob("*")]
    pages = [ROOT / "CONTRIBUTING.md", ROOT / "docs/architecture.md", *(ROOT / "docs/adr").glob("*.md")]
    named = {
        path.rstrip("/")
        for page in pages
        for path in re.findall(r"`([\w/]+\.(?:py|sql)|tests/[\w/]+)`", page.read_text(encoding="utf-8"))
    }
    assert "log/port.py" in named
    assert {path for path in named if not any(file.endswith(f"/{path}") for file in files)} == set()
