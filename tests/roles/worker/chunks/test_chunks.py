"""One call of a handler serves many jobs, and each job ends as it would have alone."""

import asyncio
import logging
import random
import time
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from datetime import timedelta
from typing import Annotated, Any, TypeAliasType, TypeVar

import numpy as np
import pytest
from numpy.typing import NDArray
from pydantic import BaseModel

from tidelog import (
    App,
    CancelJob,
    DefinitionError,
    GiveUp,
    JobContext,
    ObserverContext,
    Retry,
    Settings,
    Source,
    StrictContext,
    TidelogError,
    current_job,
)
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness, SyncHarness, WorkerSettings

SLOTS = WorkerSettings(concurrency=20)


class Row(BaseModel):
    number: int


@pytest.fixture(params=["async", "plain"])
def declare(request):
    """Declares a plain function as the handler of `work`, which is async or not."""

    def declare(function, app=None, **options):
        async def waiting(numbers: list[int]) -> list[int | Exception]:
            await asyncio.sleep(0)
            return function(numbers)

        def plain(numbers: list[int]) -> list[int | Exception]:
            return function(numbers)

        app = app or App()
        handler = waiting if request.param == "async" else plain
        return app, app.chunk("work", **{"size": 4, "wait": 2, **options})(handler)

    return declare


def ends(h):
    return [(job.state, job.attempt, job.output_value) for job in sorted(h.jobs(), key=lambda j: j.job_id)]


async def add(h, work, values, **options):
    return [await h.enqueue(work.job(one), key=f"{at:03}", **options) for at, one in enumerate(values)]


async def test_full_chunks_run_at_once_and_the_rest_after_the_wait(declare):
    calls = []
    app, work = declare(lambda numbers: calls.append(numbers) or [2 * each for each in numbers])
    async with Harness(app, worker=SLOTS, patience=60) as h:
        await add(h, work, range(10))
        await h.advance(1.9)
        assert calls == [[0, 1, 2, 3], [4, 5, 6, 7]]
        await h.advance(0.1)
        assert (calls[2:], ends(h)) == ([[8, 9]], [("Succeeded", 1, 2 * each) for each in range(10)])


def test_producers_send_one_typed_item_and_each_job_has_its_context_and_middleware():
    around, hooks = [], []

    async def middleware(ctx, call_next):
        around.append((ctx.job_id, await call_next()))

    @contextmanager
    def hook():
        hooks.append(current_job())
        yield

    app = App(lifespan=lambda _: nullcontext("pool"), middleware=[middleware], thread_hooks=[hook])

    @app.chunk("insert", size=2, wait=timedelta(seconds=1))
    def insert(contexts: list[JobContext[str]], row: list[Row]) -> list[Row]:
        for ctx in contexts:
            ctx.add_tag(f"{ctx.state} {ctx.job_id}")
        return row

    with SyncHarness(app) as h:
        h.enqueue("insert", {"row": {"number": 1}}, key="a")
        assert h.call(insert.job(Row(number=2)), key="b") == Row(number=2)
        assert list(h.job("default/a").tags) == ["pool default/a"]
    assert (around, hooks) == ([("default/a", Row(number=1)), ("default/b", Row(number=2))], [None])


async def test_middleware_may_call_the_handler_twice_at_once(declare, caplog):
    outputs = []

    async def twice(_, call_next):
        outputs.extend(await asyncio.gather(call_next(), call_next()))

    app, work = declare(lambda numbers: numbers, App(middleware=[twice]), timeout=30)
    async with Harness(app) as h:
        await add(h, work, [7])
        await h.advance(2)
        assert (outputs, ends(h)) == ([7, 7], [("Succeeded", 1, 7)])
    assert "has waited" not in caplog.text


async def call_twice(_, call_next):
    await asyncio.gather(call_next(), call_next())


