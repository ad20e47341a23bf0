"""Runs the examples of the last release's README, tutorial and guides against this tree: `make examples`.

The pages come from the git history, and the tests that run today's pages run them. Options go to pytest.
"""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.releases.checkout import ROOT, extract
from tests.releases.stored import LAST_RELEASE

TESTS = (
    "tests/docs/test_pages.py::test_the_readme_on_postgres",
    "tests/docs/test_pages.py::test_the_readme_on_kafka",
    "tests/docs/test_pages.py::test_the_tutorial_begins_on_postgres_and_ends_on_kafka",
    "tests/docs/test_pages.py::test_the_agent_survives_a_crash_and_answers_in_a_browser",
    "tests/docs/test_pages.py::test_page",
    "tests/docs/test_pages.py::test_page_on_kafka",
    "tests/django_app/test_projects.py::test_the_page_on_postgres",
)
OTHER_PAGES = ("quick-start.md", "kafka.md")
"""The tutorial, and the page on which the README's example for Kafka builds."""
CHANGED_OUTPUTS: dict[str, tuple[str, str]] = {}
"""What an unchanged example prints differently now. The changelog must name each difference."""


def main() -> int:
    with TemporaryDirectory(prefix="tidelog-examples-") as folder:
        source = Path(folder) / "source"
        extract(LAST_RELEASE.commit, source, without=("tests",))
        for page in source.glob("docs/**/*.md"):
            if page.parent.name != "how-to" and page.name not in OTHER_PAGES:
                page.unlink()
        for name, (old, new) in CHANGED_OUTPUTS.items():
            page = source / "docs" / name
            page.write_text(page.read_text(encoding="utf-8").replace(old, new), encoding="utf-8")
        command = [sys.executable, "-m", "pytest", *TESTS, *sys.argv[1:]]
        environment = os.environ | {"TIDELOG_TEST_MANUAL": str(source)}
        return subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
