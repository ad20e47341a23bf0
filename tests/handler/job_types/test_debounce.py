"""A debounce, as its handlers see it. `tests/core/test_random_debounces.py` adds crashes and takeovers."""

# ruff: noqa: ARG001, ARG005  the declarations need the arguments that their handlers ignore

import asyncio
from datetime import timedelta

import pytest

from tidelog import (
    App,
    Debounce,
    Emitted,
    GiveUp,
    InvalidCommand,
    JobContext,
    JobFailed,
    NewJob,
    Retry,
    Settings,
    Snooze,
    StrictContext,
    Workflow,
    outbox,
)
from tidelog.testing import SyncHarness

DEBOUNCE = Debounce("{customer}", quiet=15, at_most=100)


class Meter:
    def __init__(self, seconds=0, **options):
        self.app, self.runs, self.fails = App(), [], False
        self.error = ConnectionError()

        @self.app.job("meter", debounce=DEBOUNCE, **options)
        async def update(customer: str, usage: int) -> None:
            self.runs.append((self.now, customer, usage))
            await asyncio.sleep(seconds)
            if self.fails:
                raise self.error

        self.job = update.job

    def __enter__(self):
        self.h = SyncHarness(self.app).open()
        self.start = self.h.now
        return self

    def __exit__(self, *_):
        self.h.close()

    @property
    def now(self):
        return (self.h.now - self.start).total_seconds()

    def changes(self, times, customer="ann"):
        for at in times:
            self.h.advance(at - self.now)
            self.h.enqueue(self.job(customer, at))


@pytest.mark.parametrize(
    ("changes", "runs"),
    [
        pytest.param([0, 10, 20], [(35, 20)], id="after the quiet time, with the newest arguments"),
        pytest.param(range(0, 250, 12), [(100, 96), (208, 204), (255, 240)], id="changes never stop"),
        pytest.param(
            [*range(0, 99, 10), 99], [(100, 99)], id="a change just before the end postpones nothing"
        ),
        pytest.param([0, 500, 510], [(15, 0), (525, 510)], id="a later burst has a longest wait of its own"),
    ],
)
def test_when_a_debounced_job_runs(changes, runs):
    with Meter() as meter:
        meter.changes(changes)
        meter.h.run_until_idle()
    assert [(at, usage) for at, _, usage in meter.runs] == runs


def test_the_changes_during_a_run_cause_one_more_after_it():
    with Meter(seconds=300) as meter:
        meter.changes([0, 20, 60, 200])
        meter.h.run_until_idle()
    assert meter.runs == [(15, "ann", 0), (315, "ann", 200)]


def test_a_job_keeps_its_backoff_and_the_changes_wait_for_it():
    with Meter(retry=Retry(delays=[1_000])) as meter:
        meter.fails = True
        meter.changes([0, 200, 210])
        meter.fails = False
        meter.h.run_until_idle()
    assert meter.runs == [(15, "ann", 0), (1_015, "ann", 0), (1_015, "ann", 210)]


def test_a_broken_handler_becomes_a_dead_letter_while_changes_go_on():
    with Meter(retry=Retry(max_attempts=3, delays=[100])) as meter:
        meter.fails = True
        meter.changes(range(0, 230, 20))
        assert [job.payload_value["usage"] for job in meter.h.jobs(state="DeadLettered")] == [0]
    assert [at for at, _, usage in meter.runs if usage == 0] == [15, 115, 215]


def test_a_snooze_outlasts_the_changes():
    with Meter() as meter:
        meter.error = Snooze(delay=1_800)
        meter.fails = True
        meter.changes(range(0, 3_600, 20))
    assert [at for at, _, _ in meter.runs] == [15, 1_815]


def test_a_paused_job_holds_back_the_changes_until_its_own_id_is_resumed():
    with Meter() as meter:
        h = meter.h
        h.pause_job(paused := h.enqueue(meter.job("ann", 0)))
        meter.changes([5, 10])
        h.advance(990)
        h.resume_job(paused)
        h.run_until_idle()
    assert meter.runs == [(1_000, "ann", 0), (1_000, "ann", 10)]


