"""The class `Process`, on which most assertions about a command's output rest."""

import subprocess
import sys

import pytest
from tests.cli.running import Process

NOISY = "import sys; sys.stderr.write('\\n' * 60_000 + 'Traceback\\n'); print(flush=True); sys.stdin.read()"


def test_all_that_was_written_is_seen_at_once_and_after_the_end():
    with Process(
        args=[sys.executable, "-c", NOISY], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        process.popen.stdout.readline()
        assert process.said[-1] == "Traceback\n"
        process.popen.stdin.close()
        assert process.end() == 0
    assert len(process.said) == 60_001


def test_each_line_is_expected_once():
    with Process(args=[sys.executable, "-c", "import os; os.write(2, b'up 1\\nup 2')"]) as process:
        assert [process.expect("up"), process.expect("up")] == ["up 1\n", "up 2"]
        with pytest.raises(AssertionError, match="'up' was not printed"):
            process.expect("up")
