"""The operations of real handlers, as the tables know them. Virtual time makes every duration exact."""

import asyncio
from itertools import groupby

import pytest
from msgspec import UNSET
from msgspec.structs import replace
from tests.projections.story import batch_of

from tidelog import App, CallFailed, GiveUp, Retry, Snooze, Step, StepFailed, StrictContext
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness
from tidelog_events.instants import SECOND, from_datetime
from tidelog_events.jsontext import from_python
from tidelog_events.transitions import Returned, StepRecorded
from tidelog_projections.read import failing_steps, jobs
from tidelog_projections.read.jobs import JobFilter
from tidelog_projections.read.program import program
from tidelog_projections.tables import failures
from tidelog_projections.tables.step_notes import step_notes

JOB = "default/job"
PATIENT = Retry(5, delays=[10])


class Shown:
    """Projects the events of a harness in batches of a size, and reads the tables."""

    def __init__(self, projection, size):
        self.projection, self.size, self.count = projection, size, 0
        self.change = lambda event: event

    async def project(self, h):
        events = list(map(self.change, h.transitions()[self.count :]))
        self.count += len(events)
        events.sort(key=lambda event: event.partition)
        for _, group in groupby(events, lambda event: event.partition):
            own = list(group)
            for first in range(0, len(own), self.size):
                await self.projection.apply(batch_of(own[first : first + self.size]))

    async def operations(self, h):
        await self.project(h)
        job, steps = await self.projection.job(JOB), await self.projection.steps(JOB)
        return program(job, steps, await self.projection.read(step_notes, JOB), from_datetime(h.now))

    async def rows(self, h):
        """Each operation in a line, with its seconds and, after an x, its tries."""
        lines = []
        for each in await self.operations(h):
            took = each.duration(from_datetime(h.now))
            words = [
                "-" * each.depth + each.name,
                each.kind,
                each.state,
                took is not None and f"{took / SECOND:g}s",
            ]
            lines.append(" ".join(filter(None, [*words, each.tries > 1 and f"x{each.tries}", each.winner])))
        return lines

    async def retrying(self, h):
        await self.project(h)
        found = await self.projection.read(failing_steps.retrying, 10)
        return found.jobs.number, [
            (each.wire_name, each.sample_error, each.retrying) for each in found.groups
        ]


@pytest.fixture(params=[1, 1_000], ids=["event by event", "in batches"])
def shown(projection, request):
    return Shown(projection, request.param)


async def work(seconds=0, outage=()):
    await asyncio.sleep(seconds)
    if outage:
        raise ConnectionError(f"host {len(outage)} is offline")


def as_by_release_0_5(event):
    if isinstance(event, StepRecorded):
        event = replace(event, marks=UNSET)
    return replace(event, notes=()) if hasattr(event, "notes") else event


def order_app(**options):
    app = App(**options)

    @app.job("quote")
    async def quote(ctx: StrictContext, seconds: int) -> int:
        await ctx.sleep("think", seconds)
        return 7

    @app.job("order")
    async def order(ctx: StrictContext) -> None:
        await ctx.step("reserve", work, 2)
        await ctx.race(
            "carrier",
            road=ctx.call("road", quote.job(30)),
            rail=ctx.call("rail", quote.job(600)),
            ship=ctx.step(Step("ship", retry=Retry(2, delays=[900])), work, 1, [1]),
            late=ctx.sleep("late", 300),
        )
        await ctx.sleep("nap", 50)
        await ctx.wait_for("approval", timeout=3_600)

    return app


DECIDED = [
    "reserve step done 2s",
    "carrier race done 30s road",
    "-road call done 30s",
    "-rail call lost 30s",
    "-ship step lost 30s",
    "-late sleep lost 30s",
]


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_each_operation_has_one_row_from_its_start_to_its_end(shown, is_encrypted):
    options = {"encryption": Encryption(Keys({"one": bytes(range(32))}))} if is_encrypted else {}
    error = "ConnectionError" if is_encrypted else "ConnectionError: host 1 is offline"
    async with Harness(order_app(**options)) as h:
        await h.enqueue("order", key="job")
        await h.advance(12)
        assert await shown.rows(h) == [
            "reserve step done 2s",
            "carrier race waiting 10s",
            "-road call waiting 10s",
            "-rail call waiting 10s",
            "-ship step retrying 10s",
            "-late sleep waiting 10s",
        ]
        assert await shown.retrying(h) == (1, [("order", error, 1)])
        await h.advance(25)
        assert await shown.rows(h) == [*DECIDED, "nap sleep waiting 5s"]
        assert await shown.retrying(h) == (0, [])
        await h.client.reschedule(JOB)
        await h.advance(100)
        assert await shown.rows(h) == [*DECIDED, "nap sleep done 5s", "approval signal waiting 100s"]
        await h.client.signal_job(JOB, "approval")
        await h.advance(100)
        assert await shown.rows(h) == [*DECIDED, "nap sleep done 5s", "approval signal done 100s"]