def test_a_debounce_without_a_wait_runs_now_and_no_older_arguments_follow():
    with Meter() as meter:
        meter.changes([0])
        meter.h.enqueue(meter.job("ann", 1), debounce=Debounce("ann", quiet=0, at_most=0))
        meter.h.run_until_idle()
    assert meter.runs == [(0, "ann", 1)]


def test_a_change_keeps_its_place_among_tenants_with_weights():
    with Meter(seconds=10, concurrency_key="{customer}") as meter:
        h = meter.h
        h.limit("default", 1)
        h.set_key("default", "premium", weight=3)
        h.enqueue_many(NewJob(meter.job(f"early-{n}", 0), debounce=False) for n in range(15))
        for at in range(0, 400, 10):
            meter.changes([at])
            h.enqueue(meter.job(f"late-{at}", 0), debounce=False)
    before = [customer for _, customer, _ in meter.runs]
    assert "ann" in before
    assert all(int(each[5:]) <= 100 for each in before[: before.index("ann")] if each.startswith("late-"))


# Waiting for a change


def indexer(**options):
    """An application whose debounced job returns its revision, and whose dependents return that output."""
    app = App()
    if options:
        app.queue("default", **options)

    @app.job("index", debounce=Debounce("doc", quiet=15, at_most=3_000))
    def index(revision: int) -> int:
        if revision < 0:
            raise GiveUp("a wrong revision")
        return revision

    @app.job("read", queue="readers")
    async def read(ctx: JobContext, parent: str) -> object:
        return await ctx.dependency_output(parent)

    return app, index.job, read.job


def test_waiters_and_dependents_get_the_run_after_a_thousand_changes():
    app, index, read = indexer(retention="2s")
    with SyncHarness(app) as h:
        first = h.enqueue(index(0))
        early = h.enqueue(read(first), parents=[first], delay=10_000)
        for revision in range(1, 1_001):
            last = h.enqueue(index(revision))
            if revision % 100 == 0:
                h.advance(10)
        late = h.enqueue(read(first), parents=[first])
        assert h.result(first) == 1_000
        assert h.wait(first).job_id == last
        assert [h.result(each, timeout=20_000) for each in (late, early)] == [1_000, 1_000]
        h.advance(5)
        assert h.jobs(queue="default") == []


@pytest.mark.parametrize("is_broken", [False, True], ids=["paused", "dead letter"])
def test_the_changes_behind_a_stuck_job_do_not_pile_up(is_broken):
    app, index, read = indexer()
    with SyncHarness(app, retention=Settings()) as h:
        h.pause("default")
        changes = [h.enqueue(index(revision)) for revision in range(50)]
        dependent = h.enqueue(read(changes[20]), parents=[changes[20]])
        run = h.enqueue(index(-1 if is_broken else 50))
        if is_broken:
            h.resume("default")
        h.advance(timedelta(days=7))
        assert {job.job_id for job in h.jobs(queue="default")} == {changes[0], changes[20], run}
        h.resume("default")
        assert h.wait(changes[20]).job_id == run
        assert h.wait(dependent).state == ("Cancelled" if is_broken else "Succeeded")


def test_a_follower_of_a_change_gets_the_run_and_can_resume_at_each_update():
    app = App()

    @app.job("render", debounce=DEBOUNCE, emits=int)
    def render(ctx: JobContext, customer: str, revision: int) -> None:
        ctx.emit(revision)

    with SyncHarness(app) as h:
        first, updates = h.enqueue(render.job("ann", 1)), []
        for revision in (2, 3):
            updates.append(next(iter(h.follow(first))))
            h.enqueue(render.job("ann", revision))
        assert [update.state for update in updates] == ["Scheduled", "Scheduled"]
        for after in (None, *(update.cursor for update in updates)):
            rest = list(h.follow(first, after=after))
            [emitted] = [update for update in rest if isinstance(update, Emitted)]
            assert (emitted.values, rest[-1].state) == ([3], "Succeeded")
        assert [update.state for update in h.follow(first, after=emitted.cursor)] == ["Succeeded"]


