"""A follow-up without a key has the same id in every run of its job, and shares it with no other one."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tidelog import App, JobContext
from tidelog.testing import SyncHarness
from tidelog_events.identity import has_time, is_generated

app = App()
paid = []


@app.job("approve")
def approve(ctx: JobContext) -> None:
    ctx.follow_up(payout.job())
    ctx.follow_up(payout.job())


@app.job("payout")
def payout(ctx: JobContext) -> None:
    paid.append(ctx.job_id)
    ctx.follow_up(receipt.job())


@app.job("receipt")
def receipt(ctx: JobContext) -> None:
    paid.append(ctx.job_id)


@app.job("invoice", key="invoice-{order}")
def invoice(order: int) -> None:
    pass


@app.job("close")
def close(ctx: JobContext) -> list[str]:
    return [ctx.follow_up(invoice.job(7), key=key) for key in (None, "own", False)]


@app.job("spread")
def spread(ctx: JobContext) -> list[str]:
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(lambda _: ctx.follow_up(receipt.job()), range(100)))


@pytest.fixture(autouse=True)
def _nothing_paid():
    paid.clear()


def test_a_job_that_runs_again_after_a_restore_gives_its_follow_ups_and_theirs_the_same_ids():
    for outage in (0, 3):
        with SyncHarness(app) as h:
            h.enqueue(approve.job(), key="order-42", delay=1 + outage)
            for order in range(outage):
                h.enqueue(invoice.job(order))
            h.advance(10)
    assert len(set(paid)) == 4
    assert sorted(paid[:4]) == sorted(paid[4:])


def test_a_rerun_and_a_key_that_is_used_again_start_follow_ups_of_their_own():
    with SyncHarness(app) as h:
        for _ in range(2):
            job_id = h.enqueue(approve.job(), key="order-42", command_id="order-42")
            h.advance(1)
            h.purge(job_id)
        job_id = h.enqueue(approve.job())
        h.advance(1)
        h.rerun(job_id)
        h.advance(1)
    assert len(set(paid)) == len(paid) == 16


def test_a_given_or_declared_key_comes_first():
    with SyncHarness(app) as h:
        declared, own, derived = h.call(close.job())
    assert (declared, own) == ("default/invoice-7", "default/own")
    key = derived.removeprefix("default/")
    assert is_generated(key), "an engine would remember any other key for 90 days"
    assert not has_time(key)


def test_the_threads_of_a_handler_take_different_positions():
    with SyncHarness(app) as h:
        assert len(set(h.call(spread.job()))) == 100