async def test_steps_that_the_engine_decides_together_keep_their_order(shown):
    app = App()

    @app.job("chain")
    async def chain(ctx: StrictContext) -> None:
        for name, seconds in (("short", 1), ("longer", 3), ("middle", 2)):
            await ctx.step(name, work, seconds)
        await ctx.step("longest", work, 5)

    def as_a_chain(event):
        if not isinstance(event, StepRecorded):
            return event
        notes = event.notes if event.name == "longest" else (replace(event.notes[0], age=None),)
        return replace(event, at=ended_at, notes=notes)

    async with Harness(app) as h:
        await h.enqueue("chain", key="job")
        await h.advance(11)
        shown.change, ended_at = as_a_chain, h.job(JOB).terminal_at
        assert await shown.rows(h) == [
            "short step done 1s",
            "longer step done 3s",
            "middle step done 2s",
            "longest step done 5s",
        ]


async def test_the_records_of_an_earlier_release_show_what_is_known(shown):
    shown.change = as_by_release_0_5
    async with Harness(order_app()) as h:
        await h.enqueue("order", key="job")
        await h.advance(100)
        assert set(await shown.rows(h)) == {
            "reserve step done",
            "carrier race done road",
            "road call done 30s",
            "-rail call lost 30s",
            "-ship step lost",
            "-late sleep lost 29s",
            "nap sleep done 50s",
            "approval signal waiting 18s",
        }


async def test_a_failing_step_counts_from_its_first_try_until_its_job_goes_on(shown):
    app, outage = App(), [1]

    @app.job("strict", retry=PATIENT)
    async def strict(ctx: StrictContext) -> None:
        await ctx.gather(ctx.step("ship", work, 1, outage), ctx.step("bill", work, 1, outage))

    @app.job("plain", retry=PATIENT)
    async def plain() -> None:
        await work(1, outage)

    async with Harness(app) as h:
        for key in ("job", "b", "c", "cancelled"):
            await h.enqueue("strict", key=key)
        await h.enqueue("plain")
        await h.advance(2)
        error = "ConnectionError: host 1 is offline"
        assert await shown.retrying(h) == (5, [("strict", error, 4), ("plain", error, 1)])
        assert await shown.projection.read(failures.count_retrying) == 1
        await h.client.cancel("default/cancelled")
        outage.append(2)
        await h.advance(11)
        error = "ConnectionError: host 2 is offline"
        assert await shown.retrying(h) == (4, [("strict", error, 3), ("plain", error, 1)])
        assert await shown.rows(h) == ["ship step retrying 13s x2", "bill step retrying 13s x2"]
        group = (await shown.projection.read(failing_steps.retrying, 1)).groups[0].failure_group
        listed = await shown.projection.read(jobs.page, JobFilter(failure_group=group))
        assert {job.job_id for job in listed.jobs} == {JOB, "default/b", "default/c"}
        assert await shown.projection.read(failures.reason, group) == "ConnectionError: host … is offline"
        assert await shown.projection.read(failures.reason, group, "other") is None
        outage.clear()
        await h.advance(60)
        assert await shown.retrying(h) == (0, [])
        assert await shown.rows(h) == ["ship step done 23s x3", "bill step done 23s x3"]


async def test_a_requeue_begins_the_time_of_a_step_anew_and_forgets_what_it_drops(shown):
    app, outage = App(), [1]

    @app.job("job", retry=Retry(2, delays=[10]))
    async def job(ctx: StrictContext) -> None:
        await ctx.step("first", work, 1)
        await ctx.wait_for("go", timeout=3_600)
        await ctx.step("last", work, 1, outage)

    async with Harness(app) as h:
        await h.enqueue("job", key="job")
        await h.advance(5)
        await h.client.signal_job(JOB, "go")
        await h.advance(1_000)
        assert await shown.rows(h) == ["first step done 1s", "go signal done 4s", "last step failed 12s x2"]
        assert await shown.retrying(h) == (0, [])
        await h.client.requeue(JOB, from_step="go")
        await h.advance(7)
        assert await shown.rows(h) == ["first step done 1s", "go signal waiting 7s"]
        await h.client.signal_job(JOB, "go")
        await h.advance(2)
        assert (await shown.rows(h))[-1] == "last step retrying 2s"
        await h.client.cancel(JOB)
        assert (await shown.rows(h))[-1] == "last step unfinished 1s"


