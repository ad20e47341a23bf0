"""A rebuild saves the changes that the log lacks, and no others. Their commands can be repeated."""

from contextlib import aclosing

import pytest
from tests.at_work import at_work
from tests.projections.log import BOUND, TOPICS, ExpiringStore, log_of, write
from tests.projections.story import JOB, Story, batch_of
from tests.projections.test_saved_jobs import enqueue_again, run

from tidelog.admin.move.repeat import repeat_saved
from tidelog.roles.engine import Engine
from tidelog.roles.projector import rebuild
from tidelog.util.clock import wall_clock
from tidelog_events.instants import SECOND, Instant

SAVED = "SELECT action, target, name FROM lost_changes ORDER BY at, sequence"
LOST = [("pause_queue", "mail", ""), ("step", JOB, "ship"), ("end", JOB, "Succeeded")]


def record(story, name, value=1, **fields):
    story.do("record_step", job_id=JOB, worker_id="worker-1", attempt=1, name=name, value=value, **fields)


def mirrored():
    story = Story()
    run(story, "done/early")
    story.do("pause_queue", queue="early")
    story.enqueue()
    story.claim()
    record(story, "charge")
    return story


def original():
    story = mirrored()
    story.do("pause_queue", queue="mail")  # at the time of the mirror's last event
    story.pass_time(1)
    record(story, "ship")
    story.report()
    return story


@pytest.mark.parametrize(
    "case", ["plain", "expired", "empty topics", "empty topics, expired", "engine went on"]
)
async def test_only_the_changes_after_the_end_of_the_mirror_are_saved(case, projection, tables):
    await projection.apply(batch_of(original().events))
    story, store, expected = mirrored(), ExpiringStore(), LOST
    log = await log_of(story, store=store)
    if "empty topics" in case:
        interim = Story()
        interim.pass_time(60)
        interim.do("pause_queue", queue="interim")
        await rebuild(await log_of(interim), TOPICS, projection)
        expected = [*LOST, ("pause_queue", "interim", "")]
    if "expired" in case:
        log.store.append(story.changelog(TOPICS))
        store.expire()
    if case == "engine went on":
        story.pass_time(60)
        for key in "abc":
            run(story, f"later/{key}")
        write(log, story)

    for _ in range(2):
        done = await rebuild(log, TOPICS, projection)
        assert await tables.tuples(SAVED) == expected
        assert done.lost_changes == {"end": 1, "pause_queue": len(expected) - 2, "step": 1}


@pytest.mark.parametrize("is_expired", [False, True])
async def test_tables_that_were_behind_have_lost_nothing(is_expired, projection):
    story, store = original(), ExpiringStore()
    await projection.apply(batch_of(story.events))
    story.pass_time(400 * 86_400)
    log = await log_of(story, store=store)
    log.store.append(story.changelog(TOPICS))
    if is_expired:
        store.expire()
    assert (await rebuild(log, TOPICS, projection, is_restored=True)).lost_changes == {}


async def test_commands_are_repeated_in_order_unless_they_may_reach_another_job(projection, tables):
    story = Story()
    story.enqueue("default/reused")
    for command in ("cancel", "purge"):
        story.do(command, job_id="default/reused")
    story.enqueue("default/reused")
    story.enqueue("default/shared", signal={"key": "all"})
    story.do("signal", key="all")
    story.enqueue()
    story.do("reschedule", job_id=JOB)
    story.do("signal_job", job_id=JOB, name="ok", payload={"text": "x\0y", "big": 10**30}, actor="ann")
    for command in ("pause_job", "resume_job"):
        story.do(command, job_id=JOB)
    for command in ("pause_queue", "resume_queue", "pause_queue"):
        story.do(command, queue="mail", actor="bob")
    story.do("pause_queue", queue="timed", duration_seconds=5)
    story.do("set_rate_limit", queue="mail", limit=3, window_seconds=0.5)
    for command in ("set_key_rate_limit", "set_key_limit", "set_concurrency_limit"):
        story.do(command, queue="mail", limit=None)
    story.do("set_fairness", queue="mail", fair=True)
    await projection.apply(batch_of(story.events))
    shown = """SELECT paused, paused_by, rate_limit, rate_window, fair, name, value::text
        FROM queues, job_steps WHERE queue = 'mail'"""
    (before,), log = await tables.tuples(shown), await log_of(Story())
    await rebuild(log, TOPICS, projection)
    await enqueue_again(projection, log)

    left = ["cancel default/reused", "purge default/reused", "signal default/shared", f"reschedule {JOB}"]
    async with at_work(Engine(log, TOPICS)):
        for repeated in (12, 0):
            results = [each async for each in repeat_saved(log, TOPICS, projection, BOUND)]
            assert [what for what, obstacle in results if obstacle] == left
            assert len(results) == len(left) + repeated
    await rebuild(log, TOPICS, projection)
    assert await tables.tuples(shown) == [before]
    assert await tables.tuples("SELECT DISTINCT state, paused FROM jobs") == [("Scheduled", False)]