async def watch_for_cancellation(ctx, call_next):
    watching = asyncio.create_task(ctx.cancelled.wait())
    await call_next()
    watching.cancel()


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize(("middleware", "ended"), [(call_twice, [0, 2]), (watch_for_cancellation, [2])])
async def test_virtual_time_stops_for_a_call_whatever_else_its_job_waits_for(middleware, ended, is_async):
    app, seconds = App(middleware=[middleware]), []

    def plain(numbers: list[int]) -> list[int]:
        time.sleep(0.02)  # real work
        seconds.append((h.now - start).total_seconds())
        return numbers

    async def waiting(numbers: list[int]) -> list[int]:
        return await asyncio.to_thread(plain, numbers)

    work = app.chunk("work", size=4, wait=2)(waiting if is_async else plain)
    async with Harness(app) as h:
        start = h.now
        await add(h, work, [7])
        await h.advance(3)
        assert (seconds, ends(h)) == (ended, [("Succeeded", 1, 7)])


async def wait_in_task(contexts: list[JobContext], places: list[int]) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(contexts[places[0]].cancelled.wait(), 10)


def wait_in_own_thread(contexts: list[JobContext], places: list[int]) -> None:
    contexts[places[0]].cancelled.wait_blocking(10)


def wait_in_other_thread(contexts: list[JobContext], places: list[int]) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(wait_in_own_thread, contexts, places).result()


@pytest.mark.parametrize("handler", [wait_in_task, wait_in_own_thread, wait_in_other_thread])
@pytest.mark.parametrize("place", [0, 1])
async def test_a_call_waits_on_virtual_time_for_the_cancellation_of_any_of_its_jobs(place, handler, caplog):
    work = (app := App()).chunk("work", size=2, wait=1)(handler)
    async with Harness(app) as h:
        await add(h, work, [place] * 2)
        await h.advance(9)
        assert ends(h) == [("Leased", 1, None)] * 2
        await h.advance(1)
        assert ends(h) == [("Succeeded", 1, None)] * 2
    assert "has waited" not in caplog.text


async def test_a_second_call_that_outlives_its_job_does_not_hold_up_its_chunk(declare):
    app, work = declare(lambda numbers: [each or GiveUp() for each in numbers], App(middleware=[call_twice]))
    async with Harness(app) as h:
        await add(h, work, [0])
        await h.advance(1)
        await h.enqueue(work.job(7), key="001")
        await h.advance(2)
        assert ends(h) == [("DeadLettered", 1, None), ("Succeeded", 1, 7)]


async def test_the_lists_and_their_items_may_have_aliases():
    item = TypeVar("item")
    many = TypeAliasType("many", list[item], type_params=(item,))
    result = TypeAliasType("result", item | Exception, type_params=(item,))

    def copy(contexts, row):
        return [Row(number=row[0].number + contexts[0].attempt)]

    copy.__annotations__ = {"contexts": many[JobContext], "row": many[Row], "return": many[result[Row]]}
    work = (app := App()).chunk("copy", size=1, wait=1)(copy)
    async with Harness(app) as h:
        assert await h.call(work.job(Row(number=1))) == Row(number=2)


async def test_errors_wrong_outputs_and_wrong_payloads_concern_only_their_jobs(declare):
    results = {1: 1, 2: GiveUp("no such account"), 3: object(), 4: CancelJob("not needed")}
    app, work = declare(lambda numbers: [results[each] for each in numbers])
    async with Harness(app, worker=SLOTS) as h:
        await h.enqueue("work", {"numbers": "one"}, key="wrong")
        await add(h, work, results)
        await h.run_due()
        states = ["Succeeded", "DeadLettered", "DeadLettered", "Cancelled", "Quarantined"]
        assert [end[:2] for end in ends(h)] == [(state, 1) for state in states]


@pytest.mark.parametrize(
    ("error", "retry"),
    [
        (ValueError(), Retry(2)),
        (ValueError(), Retry(10)),
        (ValueError(), Retry(10, give_up_on=ValueError)),
        (ValueError(), Retry(10, retry_on=OSError)),
        (GiveUp(), Retry(10)),
    ],
)
async def test_a_job_that_fails_every_call_is_the_only_dead_letter(declare, error, retry):
    def poisoned(numbers):
        if 5 in numbers:
            raise error

    app, work = declare(poisoned, size=8, retry=retry)
    async with Harness(app, worker=SLOTS) as h:
        await add(h, work, range(8))
        await h.run_until_idle()
        assert [state for state, _, _ in ends(h)] == [*["Succeeded"] * 5, "DeadLettered", *["Succeeded"] * 2]
        assert {attempt for state, attempt, _ in ends(h) if state == "Succeeded"} <= {2, 3, 4}