def test_a_call_gets_the_output_of_a_later_change():
    app, index, _ = indexer()

    @app.job("edit")
    def edit(ctx: JobContext) -> None:
        ctx.follow_up(index(2))

    with SyncHarness(app) as h:
        h.enqueue(edit.job(), delay=5)
        assert h.call(index(1)) == 2


def test_a_waiter_gets_the_failure_of_the_run_and_not_a_later_run():
    app, index, read = indexer()
    with SyncHarness(app) as h:
        first, failed = h.enqueue(index(1)), h.enqueue(index(-1))
        dependent = h.enqueue(read(first), parents=[first])
        h.run_until_idle()
        assert h.call(index(3)) == 3
        with pytest.raises(JobFailed, match=f"{failed} is DeadLettered"):
            h.result(first)
        assert h.job(dependent).terminal_cause == "parent-failure:DeadLettered"


def test_a_job_without_a_debounce_covers_no_change():
    app, index, read = indexer()
    with SyncHarness(app) as h:
        first = h.enqueue(index(1))
        h.enqueue(index(2))
        dependent = h.enqueue(read(first), parents=[first])
        h.enqueue(index(3), debounce=False, unique_key="index:doc", on_conflict="replace")
        assert (h.wait(first).job_id, h.wait(dependent).state) == (first, "Cancelled")


def test_no_change_replaces_the_child_of_a_call():
    app, index, _ = indexer()

    @app.job("caller")
    async def caller(ctx: StrictContext) -> int:
        return await ctx.call("index", index(1), debounce=Debounce("doc", quiet=15, at_most=15))

    with SyncHarness(app) as h:
        job_id = h.enqueue(caller.job())
        h.advance(5)
        assert (h.call(index(2)), h.result(job_id)) == (2, 1)


def test_the_customers_of_a_tenant_share_its_limit_and_keep_their_places():
    with Meter(seconds=200, concurrency_key="acme") as meter:
        meter.h.set_key_limit("default", 1)
        for at, customer in [(0, "ann"), (1, "bob"), (150, "cy"), (210, "bob")]:
            meter.changes([at], customer)
        meter.h.run_until_idle()
    assert meter.runs == [(15, "ann", 0), (215, "bob", 210), (415, "cy", 150)]


def test_two_job_types_with_one_key_do_not_replace_each_other():
    with Meter() as meter:
        other = meter.app.job("other", debounce=DEBOUNCE)(lambda customer: None)
        meter.changes([0])
        meter.h.enqueue(other.job("ann"))
        meter.h.run_until_idle()
        assert [job.state for job in meter.h.jobs()] == ["Succeeded", "Succeeded"]


def test_follow_ups_the_outbox_and_the_client_change_the_same_debounce():
    meter = Meter()

    @meter.app.job("use", queue="usage")
    def use(ctx: JobContext) -> None:
        ctx.follow_up("meter", {"customer": "ann", "usage": 3})

    with meter:
        meter.changes([0])
        outbox.enqueue(object(), "meter", {"customer": "ann", "usage": 2}, app=meter.app)
        meter.h.enqueue(use.job(), delay=10)
        meter.h.run_until_idle()
    assert meter.runs == [(25, "ann", 3)]


def test_an_enqueue_can_override_the_debounce_and_a_reschedule_ends_the_wait():
    with Meter() as meter:
        h = meter.h
        h.enqueue(meter.job("ann", 1), debounce=False)
        h.enqueue(meter.job("bob", 2), debounce=Debounce("{literal}", quiet=2, at_most=2))
        h.reschedule(h.enqueue(meter.job("cy", 3)), delay=5)
        with pytest.raises(InvalidCommand, match=r"cannot be combined with due_time(.|\n)*pass False"):
            h.enqueue(meter.job("di", 4), delay=60)
        h.run_until_idle()
    assert meter.runs == [(0, "ann", 1), (2, "bob", 2), (5, "cy", 3)]