def sagas():
    """The original and the mirror of a saga that still has its lease."""
    lost, mirror = Story(), Story()
    lost.state.now = mirror.state.now = Instant(wall_clock() - 60 * SECOND)
    for story in (lost, mirror):
        story.enqueue(expires_in=30)
        story.claim()
        record(story, "on-cancel:flight", marks=["on_cancel"])
        story.pass_time(1)
    return lost, mirror


async def restore(projection, lost, mirror):
    await projection.apply(batch_of(lost.events))
    log = await log_of(mirror)
    await rebuild(log, TOPICS, projection)
    return log


async def repeat(log, story, projection):
    """Repeat the commands on an engine that has the state of the story. Returns what was left out."""
    write(log, story)
    story.commands = 0  # the log has none of them
    log.store.append(story.changelog(TOPICS))
    await rebuild(log, TOPICS, projection)
    async with at_work(Engine(log, TOPICS)):
        left = {what: why async for what, why in repeat_saved(log, TOPICS, projection, BOUND) if why}
    await rebuild(log, TOPICS, projection)
    return left


@pytest.mark.long
@pytest.mark.parametrize("cause", ["operator", "handler", "deadline"])
async def test_a_saga_that_had_begun_to_undo_does_not_go_forward(cause, projection):
    lost, mirror = sagas()
    lost.report(outcome="Cancelled" if cause == "handler" else "Returned")
    if cause == "operator":
        lost.do("cancel", job_id=JOB)
    lost.pass_time(40)
    log = await restore(projection, lost, mirror)
    assert (await rebuild(log, TOPICS, projection)).lost_changes == {"cancel": 1}
    assert await repeat(log, mirror, projection) == {}
    assert (await projection.job(JOB)).cancel_requested


@pytest.mark.long
@pytest.mark.parametrize("outcome", ["Success", "Cancelled"])
async def test_a_cancellation_that_came_too_late_undoes_nothing(outcome, projection):
    lost, mirror = sagas()
    if outcome == "Cancelled":
        record(lost, "on-cancel:shipped", marks=["no_return"])
    lost.do("cancel", job_id=JOB)
    lost.report(outcome=outcome)
    left = await repeat(await restore(projection, lost, mirror), mirror, projection)
    assert "point of no return" in left[f"cancel {JOB}"]
    assert not (await projection.job(JOB)).cancel_requested


def call(story, caller, child, *, has_undo):
    """Let a running job call a child, which starts to run."""
    fence = {"worker_id": "worker-1", "attempt": 1}
    value = {"job_id": child, "wire_name": "work"}
    story.do("record_step", job_id=caller, **fence, name="call#1:pay", kind="Call", value=value)
    story.claim("kids")
    if has_undo:
        story.do("record_step", job_id=child, **fence, name="on-cancel:card", value=1, marks=["on_cancel"])


@pytest.mark.parametrize(
    ("case", "spared"),
    [
        ("the child succeeded", "kids/child"),
        ("the child passed a point of no return", "kids/child"),
        ("the grandchild succeeded", "kids/grandchild"),
        ("the child succeeded above a failed grandchild", "kids/grandchild"),
        ("the child succeeded without undos", None),
        ("the child succeeded in the mirror too", None),
        ("the child was running", None),
    ],
)
async def test_a_cancellation_is_repeated_unless_it_would_undo_a_finished_child(case, spared, projection):
    lost, mirror = sagas()
    for story in (lost, mirror):
        call(story, JOB, "kids/child", has_undo="grandchild" not in case and "without undos" not in case)
        if "grandchild" in case:
            call(story, "kids/child", "kids/grandchild", has_undo=True)
        if "failed" in case:
            story.report("kids/grandchild", "Failure", error="down", next_due=None)
        story.pass_time(1)
    if "no return" in case:
        fence = {"job_id": "kids/child", "worker_id": "worker-1", "attempt": 1}
        lost.do("record_step", **fence, name="on-cancel:shipped", value=1, marks=["no_return"])
    elif "succeeded" in case:
        lost.report(f"kids/{case.split()[1]}")
    if "mirror" in case:
        mirror.report("kids/child")
    lost.pass_time(1)
    lost.do("cancel", job_id=JOB)

    left = await repeat(await restore(projection, lost, mirror), mirror, projection)
    assert (await projection.job(JOB)).cancel_requested == (spared is None)
    if spared is None:
        assert left == {}
    else:
        assert f"the undos of {spared}" in left[f"cancel {JOB}"]
        assert not (await projection.job(spared)).cancel_requested


