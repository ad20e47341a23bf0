"""What an application leaves in a process: threads, a full pool, a loop policy and gevent's patches."""

import signal

import pytest
from tests.cli.running import begin, is_alive
from tests.providers.waiting import wait_until

from tidelog.cli.exits import ExitCode

long = pytest.mark.long
APP = """
import atexit, multiprocessing, os, threading
from pathlib import Path
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from tidelog import Retry


def call_bank(seconds=3600):
    Path("calls").touch()
    time.sleep(seconds)


@app.job("fetch", queue="web", timeout=2, retry=Retry(1))
async def fetch(seconds: float, limit: float | None = None) -> None:
    await asyncio.wait_for(asyncio.to_thread(call_bank, seconds), limit)


@app.job("convert", queue="web", retry=Retry(1))
async def convert() -> int:
    return await (await asyncio.create_subprocess_exec("true")).wait()


"""
THREAD = "threading.Thread(target=call_bank, name='poller').start()\n"
SMALL_POOL = "asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))"


def start(installation, code, role, *options, grace_seconds=1):
    with (installation.folder / "shop.py").open("a") as file:
        file.write(APP + code)
    return installation.start(role, "shop:app", f"--grace-seconds={grace_seconds}", *options)


def test_a_retired_worker_names_its_threads_ends_its_children_and_runs_its_exit_handlers(installation):
    code = """
@app.job("crunch", queue="web", retry=Retry(1))
async def crunch() -> None:
    atexit.register(print, (pool := ProcessPoolExecutor(1)).submit(os.getpid).result())
    pool.submit(time.sleep, 3600)
    app.idle = multiprocessing.Pool(1)
    asyncio.get_running_loop().run_in_executor(None, call_bank)
"""
    options = "--queues=web", "--max-jobs=1"
    with installation.start("engine"), start(installation, code, "worker", *options) as worker:
        installation.enqueue("crunch", "web/k")
        assert " in call_bank (" in worker.expect("Exiting although these threads still run")
        assert worker.end() == ExitCode.RETIRED
        child = int(worker.output())
        wait_until(lambda: not is_alive(child))


@long
@pytest.mark.parametrize(
    ("command", "ready"),
    [("worker --supervise", "serves the queues"), ("observe", "starts partitions"), ("up", "Tidelog is up")],
)
def test_a_stopped_role_ends_although_the_application_has_a_thread(installation, command, ready):
    with start(installation, THREAD, *command.split()) as role:
        role.expect(ready)
        role.stop()
        role.expect("poller in call_bank")


@long
def test_a_role_that_fails_says_why_and_ends_with_its_code(installation):
    with start(installation, THREAD + "raise OSError('no disk')", "worker") as worker:
        worker.expect("no disk")
        worker.expect("poller in call_bank")
        assert worker.end() == ExitCode.USAGE


@long
def test_threads_and_exit_handlers_still_finish_their_work(installation):
    code = (
        "threading.Thread(target=lambda: threading.main_thread().join() or time.sleep(12) or call_bank(0))"
        ".start()\n"
        "atexit.register(lambda: time.sleep(5) or print(Path('calls').exists()))"
    )
    with start(installation, code, "worker", grace_seconds=25) as worker:
        worker.expect("serves the queues")
        worker.stop()
        assert worker.output() == "True\n"
        assert "Exiting although" not in "".join(worker.said)


@long
def test_a_stopped_worker_ends_although_a_handler_blocks_its_event_loop(installation):
    with installation.start("engine"), start(installation, "", "worker") as worker:
        begin(installation, "block", release="never")
        worker.signal(signal.SIGTERM)
        assert "naps/block" in worker.expect("a handler blocks its event loop")
        assert worker.end() == ExitCode.HANGING


@long
def test_a_worker_ends_once_too_many_threads_hang_whoever_gave_them_up(installation):
    code = """
import tidelog.roles.worker.runner.pool_watch as watch
watch._FULL_SECONDS = watch._HANGING_SECONDS = 1
watch.ThreadPoolExecutor = lambda **_: ThreadPoolExecutor(8)
asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(16))

@app.job("insist", queue="web", timeout=2, retry=Retry(100, delays=[0]))
async def insist(limit: float | None) -> None:
    await asyncio.wait_for(asyncio.to_thread(call_bank), limit)
"""
    with installation.start("engine"), start(installation, code, "worker") as worker:
        for key, limit in ("a", 0.2), ("b", None):
            installation.enqueue("insist", f"web/{key}", {"limit": limit})
        worker.expect("Threads hang in asyncio's pool: web/a (insist)")
        assert worker.end() == ExitCode.HANGING


@long
def test_up_goes_on_with_a_new_pool(installation):
    code = SMALL_POOL + "\nimport tidelog.roles.worker.runner.pool_watch as watch; watch._FULL_SECONDS = 5"
    with start(installation, code, "up") as up:
        up.expect("Tidelog is up")
        for key in "ab":
            installation.enqueue("fetch", f"web/{key}", {"seconds": 3600})
        up.expect("Later calls get a new pool")
        installation.enqueue("fetch", "web/healthy", {"seconds": 0})
        assert installation.ended("web/healthy")["state"] == "Succeeded"
        up.signal(signal.SIGTERM)
        assert up.end() == 0


@pytest.mark.main_path
def test_a_worker_and_its_client_run_with_eager_tasks(installation):
    code = """
from tidelog import StrictContext
asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)

@app.job("publish", queue="web", retry=Retry(1))
async def publish(ctx: StrictContext) -> int:
    await ctx.step("wait", time.sleep, 0)
    return await ctx.call("convert", convert.job())
"""
    with start(installation, code, "up") as up:
        up.expect("Tidelog is up")
        installation.enqueue("publish", "web/k")
        assert installation.ended("web/k")["state"] == "Succeeded"
        up.stop()


def test_supervisors_and_handlers_start_programs_under_the_policy_of_uvloop(installation):
    code = "import uvloop; asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())"
    with (
        installation.start("engine"),
        start(installation, code, "worker", "--queues=web", "--hard-timeout", "--lease-seconds=13") as worker,
    ):
        assert "'fetch' has a timeout of 2 s" in worker.expect("Set --lease-seconds 14,")
        installation.enqueue("convert", "web/k")
        wait_until(lambda: "succeeded" in installation.events("web/k", "--from-log"))
        worker.stop()


@pytest.mark.parametrize("role", ["worker", *(pytest.param(each, marks=long) for each in ("observe", "up"))])
def test_the_patches_of_gevent_are_refused(installation, role):
    with start(installation, "from gevent import monkey; monkey.patch_all()", role) as process:
        process.expect("need real threads, so move gevent's")
        assert process.end() == ExitCode.USAGE
        assert "Traceback" not in "".join(process.said)
