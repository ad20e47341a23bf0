"""The plugins, each in a run of pytest over a small project."""

import asyncio
import ctypes
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.cli.running import PROCESS_SECONDS, is_alive
from tests.providers.waiting import wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.fixture
def run(tmp_path):
    """Runs tests on a machine whose only programs are those in `tmp_path`, and returns the output."""

    def run(source, plugins, *options, **variables):
        (tmp_path / "test_it.py").write_text(source)
        (tmp_path / "pytest.ini").write_text(
            "[pytest]\nfilterwarnings = error\nmarkers = system\n needs_kafka\n early"
        )
        command = [sys.executable, "-m", "pytest", "-rA", *(f"-ptests.plugins.{name}" for name in plugins)]
        own = {"PATH": str(tmp_path), "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        own |= {"CI": "", "TIDELOG_TEST_KAFKA": "", "COLUMNS": "500"}
        done = subprocess.run(
            [*command, *options],
            cwd=tmp_path,
            env=os.environ | own | variables,
            capture_output=True,
            text=True,
            timeout=PROCESS_SECONDS,
            check=False,
        )
        return done.stdout + done.stderr

    return run


def failures(output):
    return dict(re.findall(r"^(?:ERROR|FAILED) test_it.py::test_(\S+) - (.*)", output, re.MULTILINE))


LEAKS = """
import socket, subprocess, sys, threading
import pytest

kept = []
DAEMON = '''
import os, pathlib, time
if pid := os.fork():
    pathlib.Path("pid").write_text(str(pid))
else:
    time.sleep(300)
'''

@pytest.fixture(scope="module")
def shared():
    with socket.socket():
        yield

@pytest.fixture(scope="class")
def careless():
    kept.append(socket.socket())

def test_thread():
    threading.Thread(target=threading.Event().wait, name="forgotten", daemon=True).start()

def test_socket():
    kept.append(socket.create_server(("127.0.0.1", 0)))

def test_orphan():
    subprocess.run([sys.executable, "-c", DAEMON])

def test_child_among_many_threads():
    subprocess.Popen([sys.executable, "-c", "import time; time.sleep(300)"], env={}).returncode = 0
    for thread in (threading.Thread() for _ in range(100)):
        thread.start()
        thread.join()

def test_garbage():
    circle = [open(__file__)]
    circle.append(circle)

def test_shared(shared):
    pass

def test_fixture(careless):
    pass

def test_innocent():
    for each in kept:
        each.close()
"""


def test_a_leak_fails_the_test_that_caused_it_and_no_other(run, tmp_path):
    failed = failures(run(LEAKS, ["leaks"], "-oleak_seconds=0"))
    assert "The test has left behind the thread forgotten." in failed.pop("thread")
    assert "The test has left behind a socket from addr(ip='127.0.0.1'" in failed.pop("socket")
    assert "The test has left behind the process" in failed.pop("orphan")
    assert "The test has left behind the process" in failed.pop("child_among_many_threads")
    assert "PytestUnraisableExceptionWarning" in failed.pop("garbage")
    assert "The fixture `careless` has left behind a socket" in failed.pop("fixture")
    assert failed == {}
    wait_until(lambda: not is_alive(int((tmp_path / "pid").read_text())))


NEEDS = """
import subprocess
import pytest

@pytest.fixture
def topic(kafka):
    pass

@pytest.fixture(params=["memory", "kafka"])
def log(request):
    if request.param == "kafka":
        request.getfixturevalue("kafka")

def test_topic(topic):
    pass

def test_log(log):
    pass

def test_hidden_fixture(request):
    request.getfixturevalue("own_postgres")

def test_hidden_program():
    with pytest.raises(FileNotFoundError):
        subprocess.run(["promtool"])
"""


def test_fixtures_decide_which_tests_need_a_server_and_no_test_hides_its_needs(run):
    output = run(NEEDS, ["needs", "services"], "-m", "not system")
    assert "2 deselected" in output
    assert "PASSED test_it.py::test_log[memory]" in output
    assert "The test used own_postgres, but" in failures(output)["hidden_fixture"]
    assert "The test used promtool, but" in failures(output)["hidden_program"]


def test_without_a_broker_the_end_says_how_many_tests_were_skipped_and_what_to_install(run):
    output = run(NEEDS, ["needs", "services"], "-m", "system", "-pxdist.plugin", "-n1", "--one-broker")
    advice, summary = output.splitlines()[-2:]
    assert advice.startswith("2 Kafka tests were skipped. There is no Java 25 or later on the PATH.")
    assert re.search("install Java 25 or later with Maven.*A local Docker engine", advice)
    assert "= 2 skipped in" in summary


def test_an_image_that_cannot_be_fetched_is_named(run, tmp_path):
    (tmp_path / "docker").write_text('#!/bin/sh\n[ "$1" = info ] || { echo "no route" >&2; exit 1; }\n')
    (tmp_path / "docker").chmod(0o755)
    output = run(NEEDS, ["needs", "services"], "-m", "system")
    assert re.match(
        "2 Kafka tests were skipped. Docker could not provide .*no route", output.splitlines()[-2]
    )


def test_ci_skips_nothing(run):
    output = run(NEEDS, ["needs", "services"], "-m", "system", CI="true")
    assert failures(output).keys() == {"topic", "log[kafka]"}


ISOLATION = """
import os, sys
import pytest

@pytest.mark.parametrize("turn", [1, 2])
def test_changes(turn):
    assert "TIDELOG_LOG" not in os.environ and "elsewhere" not in sys.path and os.getcwd() != "/"
    os.environ["TIDELOG_LOG"] = "embedded:other"
    sys.path.append("elsewhere")
    os.chdir("/")
"""


def test_no_test_sees_the_settings_of_the_developer_or_of_an_earlier_test(run):
    assert "= 2 passed in" in run(ISOLATION, ["isolation"], TIDELOG_LOG="embedded:real")


FOLDER_FIXTURE = """
import pathlib, pytest

@pytest.fixture(scope="package")
def installation():
    pathlib.Path("running").touch(exist_ok=False)
    yield
    pathlib.Path("running").unlink()
    pathlib.Path("stopped").touch(exist_ok=False)
"""


def test_the_fixture_of_a_folder_is_shared_by_its_files_and_ends_with_them(run, tmp_path):
    (tmp_path / "cli").mkdir()
    (tmp_path / "cli/conftest.py").write_text(FOLDER_FIXTURE)
    for name in "ab":
        (tmp_path / f"cli/test_{name}.py").write_text("def test_it(installation): ...")
    assert "3 passed in" in run("import os\ndef test_it(): assert os.path.exists('stopped')", ["collection"])


def test_an_early_test_starts_first(run):
    source = "import pytest\ndef test_a(): ...\n@pytest.mark.early\ndef test_b(): ...\ndef test_c(): ..."
    assert re.findall(r"PASSED test_it.py::test_(\w)", run(source, ["collection"])) == ["b", "a", "c"]


def test_a_seed_changes_the_order_of_files_but_not_within_them(run, tmp_path):
    for name in "abcde":
        (tmp_path / f"test_{name}.py").write_text("def test_1(): pass\ndef test_2(): pass")
    ran = re.findall(r"PASSED test_(\w).py::test_(\d)", run("", ["isolation"], "--shuffle=1"))
    files = [file for file, _ in ran[::2]]
    assert files != sorted(files) == list("abcde")
    assert ran == [(file, test) for file in files for test in "12"]


async def test_a_stall_of_the_process_expires_no_timeout_but_a_wait_does():
    async with asyncio.timeout(0.5):
        ctypes.PyDLL(None).usleep(600_000)  # it keeps the interpreter lock
        await asyncio.sleep(0.001)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 0.05)


GENERATING = """
import atexit, collections, pytest
from hypothesis import given, settings, strategies

runs = collections.Counter()
atexit.register(lambda: print(sorted(runs.items())))

@pytest.mark.parametrize("mode", ["a", "b"])
@pytest.mark.parametrize("seed", range(10))
def test_seeds(seed, mode):
    runs[mode] += 1

@pytest.mark.parametrize("mode", ["a", "b"])
@settings(max_examples=50)
@given(strategies.integers())
def test_examples(mode, number):
    runs["examples"] += 1

def test_loop(seed_step):
    runs["loop"] += len(range(20)[::seed_step])
"""


@pytest.mark.parametrize(("options", "fifths"), [((), 5), (("--seeds", "some"), 1)])
def test_all_seeds_run_unless_a_run_asks_for_some(run, options, fifths):
    expected = [("a", 2 * fifths), ("b", 2 * fifths), ("examples", 20 * fifths), ("loop", 4 * fifths)]
    assert str(expected) in run(GENERATING, ["seeds"], *options)
