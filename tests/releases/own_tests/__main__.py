"""Runs the tests that each release had for its public interface against this tree, from 0.3.0 on.

A test that fails is a bug, unless `differences.toml` explains it. A test is not repeated if this tree still
has it, if it has passed for a later release, or if that file lists it as a repeat. Other arguments go to
pytest. With any of them, such as `-q`, each selected test runs, and assertions show their values.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import shutil
import sys
import tomllib
from collections import ChainMap
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile, mkdtemp
from threading import Lock
from zlib import crc32

from tests.providers.fork_server import ForkServer
from tests.providers.programs import BIN
from tests.releases.checkout import ROOT, extract
from tests.releases.own_tests.imports import PACKAGES, follow_moves
from tests.releases.own_tests.repeats import PassedTests, conformance_cases, fingerprints
from tests.releases.own_tests.verdict import problems, summary
from tests.releases.stored import RELEASES, Release

# ruff: noqa: T201  printing is its job

HERE = Path(__file__).parent
DIFFERENCES = tomllib.loads((HERE / "differences.toml").read_text(encoding="utf-8"))
TESTED = {release.version: release for release in RELEASES[2:]}
_INTERNAL = "left out: whole files, because their subject is internal"
_HAS_PASSED = "not repeated: the same test has passed for a later release"
_IN_TREE = "not repeated: this tree has the same test, which `.ci/run` runs"
_LISTED = "not repeated: a later release or this tree has a copy with the same cases and assertions"
_SHARES = 3
"""The number of processes. Three keep two cores busy, although tests wait and the shares are uneven."""
_PARSING = Lock()
"""`ast.parse` of Python 3.11 is not safe in threads."""
_MODULES = (
    *("pytest", "hypothesis", "httpx", "jsonschema", "mcp", "psycopg", "sqlalchemy.ext.asyncio"),
    *("tidelog.cli.commands", "tidelog.monitor.app", "tidelog.observer.faust", "tidelog.runtime.assembly"),
)
"""The slowest imports of the tests. Each run of pytest is a fork of a process that has done them."""


def _prepare(release: Release, folder: Path) -> None:
    """The release without its packages, so that its tests can import only those of this tree."""
    extract(release.json("release.json")["commit"], folder, without=PACKAGES)
    # The conformance cases compare each field of a record with this second fold, and releases add fields.
    shutil.copy(ROOT / "tests/fold.py", folder / "tests")
    subjects = release.json("surface.json")
    public = {subject.removeprefix("import ") for subject in subjects if subject.startswith("import ")}
    for file in folder.rglob("*.py"):
        follow_moves(file, public)


def _test_files(folder: Path) -> list[str]:
    return sorted(file.relative_to(folder).as_posix() for file in folder.glob("tests/**/test_*.py"))


def _is_internal(file: str) -> bool:
    return any(fnmatch(file.removeprefix("tests/"), each) for each in DIFFERENCES["internal"])


def _variables(temporary: Path) -> dict[str, str]:
    return os.environ | {
        "PYTHONPATH": str(HERE / "plugin"),
        "PATH": os.pathsep.join([*os.get_exec_path(), str(BIN)]),  # a release would look in its own checkout
        # Hypothesis takes seconds to fill its caches, so the releases share them.
        "HYPOTHESIS_STORAGE_DIRECTORY": str(temporary / "hypothesis"),
    }


def _run(
    server: ForkServer, folder: Path, options: list[str], files: list[str], spared: dict[str, str]
) -> dict[str, str]:
    """The outcome of each test in the files, as `release_plugin.py` has saved it.

    `spared` has the outcomes of the tests, or whole test functions, that need not run.
    """
    exchange = Path(mkdtemp(dir=folder.parent))
    plan = {"files": [file for file in files if not _is_internal(file)], "spared": spared}
    (exchange / "plan.json").write_text(json.dumps(plan), encoding="utf-8")
    outcomes = exchange / "outcomes.json"
    command = ["pytest", "-p", "release_plugin", f"--exchange={exchange}"]
    command += ["--continue-on-collection-errors", "--tb=short", "-W", "ignore::DeprecationWarning"]
    command += ["-W", "ignore:It looks like `register_random` was passed"]  # as in pyproject.toml
    command += ["-p", "no:schemathesis", "-p", "no:cacheprovider"]
    command += ["-p", "no:tests.plugins.forks"]  # `release_plugin.py` would not notice a forked command
    with TemporaryFile("w+") as stderr:
        run = server.start([*command, *options], folder, server.variables, stderr)
        with run.stdout:
            printed = run.stdout.read()
        if run.wait() not in (0, 1, 5) or not outcomes.exists():  # 5: the options select no test
            stderr.seek(0)
            return {"pytest": f"failed\n{printed}{stderr.read()}"}
    return json.loads(outcomes.read_bytes()) | dict.fromkeys(filter(_is_internal, files), _INTERNAL)


def _run_share(
    server: ForkServer, folders: list[Path], in_tree: set[str], share: int
) -> dict[str, dict[str, str]]:
    """Run one share of each release's files, newest release first. A file that has moved keeps its share."""
    passed, results = PassedTests(), {}
    for folder in reversed(folders):
        files = [file for file in _test_files(folder) if crc32(Path(file).name.encode()) % _SHARES == share]
        with _PARSING:
            functions = fingerprints(folder, [file for file in files if not _is_internal(file)])
        functions |= conformance_cases(folder)
        spared = dict.fromkeys(passed.among(functions), _HAS_PASSED)
        spared |= {name: _IN_TREE for name, fingerprint in functions.items() if fingerprint in in_tree}
        spared |= {f"tests/{name}": _LISTED for name in DIFFERENCES["repeated_later"].get(folder.name, [])}
        # To rewrite the assertions would take most of the time of the collection.
        results[folder.name] = _run(server, folder, ["--assert=plain"], files, spared)
        passed.add(functions, results[folder.name])
    return results


def _run_all(server: ForkServer, folders: list[Path]) -> dict[str, dict[str, str]]:
    in_tree = set(fingerprints(ROOT, [file for file in _test_files(ROOT) if not _is_internal(file)]).values())
    in_tree.update(conformance_cases(ROOT).values())
    with ThreadPoolExecutor(_SHARES) as threads:
        shares = list(threads.map(partial(_run_share, server, folders, in_tree), range(_SHARES)))
    return {folder.name: dict(ChainMap(*(share[folder.name] for share in shares))) for folder in folders}


def main() -> int:
    parser = argparse.ArgumentParser(prog="make compatible", description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", choices=TESTED, help="default: each")
    given, options = parser.parse_known_args()
    gc.disable()  # it would visit the syntax trees again and again
    versions = [given.release] if given.release else list(TESTED)
    with TemporaryDirectory(prefix="tidelog-releases-") as temporary:
        folders = [Path(temporary, version) for version in versions]
        for folder in folders:
            _prepare(TESTED[folder.name], folder)
        # To rewrite assertions, pytest must be the first to import its plugins.
        with ForkServer(() if options else _MODULES, _variables(Path(temporary))) as server:
            if options:
                results = {each.name: _run(server, each, options, _test_files(each), {}) for each in folders}
            else:
                results = _run_all(server, folders)
    found = []
    for version, outcomes in results.items():
        listed = DIFFERENCES.get(version, [])
        found += (f"{version}: {each}" for each in problems(outcomes, listed, is_whole=not options))
        print(f"The tests of {version}:", *summary(outcomes), sep="\n")
    print(
        *found, f"Problems: {len(found)}." if found else "Every failure is a listed difference.", sep="\n\n"
    )
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