async def test_a_long_step_is_named_by_the_next_heartbeat_and_a_polling_one_waits(shown):
    app = App()

    async def poll():
        raise Snooze(60)

    @app.job("job")
    async def job(ctx: StrictContext) -> None:
        await ctx.step("export", work, 100)
        await ctx.step("poll", poll)

    async with Harness(app) as h:
        await h.enqueue("job", key="job")
        await h.advance(30)
        assert await shown.rows(h) == ["export step running 30s"]
        await h.advance(140)
        assert await shown.rows(h) == ["export step done 100s", "poll step waiting 70s"]


async def test_a_signal_that_has_lost_races_against_reminders_is_awaited_again(shown):
    app = App()

    @app.job("job")
    async def job(ctx: StrictContext) -> None:
        for day in range(5):
            ok, remind = ctx.wait_for("ok", timeout=900), ctx.sleep(f"remind-{day}", 10)
            if (await ctx.race(f"day-{day}", ok=ok, remind=remind))[0] == "ok":
                return

    first = ["day-0 race done 10s remind", "-remind-0 sleep done 10s"]
    async with Harness(app) as h:
        await h.enqueue("job", key="job")
        await h.advance(15)
        assert await shown.rows(h) == [
            *first,
            "day-1 race waiting 5s",
            "-ok signal waiting 15s",
            "-remind-1 sleep waiting 5s",
        ]
        await h.client.signal_job(JOB, "ok")
        await h.advance(1)
        assert await shown.rows(h) == [
            *first,
            "day-1 race done 5s ok",
            "-ok signal done 15s",
            "-remind-1 sleep lost 5s",
        ]


async def test_calls_that_fail_or_time_out_and_the_failure_that_a_saga_has_undone(shown):
    app = App()

    @app.job("child")
    async def child(ctx: StrictContext, seconds: int) -> None:
        await ctx.sleep("work", seconds)
        raise GiveUp("no rooms")

    @app.job("job")
    async def job(ctx: StrictContext) -> None:
        try:
            await ctx.call("slow", child.job(99), timeout=5)
        except CallFailed:
            await ctx.step("note", work)
        try:
            await ctx.call("hotel", child.job(3))
        except CallFailed:
            await ctx.step("refund", work, 1)
            raise

    async with Harness(app) as h:
        await h.enqueue("job", key="job")
        await h.run_until_idle()
        assert await shown.rows(h) == [
            "slow call timed out 5s",
            "note step done 0s",
            "hotel call failed 3s",
            "refund step done 1s",
        ]
        [undone] = [each for each in await shown.operations(h) if each.is_undone]
        assert (undone.name, undone.failures[0].error) == ("hotel", "DeadLettered: tidelog.GiveUp: no rooms")


def as_lenient(event):
    """The event of a handler of 0.11.0 that had steps on a `JobContext`."""
    if isinstance(event, Returned):
        return replace(event, handler_version=UNSET, notes=())
    if not isinstance(event, StepRecorded):
        return event
    if event.name == "failed#1:card":
        error = {"class": "builtins:ConnectionError", "message": "host 1 is offline"}
        event = replace(event, value=from_python({"step": "card", "error": error, "times": 1}))
    return replace(event, handler_version=UNSET, notes=(), marks=())


async def test_the_records_of_a_lenient_handler_are_shown(shown):
    app, shown.change = App(), as_lenient

    @app.job("job")
    async def job(ctx: StrictContext) -> None:
        await ctx.step("like-a-race", lambda: {"winner": "Ann", "cancelled": ["x"]})
        try:
            await ctx.step(Step("card", retry=Retry(1)), work, 0, [1])
        except StepFailed:
            await ctx.sleep("nap", 5)
        await ctx.wait_for("go", timeout=60)

    async with Harness(app) as h:
        await h.enqueue("job", key="job")
        await h.advance(8)
        assert await shown.rows(h) == [
            "like-a-race step done",
            "card step failed",
            "nap sleep done 5s",
            "go signal waiting 3s",
        ]
        assert (await shown.operations(h))[1].failures[0].error == "ConnectionError: host 1 is offline"


async def test_a_step_that_a_deploy_has_removed_no_longer_counts_as_failing(shown):
    app, has_step = App(), [True]

    @app.job("job", retry=PATIENT, removed_steps=["old"])
    async def job(ctx: StrictContext) -> None:
        if has_step:
            await ctx.step("old", work, 0, [1])
        await ctx.wait_for("go", timeout=3_600)

    async with Harness(app) as h:
        await h.enqueue("job", key="job")
        await h.advance(1)
        assert (await shown.retrying(h))[0] == 1
        has_step.clear()
        await h.advance(20)
        assert (await shown.retrying(h), h.job(JOB).wait.name) == ((0, []), "go")