async def test_retries_neither_join_new_jobs_nor_exceed_the_size(declare):
    calls = []

    def down_at_first(numbers):
        calls.append(numbers)
        return [OSError() if len(calls) <= 2 else 0] * len(numbers)

    app, work = declare(down_at_first, retry=Retry(5, delays=[10]))
    async with Harness(app, worker=SLOTS) as h:
        await add(h, work, range(8))
        await h.enqueue(work.job(100), delay=10)
        await h.run_until_idle()
    assert calls[2:] == [[0, 1], [2, 3], [4, 5], [6, 7], [100]]


@pytest.mark.parametrize("returned", [[1], {1, 2}, "ab", b"ab", {0: 1, 1: 2}, 7, np.zeros(3), np.array(2)])
async def test_results_that_do_not_match_the_jobs_are_given_to_none_of_them(declare, returned, caplog):
    app, work = declare(lambda _: returned)
    async with Harness(app) as h:
        await add(h, work, range(2))
        await h.advance(2)
        assert ends(h) == [("Scheduled", 1, None)] * 2
    assert caplog.text.count("Error: TypeError: the handler got 2 jobs and returned") == 2


async def test_when_all_slots_wait_the_fullest_chunk_runs(declare):
    calls = []
    app, work = declare(calls.append, size=100, wait=60)
    other = app.chunk("other", size=100, wait=60)(lambda texts: calls.append(texts))
    async with Harness(app, worker=WorkerSettings(concurrency=3)) as h:
        await h.enqueue_many([other.job("a"), work.job(1), work.job(2)])
        await h.run_due()
    assert calls == [[1, 2]]


def test_an_eager_harness_runs_a_chunk_before_the_enqueue_returns():
    app = App()

    @app.chunk("work", size=100, wait=60)
    def work(*, number: list[int]) -> list[int]:
        return [len(number)] * len(number)

    with SyncHarness(app, eager=True) as h:
        h.enqueue_many([work.job(1), work.job(2)])
        assert ends(h) == [("Succeeded", 1, 2)] * 2


async def test_encrypted_and_large_values_belong_to_their_jobs(tmp_path):
    settings = Settings(large_values=tmp_path.as_uri())
    app = App(settings, encryption=Encryption(Keys({"first": bytes(32)})))

    @app.chunk("double", size=2, wait=1)
    async def double(text: list[str]) -> list[str]:
        return [each * len(text) for each in text]

    async with Harness(app) as h:
        texts = "small", "large" * 30_000
        ids = await h.enqueue_many([double.job(each) for each in texts])
        assert [(await h.wait(each)).output_value for each in ids] == [2 * each for each in texts]


@pytest.mark.parametrize("calls", [None, 1])
@pytest.mark.parametrize("error", [ValueError, GiveUp])
@pytest.mark.parametrize(
    ("data_keys", "have_message"),
    [
        (["ann", "bob"], [False, False]),
        (["ann", None], [True, False]),
        (["ann", "ann"], [True, True]),
        ([None, None], [True, True]),
    ],
)
async def test_the_error_of_a_call_is_not_stored_beyond_the_reach_of_an_erasure(
    data_keys, have_message, error, calls, monkeypatch
):
    monkeypatch.setattr("tidelog.roles.worker.runner.chunk_search._PROBES", 0)  # no job fails alone

    async def log_errors(_ctx, call_next):
        try:
            return await call_next()
        except Exception as raised:
            logging.getLogger("shop").warning("The job has failed: %r", raised.__cause__ or raised)
            raise

    app = App(encryption=Encryption(Keys({"first": bytes(32)})), middleware=[log_errors])
    last_details = {}

    @app.observer("failures")
    def note(ctx: ObserverContext):
        if ctx.failure_detail:
            last_details[ctx.transition.job_id] = ctx.failure_detail

    @app.chunk("mail", size=2, wait=1, calls=calls, retry=Retry(2, delays=[600]))
    async def mail(addresses: list[str]) -> None:
        raise error(f"rejected: {addresses}")

    async with Harness(app) as h:
        ids = [await h.enqueue(mail.job(f"{n}@example"), data_key=key) for n, key in enumerate(data_keys)]
        await h.advance(60)
        details = [last_details[each] for each in ids]
        assert ["@example" in each for each in details] == have_message
        assert all(error.__name__ in each and "in mail" in each for each in details)
        await h.run_until_idle()  # the last attempts run alone
        assert "rejected: ['1@example']" in last_details[ids[1]]