def test_nothing_waits_for_a_job_that_a_later_change_would_cancel():
    meter = Meter()

    @meter.app.job("caller")
    async def caller(ctx: StrictContext, debounce: bool | None) -> None:
        await ctx.call("meter", meter.job("ann", 1), debounce=debounce)

    with pytest.raises(InvalidCommand, match="would cancel this workflow"):
        Workflow("usage").add("meter", meter.job("ann", 1))
    Workflow("usage").add("meter", meter.job("ann", 1), debounce=False)
    with meter:
        assert "Pass debounce=False" in meter.h.wait(meter.h.enqueue(caller.job(None))).terminal_cause
        assert meter.h.wait(meter.h.enqueue(caller.job(False))).state == "Succeeded"


def test_a_workflow_is_refused_if_only_its_sender_knows_the_debounce():
    meter, workflow = Meter(), Workflow("usage")
    workflow.add("meter", "meter", {"customer": "ann", "usage": 1})
    with meter, pytest.raises(InvalidCommand, match="would cancel this workflow"):
        meter.h.enqueue_many(workflow.jobs)


def test_a_job_of_a_workflow_starts_a_debounced_follow_up():
    meter = Meter()

    @meter.app.job("change", retry=Retry(max_attempts=1))
    async def change(ctx: JobContext) -> None:
        ctx.follow_up(meter.job("ann", 1))

    workflow = Workflow("usage")
    workflow.add("change", change.job())
    with meter:
        meter.h.enqueue_many(workflow.jobs)
        meter.h.advance(20)
    assert meter.runs == [(15, "ann", 1)]


def test_a_declared_key_cannot_drop_the_changes_of_a_debounce():
    job = App().job("keyed", key="k-{customer}")(lambda customer: None).job("ann")
    with pytest.raises(InvalidCommand, match="would drop the changes"):
        NewJob(job, debounce=DEBOUNCE)
    assert NewJob(job, debounce=DEBOUNCE, key=False).job_id != "default/k-ann"


def test_a_lifetime_counts_from_the_end_of_the_quiet_time():
    with Meter(seconds=300) as meter:
        meter.changes([0, 20])
        meter.h.advance(280)
        meter.h.enqueue(meter.job("ann", 300), expires_in=10)
        meter.h.run_until_idle()
    assert meter.runs == [(15, "ann", 0), (315, "ann", 300)]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_durable_run_is_not_overlapped_while_it_sleeps(is_cancelled):
    app, done = App(), []

    @app.job("sync", debounce=DEBOUNCE)
    async def sync(ctx: StrictContext, customer: str, usage: int) -> None:
        await ctx.step("begin", done.append, f"begin {usage}")
        await ctx.sleep("pause", 600)
        await ctx.step("end", done.append, f"end {usage}")

    with SyncHarness(app) as h:
        first = h.enqueue(sync.job("ann", 1))
        for usage in (2, 3):
            h.advance(200)
            h.enqueue(sync.job("ann", usage))
        h.advance(100)
        if is_cancelled:
            h.cancel(first)
        h.run_until_idle()
    assert done == ["begin 1", *([] if is_cancelled else ["end 1"]), "begin 3", "end 3"]


def test_a_repair_by_filter_runs_only_the_newest_change():
    app, runs, is_broken = App(), [], True

    @app.job("meter", debounce=DEBOUNCE)
    def update(customer: str, usage: int) -> None:
        if is_broken:
            raise GiveUp
        runs.append((customer, usage))

    with SyncHarness(app) as h:
        for customer, usage in [("ann", 1), ("bob", 2), ("ann", 3)]:
            h.wait(h.enqueue(update.job(customer, usage)))
        is_broken = False
        assert h.client.jobs(states=["DeadLettered"]).requeue().spared == 1
        h.run_until_idle()
    assert sorted(runs) == [("ann", 3), ("bob", 2)]


def test_a_rerun_by_filter_runs_only_the_newest_change():
    with Meter() as meter:
        meter.changes([0, 100, 200])
        meter.h.run_until_idle()
        result = meter.h.client.jobs(wire_name="meter").rerun()
        meter.h.run_until_idle()
    assert [usage for _, _, usage in meter.runs] == [0, 100, 200, 200]
    assert (result.done, result.spared) == (1, 2)
