"""What the last release has offered to programs is still there, and so are the migrations of all releases."""

import json
import re
import sys
from hashlib import sha256
from pathlib import Path

import pytest
from tests.releases.checkout import ROOT
from tests.releases.recording.surface import take
from tests.releases.stored import FOLDER, LAST_RELEASE, RELEASES, REMOVALS, migrations

EDITED_IN_0_2_0 = (
    "001_tables",
    "002_workers",
    "003_jobs_archive",
    "004_schedules",
    "005_queue_stats",
    "007_last_record",
)
"""0.2.0 changed the comments of these migrations of 0.1.0, and in 001 the order of columns."""
WITHOUT_FUNCTIONS = json.loads((FOLDER / "without_functions.json").read_bytes())
"""0.4.0 moved the functions, views and triggers of these migrations to `functions.sql`. These are the
checksums of what was left, or None if nothing was. They never change either."""
BUILT_CONCURRENTLY = "projections/tidelog_projections/schema/043_debounces.sql"
"""0.11.0 added the word CONCURRENTLY to this migration of 0.10.0. It leaves the same index."""


def breaks(released, surface):
    for subject, traits in released.items():
        if subject not in surface:
            yield f"{subject} is gone"
            continue
        offered, demanded = set(traits) - set(surface[subject]), set(surface[subject]) - set(traits)
        yield from (f"{subject} has lost {trait}" for trait in sorted(offered) if not trait.startswith("!"))
        yield from (f"{subject} now needs {trait[1:]}" for trait in sorted(demanded) if trait.startswith("!"))


def covers(line, found):
    """`fnmatch` would give a meaning to the brackets in the names of lists."""
    return re.fullmatch(".*".join(map(re.escape, line.split("*"))), found)


def test_only_the_listed_parts_of_the_last_surface_are_gone(postgres_dsn, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("TIDELOG_POSTGRES", postgres_dsn)
    released = LAST_RELEASE.json("surface.json")
    names = {subject.removeprefix("import "): set() for subject in released if subject.startswith("import ")}

    try:
        surface = take(names, postgres_dsn)
    finally:
        sys.modules.pop("shop", None)  # `tidelog check` has imported it, and other tests have their own

    lines = REMOVALS.read_text(encoding="utf-8").splitlines()
    listed = [line for line in lines if line and not line.startswith("#")]
    found = sorted(breaks(released, surface))
    unlisted = "\n".join(each for each in found if not any(covers(line, each) for line in listed))
    outdated = "\n".join(line for line in listed if not any(covers(line, each) for each in found))
    assert not unlisted, f"Restore these, or list them in {REMOVALS.name} and in the changelog:\n{unlisted}"
    assert not outdated, f"Delete these lines from {REMOVALS.name}, because they are not true:\n{outdated}"


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_released_migrations_are_unchanged(release):
    released = release.json("release.json")["migrations"]
    if release.version == "0.1.0":
        released = {
            name: digest for name, digest in released.items() if Path(name).stem not in EDITED_IN_0_2_0
        }
    assert released
    released = {name: WITHOUT_FUNCTIONS.get(name, digest) for name, digest in released.items()}
    found = migrations(ROOT)
    if found[BUILT_CONCURRENTLY] != released.get(BUILT_CONCURRENTLY):
        as_in_0_10_0 = (ROOT / BUILT_CONCURRENTLY).read_bytes().replace(b" CONCURRENTLY", b"")
        found[BUILT_CONCURRENTLY] = sha256(as_in_0_10_0).hexdigest()
    assert {name: found.get(name) for name in released} == released