def slow(app, seconds, **options):
    noted = []

    @app.chunk("work", size=3, wait=20, **options)
    async def work(numbers: list[int]) -> list[int]:
        noted.append(numbers)
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            noted.append("interrupted")
            raise
        return numbers

    return work, noted


@pytest.mark.parametrize(
    ("after", "count", "states", "noted"),
    [
        (1, 1, ["Cancelled", "Succeeded"], [[1]]),
        (1, 2, ["Cancelled", "Cancelled"], []),
        (21, 1, ["Succeeded", "Succeeded"], [[0, 1]]),
        (21, 2, ["Cancelled", "Cancelled"], [[0, 1], "interrupted"]),
    ],
)
async def test_a_call_is_cancelled_only_with_all_of_its_jobs(after, count, states, noted):
    work, found = slow(app := App(), 10)
    async with Harness(app) as h:
        ids = await add(h, work, range(2))
        await h.advance(after)
        for job_id in ids[:count]:
            await h.cancel(job_id)
        await h.run_until_idle()
        assert ([state for state, _, _ in ends(h)], found) == (states, noted)


async def test_the_first_timeout_ends_the_call_and_no_job_counts_as_hanging(caplog):
    work, noted = slow(app := App(), 1_000, timeout=30, retry=Retry(2, delays=[100]))
    async with Harness(app) as h:
        ids = [await h.enqueue(work.job(0)), await h.enqueue(work.job(1), delay=15)]
        await h.advance(30)
        assert noted == [[0, 1], "interrupted"]
        assert [h.job(each).state for each in ids] == ["Scheduled"] * 2
    assert caplog.text.count("will be retried. Error: TimedOut") == 2
    assert "does not stop" not in caplog.text


async def test_giving_up_after_a_timeout_ends_only_the_slow_job():
    app = App()

    @app.chunk("work", size=4, wait=1, timeout=5)
    async def work(number: list[int]) -> None:
        try:
            await asyncio.sleep(60 if 2 in number else 0)
        except asyncio.CancelledError:
            raise GiveUp from None

    async with Harness(app) as h:
        await add(h, work, range(4))
        await h.run_until_idle()
        assert [state for state, _, _ in ends(h)] == ["Succeeded", "Succeeded", "DeadLettered", "Succeeded"]


@pytest.mark.parametrize(("ordered", "sizes"), [(False, [4]), (True, [2, 2])])
async def test_a_source_fills_chunks_as_far_as_the_order_of_its_keys_allows(declare, ordered, sizes):
    calls, source = [], Source("in", ordered=ordered)
    app, _ = declare(lambda numbers: calls.append(len(numbers)) or numbers, source=source, sink="out")
    async with Harness(app) as h:
        for number in range(4):
            await h.produce("in", number, key=str(number % 2))
        await h.run_until_idle()
        assert (calls, len(h.written("out"))) == (sizes, 4)


async def test_steps_are_refused_and_follow_ups_belong_to_their_job():
    app = App()

    @app.chunk("work", size=2, wait=1, retry=Retry(2))
    async def work(contexts: list[JobContext], number: list[int]) -> None:
        for ctx, each in zip(contexts, number, strict=True):
            ctx.follow_up("next", queue="later", key=str(each))
            if each:
                await ctx.sleep("nap", 1)

    async with Harness(app) as h:
        _, stepping = await add(h, work, range(2))
        await h.advance(60)
        assert "cannot use steps" in h.job(stepping).terminal_cause
        assert [job.job_id for job in h.jobs(queue="later")] == ["later/0"]