async def test_the_controls_of_keys_are_repeated(projection, tables):
    lost, mirror = sagas()
    lost.do("pause_key", queue="*", partition=0, concurrency_key="a/b")
    lost.do(
        "set_key", queue="mail", concurrency_key="a/b", rate={"limit": 1, "window_seconds": 2, "burst": 3}
    )
    lost.do("pause_key", queue="mail", concurrency_key="c")
    lost.do("resume_key", queue="mail", concurrency_key="c")
    assert await repeat(await restore(projection, lost, mirror), mirror, projection) == {}
    found = "SELECT queue, concurrency_key, paused_at NOTNULL, rate_burst FROM key_controls ORDER BY 1"
    assert await tables.tuples(found) == [("*", "a/b", True, None), ("mail", "a/b", False, 3)]


async def test_a_call_that_had_succeeded_is_listed(projection, tables):
    lost, mirror = sagas()
    child = {"job_id": "kids/pay", "wire_name": "work"}
    record(lost, "call#1:pay", kind="Call", value=child)
    lost.claim("kids")
    lost.report("kids/pay")
    await restore(projection, lost, mirror)
    assert ("step", JOB, "pay") in await tables.tuples(SAVED)


@pytest.mark.long
async def test_a_late_repeat_leaves_newer_settings_and_jobs_alone(projection, tables):
    lost, mirror = sagas()
    lost.do("pause_queue", queue="mail")
    lost.do("set_concurrency_limit", queue="mail", limit=3)
    lost.enqueue("default/reused")
    lost.do("cancel", job_id="default/reused")
    log = await restore(projection, lost, mirror)
    mirror.state.now = wall_clock()
    mirror.do("resume_queue", queue="mail", command_id="since")
    run(mirror, "done/since")
    mirror.enqueue("default/reused")
    assert [*await repeat(log, mirror, projection)] == ["pause_queue mail", "cancel default/reused"]
    assert await tables.tuples("SELECT paused, concurrency_limit FROM queues WHERE queue = 'mail'") == [
        (False, 3)
    ]


@pytest.mark.long
async def test_an_interrupted_repeat_goes_on(projection):
    story = Story()
    for command in ("pause_queue", "resume_queue"):
        story.do(command, queue="mail")
    log = await restore(projection, story, Story())
    async with at_work(Engine(log, TOPICS)):
        for command in ("pause_queue", "resume_queue"):
            async with aclosing(repeat_saved(log, TOPICS, projection, BOUND)) as results:
                assert await anext(results) == (f"{command} mail", None)
            await rebuild(log, TOPICS, projection)


@pytest.mark.long
async def test_the_cancellation_of_a_running_saga_is_saved_once(projection, tables):
    lost, mirror = sagas()
    lost.do("cancel", job_id=JOB)
    lost.pass_time(1)
    lost.report(outcome="Cancelled")
    await restore(projection, lost, mirror)
    assert await tables.tuples("SELECT target FROM lost_changes WHERE action = 'cancel'") == [(JOB,)]


@pytest.mark.long
async def test_a_cancel_that_the_mirror_has_does_not_hide_a_later_cancellation(projection, tables):
    lost, mirror = Story(), Story()
    for story in (lost, mirror):
        story.enqueue()
        story.claim()
        story.do("cancel", job_id=JOB)
        story.report(outcome="Failure", error="down", next_due=None)
        story.do("requeue", job_id=JOB)
        story.claim()
        record(story, "on-cancel:flight", marks=["on_cancel"])
    lost.pass_time(1)
    lost.report(outcome="Cancelled")
    await restore(projection, lost, mirror)
    assert await tables.tuples(SAVED) == [("cancel", JOB, "cancelled")]
