"""A failed attempt keeps its last log lines, at the end of its traceback."""

import asyncio
import logging
from contextlib import suppress

import pytest

from tidelog import App, ObserverContext, Redactor, Retry
from tidelog.encryption import Encryption, Keys
from tidelog.handler.attempt_log import split_detail
from tidelog.testing import Harness

log = logging.getLogger("shop")
ONCE = Retry(max_attempts=1)


@pytest.fixture(autouse=True)
def _info(caplog):
    caplog.set_level(logging.INFO, "shop")


async def details(app, *jobs):
    """The stored `failure_detail` of each failed attempt of these jobs."""
    async with Harness(app) as h:
        ids = [await h.enqueue(job) for job in jobs]
        await h.advance(100)
        events = [event for job_id in ids for event in h.history(job_id)]
    return [event.failure_detail for event in events if hasattr(event, "failure_detail")]


def messages(detail):
    return [line.split(" ", 1)[1] for line in split_detail(detail)[1].splitlines()]


async def passes(_ctx, call_next):
    await call_next()


@pytest.mark.parametrize("middleware", [[], [passes]])
async def test_each_attempt_keeps_only_its_own_lines_without_secrets(middleware, monkeypatch):
    app = App(middleware=middleware)
    monkeypatch.setattr(log, "propagate", False)

    @app.job("work", retry=ONCE)
    async def waits(name: str):
        log.debug("below the level")
        log.info("%s: token=%s", name, "hunter2")
        await asyncio.sleep(1)
        await asyncio.to_thread(log.warning, "%s: \x1b[31m\ud800", name)
        raise ValueError(name)

    @app.job("plain", retry=Retry(max_attempts=2, delays=[5]))
    def plain():
        logging.makeLogRecord({"msg": "a formatter's copy"})
        log.info("plain")
        raise ValueError

    found = await details(app, waits.job("a"), waits.job("b"), plain.job())
    assert sorted(map(messages, found)) == [
        *([f"INFO shop: {name}: token=***", rf"WARNING shop: {name}: \x1b[31m\ud800"] for name in "ab"),
        *[["INFO shop: plain"]] * 2,
    ]
    assert all("raise ValueError" in split_detail(detail)[0] for detail in found)


async def test_the_last_4_kib_and_both_ends_of_the_traceback_fit_into_what_an_engine_stores():
    app = App()

    @app.job("work", retry=ONCE)
    def chatty():
        for number in range(1_000):
            log.info("row %d ä", number)
        log.info("password='%s' %s end", "hunter2 " * 1_000, "x" * 10_000)
        raise ValueError("first" + "ä" * 3_900) from KeyError("ö" * 3_000)

    [detail] = await details(app, chatty.job())
    traceback, lines = split_detail(detail)
    assert 4_000 < len(lines.encode()) <= 4_096
    assert "row 999 ä\n" in lines
    assert lines.endswith("x end")
    assert "hunter2" not in detail
    assert traceback.startswith("ValueError: first")
    assert traceback.endswith("ö'")


async def test_a_timeout_keeps_the_lines_even_if_the_handler_hangs():
    app = App()

    @app.job("work", retry=ONCE, timeout=10)
    async def slow(hangs: bool):
        rows = [1]
        log.info("calling the bank with %s", rows)
        rows.append(2)
        if hangs:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(60)
        await asyncio.sleep(60)

    stopped, hanging = await details(app, slow.job(hangs=False), slow.job(hangs=True))
    assert messages(stopped) == messages(hanging) == ["INFO shop: calling the bank with [1]"]
    assert "did not stop" in hanging


async def test_a_success_redacts_nothing_and_the_application_chooses_the_level(caplog):
    seen = []
    app = App(redact=lambda text: seen.append(text) or Redactor()(text))
    caplog.set_level(logging.WARNING, "tidelog.attempt_log")

    @app.job("work", retry=ONCE)
    async def work(fails: bool):
        log.info("detail")
        log.warning("fails: %s", fails)
        assert not fails

    [detail] = await details(app, work.job(fails=False), work.job(fails=True))
    assert messages(detail) == ["WARNING shop: fails: True"]
    assert "fails: False" not in seen


@pytest.mark.parametrize("hangs", [False, True])
async def test_the_lines_are_encrypted_with_the_traceback(hangs):
    app = App(encryption=Encryption(Keys({"k": bytes(32)}, current="k")))
    seen = []

    @app.observer("watch", states=["DeadLettered"])
    async def watch(ctx: ObserverContext):
        seen.append(ctx.failure_detail)

    @app.job("work", retry=ONCE, timeout=10)
    async def work():
        log.info("mail to ann@example.org")
        assert hangs
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(60)
        await asyncio.sleep(60)

    [stored] = await details(app, work.job())
    assert "ann@" not in stored
    assert messages(seen[0]) == ["INFO shop: mail to ann@example.org"]


async def test_no_line_is_kept_if_redaction_fails():
    app = App(redact=lambda _: None)

    @app.job("work", retry=ONCE)
    async def work():
        log.info("hunter2")
        raise ValueError

    assert await details(app, work.job()) == ["ValueError"]
