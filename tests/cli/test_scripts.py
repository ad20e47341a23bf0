"""Scripts and web servers use the synchronous client in threads and forked processes, and end cleanly."""

import os
import subprocess
import sys

from tests.cli.running import SECONDS, Installation

SCRIPT = """\
import ctypes
import os
import threading
import traceback

from shop import app, greet

client = app.sync_client()  # does not connect


def run(name):
    assert client.wait(client.enqueue(greet.job(name)), timeout=20).output_value == f"hello {name}"
    return client.client_id


def run_forked(fork=os.fork):
    child = fork()
    if child:
        assert os.waitpid(child, 0)[1] == 0
        return
    try:
        run("child")
        assert client.client_id not in ids
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    raise SystemExit


ids = set()
run_forked()  # as a web server does that loads the application first
threads = [threading.Thread(target=lambda: ids.add(run("thread"))) for _ in range(8)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
assert len(ids) == 1
run_forked()  # although the client is connected
run_forked(ctypes.PyDLL(None).fork)  # as uWSGI does: without the hooks of Python
assert run("parent") in ids
client.close()
assert run("parent") not in ids
print("done")
"""


def test_a_script_uses_the_synchronous_client(running: Installation) -> None:
    about_fork = "ignore:This process (pid=:DeprecationWarning:__main__"  # the script forks on purpose
    done = subprocess.run(
        [sys.executable, "-W", "default", "-W", about_fork, "-c", SCRIPT],
        cwd=running.folder,
        env={**os.environ, **running.variables},
        capture_output=True,
        text=True,
        timeout=SECONDS,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr
    assert done.stderr == ""
