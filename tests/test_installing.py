"""`make programs` installs what the tests need, or says what failed."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.providers.packages import CommandFailed, run

ROOT = Path(__file__).parents[1]
INSTALL = """
import os, sys
from tests.providers import __main__, packages
os.geteuid = lambda: 0
packages.CACHE = packages.Path(sys.argv[1]).parent
packages.APT_LOCKS = [sys.argv[1]]
packages.shutil.which = lambda name, path=None: None if name == "pgbouncer" else name
__main__.main(["curl", "pgbouncer"])
"""


@pytest.fixture
def start(tmp_path):
    """Starts the installation on a machine that lacks PgBouncer, with a script in place of apt-get."""

    def start(apt_get):
        (tmp_path / "apt-get").write_text(f'#!/bin/sh\necho "$1" >> {tmp_path}/calls\n{apt_get}\n')
        (tmp_path / "apt-get").chmod(0o755)
        variables = {"PATH": str(tmp_path), "TMPDIR": str(tmp_path)}
        command = [sys.executable, "-c", INSTALL, str(tmp_path / "lock")]
        return subprocess.Popen(command, cwd=ROOT, env=variables, stderr=subprocess.PIPE, text=True)

    return start


def test_it_waits_while_another_program_uses_apt(start, tmp_path):
    with (tmp_path / "lock").open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        installing = start("true")
        assert "Waiting for another program that uses apt" in installing.stderr.readline()
        assert not (tmp_path / "calls").exists()
    assert installing.communicate() == (None, "")
    assert installing.returncode == 0
    assert (tmp_path / "calls").read_text().split() == ["update", "install"]


def test_a_failure_names_the_program_and_its_cause(start):
    installing = start('[ "$1" = update ] || { echo "E: no space left" >&2; exit 100; }')
    _, said = installing.communicate()
    assert installing.returncode == 1
    assert said == (
        "The tests need pgbouncer, which could not be installed. "
        "apt-get install pgbouncer failed: E: no space left\n"
    )


def test_child_processes_do_not_inherit_options_of_pytest():
    if "TIDELOG_TEST_IS_CHILD" in os.environ:
        assert "PYTEST_ADDOPTS" not in os.environ
        return
    variables = {"PYTEST_ADDOPTS": "--durations=1", "TIDELOG_TEST_IS_CHILD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", __file__, "-k", "inherit"]
    child = subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, check=False)
    assert b"slowest 1 durations" in child.stdout
    assert child.returncode == 0


def test_a_failure_shows_its_cause_although_standard_error_has_only_colours():
    """Maven writes its errors in this way."""
    with pytest.raises(CommandFailed, match=r"failed: \[ERROR\] offline$"):
        run(["sh", "-c", r"printf '\033[0m' >&2; echo '[ERROR] offline'; exit 1"], seconds=60)
