"""`App(thread_hooks=…)`: what surrounds plain handlers in their thread."""

import subprocess
import sys
import threading
from contextlib import contextmanager, suppress

import pytest
from sqlalchemy.orm import scoped_session, sessionmaker

from tidelog import App, DefinitionError, Retry
from tidelog.testing import Harness

ONCE = Retry(max_attempts=1)


async def pass_on(_, call_next):
    await call_next()


@pytest.mark.parametrize("middleware", [[], [pass_on]])
async def test_hooks_surround_plain_handlers_and_observers_in_their_thread(middleware):
    session = scoped_session(sessionmaker())
    steps, threads = [], set()

    def note(step):
        steps.append(step)
        threads.add(threading.get_ident())

    @contextmanager
    def outer():
        threads.clear()
        note("outer")
        try:
            yield
        finally:
            session.remove()
            note(f"removed in {len(threads | {threading.get_ident()})} thread")

    def inner():
        note("inner")
        yield

    app = App(thread_hooks=[outer, inner], middleware=middleware)

    @app.job("use", retry=ONCE)
    def use(fails: bool) -> None:
        note(f"job found {session.info}")
        session.info["left"] = True
        if fails:
            raise LookupError

    @app.job("on-loop")
    async def on_loop() -> None:
        steps.append("async job")

    @app.observer("watch", states=["DeadLettered"])
    def watch(transition) -> None:  # noqa: ARG001
        note("observer")

    async with Harness(app) as h:
        for job in (use.job(fails=True), use.job(fails=False), on_loop.job()):
            await h.enqueue(job)
            await h.run_due()
    handlers = ["job found {}", "observer", "job found {}"]
    around = [step for each in handlers for step in ("outer", "inner", each, "removed in 1 thread")]
    assert steps == [*around, "async job"]


async def test_a_hook_decides_the_outcome_as_middleware_does():
    def commit():
        with suppress(LookupError):
            yield
            raise ConnectionError("the commit failed")

    app = App(thread_hooks=[commit])

    @app.job("use", retry=ONCE)
    def use(fails: bool) -> int:
        if fails:
            raise LookupError
        return 1

    async with Harness(app) as h:
        caught, raised = await h.enqueue(use.job(fails=True)), await h.enqueue(use.job(fails=False))
        await h.run_due()
        assert h.assert_state(caught, "Succeeded").output_value is None
        assert h.assert_state(raised, "DeadLettered").terminal_cause == "ConnectionError: the commit failed"


@pytest.mark.parametrize("hooks", [[pass_on], [None], print])
def test_a_wrong_hook_is_refused_at_once(hooks):
    with pytest.raises(DefinitionError, match=r"thread.hook"):
        App(thread_hooks=hooks)


def test_handlers_do_not_import_django():
    script = """if True:
        import asyncio, sys
        from tidelog import App
        from tidelog.cli.common import read_settings
        from tidelog.testing import Harness, SyncHarness

        app = App()
        plain = app.job("plain")(lambda: 1)

        @app.job("async")
        async def on_loop(): ...

        async def run():
            async with Harness(app, raise_failures=True) as h:
                jobs = [await h.enqueue(job.job()) for job in (plain, on_loop)]
                await h.run_due()
                assert [h.job(job_id).state for job_id in jobs] == ["Succeeded"] * 2

        asyncio.run(run())
        SyncHarness(app).open().close()
        read_settings()
        assert not {"django", "asgiref"} & sys.modules.keys()
        import django.db  # without settings
        asyncio.run(run())
    """
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