@pytest.mark.parametrize("calls", [None, 1])
async def test_a_cancelled_job_does_not_get_the_error_of_its_neighbour(calls):
    app = App()

    @app.chunk("work", size=2, wait=1, calls=calls)
    async def work(_: list[int]) -> None:
        await asyncio.sleep(2)
        raise GiveUp

    async with Harness(app) as h:
        cancelled, _ = await add(h, work, range(2))
        await h.advance(1)
        await h.cancel(cancelled)
        await h.run_until_idle()
        assert [state for state, _, _ in ends(h)] == ["Cancelled", "DeadLettered"]


async def test_retries_shrink_from_the_number_of_slots(declare):
    sizes = []
    app, work = declare(lambda numbers: sizes.append(len(numbers)) or [1 // n for n in numbers], size=100)
    async with Harness(app) as h:
        await add(h, work, range(10))
        await h.run_until_idle()
    assert sizes[:3] == [10, 5, 5]


@pytest.mark.parametrize(("seconds", "expected"), [(600, [9] * 10), (1, [10] * 9)])
async def test_chunks_wait_for_the_slot_of_a_short_job_but_only_once_for_a_long_one(
    declare, seconds, expected
):
    sizes = []
    app, work = declare(lambda numbers: sizes.append(len(numbers)), size=100)

    @app.job("other")
    async def other() -> None:
        await asyncio.sleep(seconds)

    async with Harness(app) as h:
        await h.enqueue(other.job())
        await add(h, work, range(90))
        await h.advance(2)
        assert sizes == expected


@pytest.mark.parametrize("is_async", [True, False])
async def test_enqueue_hooks_see_the_job_of_the_context_unless_the_handler_overrides_it(is_async):
    tenant = ContextVar("tenant", default=None)

    async def middleware(ctx, call_next):
        tenant.set(ctx.tag("tenant"))
        await call_next()

    app = App(middleware=[middleware])
    app.on_enqueue(lambda: {"tenant": tenant.get(), "by": current_job() and current_job().job_id})

    def follow(ctx, name):
        ctx.follow_up("next", queue=name)
        assert (tenant.get(), current_job()) == (None, None)
        token = tenant.set("own")
        ctx.follow_up("next", queue="own")
        tenant.reset(token)

    def plain(contexts: list[JobContext], names: list[str]) -> None:
        for ctx, name in zip(contexts, names, strict=True):
            with ctx.sync_client.batch("next", queue=name) as batch:
                batch.enqueue("next", queue=name)
            follow(ctx, name)

    async def waiting(contexts: list[JobContext], names: list[str]) -> None:
        for ctx, name in zip(contexts, names, strict=True):
            await ctx.client.enqueue("next", queue=name)
            await ctx.client.send("next", queue=name)
            follow(ctx, name)

    work = app.chunk("work", size=2, wait=1)(waiting if is_async else plain)
    async with Harness(app) as h:
        ids = {name: await h.enqueue(work.job(name), tags=[("tenant", name)]) for name in ("acme", "zeta")}
        await h.run_due()
        for name, job_id in ids.items():
            assert [dict(job.tags) for job in h.jobs(queue=name)] == [{"tenant": name, "by": job_id}] * 3
        assert [dict(job.tags)["tenant"] for job in h.jobs(queue="own")] == ["own"] * 2


@pytest.mark.parametrize(
    ("convert", "hint"),
    [
        *[(np.array, hint) for hint in (np.ndarray, NDArray[np.int64], list[list[int]])],
        (deque, deque[list[int]]),
        (tuple, tuple[list[int], ...]),
        (list, Annotated[list[list[int]], "vectors"]),
    ],
)
async def test_lists_may_be_annotated_and_the_result_may_be_an_array_or_a_sequence(convert, hint):
    def embed(contexts: Annotated[list[JobContext], "jobs"], numbers: Annotated[list[int], "items"]):
        return convert([[each, len(contexts)] for each in numbers])

    embed.__annotations__["return"] = hint
    work = (app := App()).chunk("work", size=2, wait=1)(embed)
    async with Harness(app) as h:
        await add(h, work, [7, 8])
        await h.run_due()
        assert ends(h) == [("Succeeded", 1, [7, 2]), ("Succeeded", 1, [8, 2])]


@pytest.mark.parametrize("value", [np.zeros(2), {"scores": [np.float32(1)]}])
async def test_the_error_for_a_value_of_numpy_names_the_remedy(value):
    app = App()

    @app.job("work")
    def work(anything: Any = None, typed: str = "") -> Any:
        return anything or typed or value

    async with Harness(app) as h:
        for name in ("anything", "typed"):
            with pytest.raises(TidelogError, match=r"\.tolist\(\)"):
                work.job(**{name: value})
        with pytest.raises(TidelogError, match=r"\.tolist\(\)"):
            await h.enqueue("work", value)
        assert ".tolist()" in (await h.wait(await h.enqueue(work.job()))).terminal_cause


def yields(numbers: list[int]):
    yield numbers


async def yields_later(numbers: list[int]):
    yield numbers


def by_position(contexts: list[JobContext], /, numbers: list[int]) -> None: ...
def no_list(number: int) -> None: ...
def two_lists(numbers: list[int], texts: list[str]) -> None: ...
def one_context(ctx: JobContext, numbers: list[int]) -> None: ...
def strict(contexts: list[StrictContext], numbers: list[int]) -> None: ...
def one_output(numbers: list[int]) -> int: ...
def nothing() -> None: ...
def correct(numbers: list[int]) -> None: ...


@pytest.mark.parametrize(
    ("handler", "options", "message"),
    [
        *[(each, {}, "must take one list") for each in (no_list, two_lists, one_context, strict, nothing)],
        (one_output, {}, "must return None, or a list"),
        *[(each, {}, "yields") for each in (yields, yields_later)],
        (by_position, {}, "by position only"),
        *[(correct, {"calls": each}, "calls") for each in (0, 1.5, True)],
        (correct, {"size": 0}, "size"),
        (correct, {"wait": -1}, "wait"),
        (correct, {"wait": float("nan")}, "wait"),
        (correct, {"timeout": 1}, "less than the timeout"),
        (correct, {"retry": Retry(1)}, "runs alone"),
    ],
)
def test_a_wrong_declaration_is_refused(handler, options, message):
    with pytest.raises(DefinitionError, match=message):
        App().chunk("work", **{"size": 5, "wait": 1, **options})(handler)


KINDS = ["fine"] * 8 + ["flaky", "broken", "gives up", "poison", "hangs", "wrong output", "cancelled"]


async def outcomes(seed, *, is_chunked, calls):
    """Run generated jobs. Returns how each has ended, and the sizes of the calls."""
    rng, app, tries, sizes = random.Random(seed), App(), Counter(), []  # noqa: S311

    async def one(item):
        number, kind = item
        tries[number] += 1
        if kind == "poison":
            raise GiveUp
        await asyncio.sleep(100 if kind == "hangs" else 0.1)
        if kind == "broken" or (kind == "flaky" and tries[number] == 1):
            return OSError()
        return {"gives up": GiveUp(), "wrong output": object()}.get(kind, number)

    async def many(item: list[tuple[int, str]]) -> list[int | Exception]:
        sizes.append(len(item))
        return [await one(each) for each in item]

    async def alone(item: tuple[int, str]) -> int:
        if isinstance(result := await one(item), Exception):
            raise result
        return result

    options, size = {"retry": Retry(rng.randint(3, 6), delays=[3]), "timeout": 20}, rng.randint(2, 16)
    if is_chunked:
        work = app.chunk("work", size=size, wait=1, calls=calls, **options)(many)
    else:
        work = app.job("work", **options)(alone)
    async with Harness(app, worker=WorkerSettings(concurrency=rng.randint(4, 32))) as h:
        for number in range(30):
            kind = rng.choice(KINDS)
            job_id = await h.enqueue(work.job((number, kind)), key=f"{number:02}", delay=rng.randint(0, 3))
            if kind == "cancelled":
                await h.cancel(job_id)
        await h.run_until_idle()
        return [(state, output) for state, _, output in ends(h)], sizes


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("calls", [None, 2])
async def test_each_generated_job_ends_as_it_would_have_alone(seed, calls):
    (chunked, sizes), (alone, _) = [
        await outcomes(seed, is_chunked=each, calls=calls) for each in (True, False)
    ]
    assert (chunked, max(sizes) > 1) == (alone, True)
