"""Plants a sample of small defects, one at a time, and counts those that the tests find.

It draws a uniform sample of the changes that mutmut's operators can make inside the functions of each subject
in `subjects.py`. Each mutant gets up to `--seconds` of the tests that run its line. It is *found* if a test
passes without it, and twice fails or exceeds its CPU limit with it. A test that only waits too long has not
found it. Tests that start a process or need a server are left out, except for those that run the sweeper,
sources and sinks in one process, with a real Postgres and a log in memory.

For example, run `make mutants ARGS="--subjects strict large-values --seed 1 --count 40 --seconds 5"`. The
same seed draws another sample once the code has changed.
"""

import argparse
import hashlib
import importlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.mutants.subjects import SUBJECTS, sources, tests_of

ROOT = Path(__file__).parents[2]
CODE = ("events", "projections", "services")


def main() -> int:
    parser = argparse.ArgumentParser(prog="make mutants", description=__doc__)
    parser.add_argument("--subjects", nargs="+", choices=SUBJECTS, default=list(SUBJECTS))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=40, help="of mutants for each subject")
    parser.add_argument("--seconds", type=float, default=15, help="of tests for each mutant, at most")
    parser.add_argument("--only", type=int, nargs="+", metavar="N", help="these numbers of the sample")
    parser.add_argument("--tests", nargs="+", metavar="PATH", help="instead of the tests of the subjects")
    options = parser.parse_args()
    options.subjects = list(dict.fromkeys(options.subjects))
    options.tests = options.tests or tests_of(options.subjects)
    size = options.count * len(options.subjects)
    if not all(1 <= number <= size for number in options.only or [1]):
        parser.error("--count must be at least 1, and the numbers of --only must be in the sample")

    copy = _copy([*options.subjects, *options.tests])
    os.chdir(copy)
    sys.path[:0] = [str(copy / folder) for folder in (*CODE, ".")]
    for name in [name for name in sys.modules if name.partition(".")[0] == "tests"]:
        del sys.modules[name]  # so that the tests' helpers come from the copy, too
    for path in sources(options.subjects):  # also those that the product imports late
        importlib.import_module(".".join(path.with_suffix("").parts[1:]).removesuffix(".__init__"))
    from tests.mutants.plugin import Mutating  # only now, since it imports the product

    os.environ["CI"] = "1"  # Hypothesis then has no deadlines, and remembers no examples.
    arguments = ["-qq", "-s", "-m", "not long", "--timeout=0", "--basetemp=temporary"]
    arguments += ["-p", "no:tests.plugins.forks"]  # a test that starts a process is left out
    return pytest.main([*arguments, *options.tests], plugins=[Mutating(options)])


def _copy(selection: list[str]) -> Path:
    """A copy of the project. It is named after its content, since it keeps what was recorded about it."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(listing, cwd=ROOT, text=True).split("\0")
    files = sorted(ROOT / name for name in names if (ROOT / name).is_file())
    digest = hashlib.sha256(repr(selection).encode())
    for file in files:
        if file.parent != Path(__file__).parent:
            digest.update(bytes(file) + file.read_bytes())
    copy = (ROOT / ".cache/mutants").resolve() / digest.hexdigest()[:12]
    for file in files:
        target = copy / file.relative_to(ROOT)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(file, target)
    return copy


sys.exit(main())
