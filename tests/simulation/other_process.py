"""Keeps simulations out of the process that runs the tests."""

import os
import pickle
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).parents[2]
_SERVE_CALLS = """
import pickle, sys
results, sys.stdout = sys.stdout.buffer, sys.stderr
while sys.stdin.buffer.peek():
    function, arguments = pickle.load(sys.stdin.buffer)
    try:
        outcome = function(*arguments)
    except Exception:
        sys.excepthook(*sys.exc_info())
        outcome = RuntimeError("The call has failed in the other process. See the captured stderr.")
    pickle.dump(outcome, results)
    results.flush()
"""


@contextmanager
def other_process(hash_seed):
    """Yield a function that makes a call in another process, since a simulation replaces the clocks.

    `multiprocessing` would leave its resource tracker running after the tests.
    """

    def call(function, *arguments):
        pickle.dump((function, arguments), child.stdin)
        child.stdin.flush()
        if isinstance(outcome := pickle.load(child.stdout), Exception):  # noqa: S301  from our own child
            raise outcome
        return outcome

    command, env = [sys.executable, "-c", _SERVE_CALLS], os.environ | {"PYTHONHASHSEED": hash_seed}
    with subprocess.Popen(command, cwd=ROOT, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        try:
            yield call
        finally:
            child.kill()
