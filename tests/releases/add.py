"""Records a release for the tests of this folder: `make release VERSION=0.13.0 COMMIT=…`.

The modules of `recording` run with the release's own code and dependencies. Files that exist are kept,
because what a release has promised never changes. The installation on Kafka needs Java.

Only the newest release keeps its surface, and the list of removals from that surface begins empty.
"""

import argparse
import json
import os
import re
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.releases.checkout import ROOT, install
from tests.releases.stored import FOLDER, LAST_RELEASE, REMOVALS, Release, migrations

_RECORDINGS = {
    "installation": "installation.json",
    "state_entries": "state.jsonl",
    "surface": "surface.json",
    "topics": "kafka.json.gz",
}
"""Each module of `recording`, and the last file that it writes."""


def _record(module: str, release: Path, target: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TIDELOG_")}
    environment |= {"PYTHONPATH": str(ROOT), "RELEASE_SOURCE": str(release / "source")}
    with TemporaryDirectory(prefix="tidelog-release-") as folder:
        command = [release / "venv/bin/python", "-m", f"tests.releases.recording.{module}", target]
        subprocess.run(command, cwd=folder, env=environment, check=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="make release", description=__doc__)
    parser.add_argument("version")
    parser.add_argument("commit")
    arguments = parser.parse_args()
    resolve = ["git", "rev-parse", "--verify", "--short=7", f"{arguments.commit}^{{commit}}"]
    commit = subprocess.run(resolve, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    if not commit:
        parser.error(f"the git history has no commit {arguments.commit!r}")
    if not re.fullmatch(r"\d+\.\d+\.\d+", arguments.version):
        parser.error(f"the version must look like 0.13.0, not {arguments.version!r}")
    if Release(arguments.version).is_before(LAST_RELEASE.version):
        parser.error(f"the version must not be before {LAST_RELEASE}, which is recorded already")
    target = FOLDER / arguments.version
    description = target / "release.json"
    if description.exists() and (known := json.loads(description.read_bytes())["commit"]) != commit:
        parser.error(f"{arguments.version} is the commit {known}, not {commit}")
    release = install(commit)
    target.mkdir(exist_ok=True)
    for module, file in _RECORDINGS.items():
        if not (target / file).exists():
            _record(module, release, target)
    checksums = migrations(release / "source")
    description.write_text(json.dumps({"commit": commit, "migrations": checksums}, indent=1) + "\n")
    if arguments.version != LAST_RELEASE.version:
        (FOLDER / LAST_RELEASE.version / "surface.json").unlink()
        comment, _, _ = REMOVALS.read_text(encoding="utf-8").partition("\n\n")
        REMOVALS.write_text(f"{comment.rstrip()}\n", encoding="utf-8")
    print(f"Recorded {arguments.version} in {target.relative_to(ROOT)}. Run `.ci/run`, and commit it.")  # noqa: T201


if __name__ == "__main__":
    main()