async def test_a_job_that_retries_an_attempt_and_a_step_counts_once(shown):
    app = App()

    @app.job("job", retry=PATIENT)
    async def job(ctx: StrictContext) -> None:
        if ctx.attempt == 2:
            raise OSError("the disk is full")
        await ctx.step("ship", work, 0, [1])

    async with Harness(app) as h:
        await h.enqueue("job", key="job")
        await h.advance(15)
        count, groups = await shown.retrying(h)
        assert (count, len(groups)) == (1, 2)


async def test_a_step_keeps_its_tries_and_its_time_when_their_records_are_dropped(projection):
    app, outage, shown = App(), [1], Shown(projection, 1_000)

    @app.job("job", retry=PATIENT)
    async def job(ctx: StrictContext) -> None:
        for number in range(3):
            await ctx.step(f"large-{number}", lambda: "x" * 50_000)
        await ctx.gather(*(ctx.step(f"{number:0100}", work, 1, outage) for number in range(30)))

    async with Harness(app) as h:
        await h.enqueue("job", key="job")
        await h.advance(15)
        outage.clear()
        await h.run_until_idle()
        last = (await shown.operations(h))[-1]
        assert (last.tries, last.duration(0), len(last.failures) < 2) == (3, 23 * SECOND, True)


async def test_a_renamed_step_fails_only_under_its_new_name(shown):
    app, names = App(), ["old"]

    @app.job("job", retry=PATIENT, removed_steps=["old"])
    async def job(ctx: StrictContext) -> None:
        await ctx.step(names[-1], work, 1, names)

    async with Harness(app) as h:
        await h.enqueue("job", key="job")
        await h.advance(2)
        names.append("new")
        await h.advance(12)
        assert await shown.rows(h) == ["old step unfinished 1s", "new step retrying 3s"]


async def test_a_requeue_forgets_the_winner_of_a_race_and_the_path_that_it_took(shown):
    app, seconds = App(), [1]

    @app.job("job", retry=Retry(1))
    async def job(ctx: StrictContext) -> None:
        winner, _ = await ctx.race("race", a=ctx.sleep("a", seconds[0]), b=ctx.sleep("b", 50))
        await ctx.step(f"after-{winner}", work, 1, [1] if winner == "a" else ())

    async with Harness(app) as h:
        await h.enqueue("job", key="job")
        await h.run_until_idle()
        assert (await shown.rows(h))[-1] == "after-a step failed 1s"
        seconds[0] = 100
        await h.client.requeue(JOB, from_step="a")
        await h.advance(4)
        assert await shown.rows(h) == ["race race waiting 4s", "-a sleep waiting 4s", "-b sleep waiting 4s"]
        await h.run_until_idle()
        assert set(await shown.rows(h)) == {
            "race race done 50s b",
            "-a sleep lost 50s",
            "-b sleep done 50s",
            "after-b step done 1s",
        }


async def test_failures_of_calls_are_grouped_by_their_cause(shown):
    app = App()

    @app.job("leaf")
    async def leaf(cause: str) -> None:
        raise GiveUp(cause)

    @app.job("caller")
    async def caller(ctx: StrictContext, key: str, cause: str, depth: int) -> None:
        below = caller.job(f"{key}x", cause, depth - 1) if depth else leaf.job(cause)
        await ctx.call(f"call-{key}", below, key=key)

    async with Harness(app) as h:
        for key, cause, depth in (("ann", "no rooms", 0), ("bob", "no rooms", 3), ("cy", "no cars", 3)):
            await h.enqueue(caller.job(key, cause, depth))
        await h.run_until_idle()
        await shown.project(h)
    groups = await shown.projection.read(failures.groups, failures.FailureState.DEAD_LETTERED)
    call = "tidelog.CallFailed: The child … of the call … is DeadLettered: tidelog.GiveUp: no"
    found = {each.error: each.dead_lettered for each in groups if each.wire_name == "caller"}
    assert found == {f"{call} rooms": 5, f"{call} cars": 4}


async def test_a_cancelled_wait_has_lasted_until_the_end_of_its_job(shown):
    app = App()

    @app.job("job")
    async def job(ctx: StrictContext) -> None:
        await ctx.wait_for("go", timeout=3_600)

    async with Harness(app) as h:
        await h.enqueue("job", key="job")
        await h.advance(52)
        await h.client.cancel(JOB)
        await h.advance(10)
        assert await shown.rows(h) == ["go signal unfinished 52s"]
