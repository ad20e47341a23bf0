"""The synchronous client in Django views, under the worker classes of a real gunicorn."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import httpx
import pytest
from tests.cli.running import SECONDS
from tests.providers.waiting import wait_until


@contextmanager
def gunicorn(shop, options):
    """Yields a function that requests a path. Afterwards, the server must stop cleanly."""
    variables = {**os.environ, **shop.variables, "HOME": str(shop.folder)}
    if "--preload" in options:
        variables["SHOP_USES_CLIENT_AT_IMPORT"] = "yes"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"http://127.0.0.1:{listener.getsockname()[1]}"
        server = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", "shop", f"--bind=fd://{listener.fileno()}", *options],
            cwd=shop.folder,
            env=variables,
            pass_fds=[listener.fileno()],
            stderr=subprocess.PIPE,
            text=True,
        )
    try:
        with httpx.Client(base_url=address, timeout=SECONDS, trust_env=False) as browser:
            yield lambda path: browser.get(path).text
    finally:
        server.terminate()
        log = server.communicate(timeout=2 * SECONDS)[1]
        sys.stderr.write(log)
    assert server.returncode == 0
    assert not any(word in log for word in ("Traceback", "SIGKILL", "TIMEOUT"))


def test_forked_sync_workers_enqueue(shop):
    with gunicorn(shop, ["--preload", "--workers=2"]) as get, ThreadPoolExecutor(4) as pool:
        assert set(pool.map(get, ["/order"] * 4)) == {"Succeeded"}


@pytest.mark.parametrize("preload", [[], ["--preload"]], ids=["loaded-in-worker", "preloaded"])
def test_a_call_under_gevent_disturbs_no_other_request(shop, preload):
    key = f"gevent-{len(preload)}"
    with gunicorn(shop, ["--worker-class=gevent", *preload]) as get, ThreadPoolExecutor(8) as pool:
        assert set(pool.map(get, ["/order"] * 8)) == {"Succeeded"}  # all wait for the same connect
        assert get("/catalogue") == "ok"

        waiting = pool.submit(get, f"/wait/{key}")
        wait_until(lambda: get("/catalogue") == f"ok {key}")
        assert get(f"/cancel/{key}") == "CancelledImmediately"
        assert waiting.result() == "Cancelled"
