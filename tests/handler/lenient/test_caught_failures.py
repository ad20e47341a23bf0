"""A handler that has caught the failure of a step takes the same branch in later attempts."""

from __future__ import annotations

import asyncio
import json
import re
import sys
from contextlib import suppress
from decimal import Decimal
from types import ModuleType

import anyio
import asyncpg
import httpx
import pytest
from django.core.exceptions import ValidationError as Invalid
from pydantic import BaseModel, TypeAdapter, ValidationError
from sqlalchemy import NullPool, create_engine
from sqlalchemy.exc import IntegrityError
from tests.handler.lenient.test_steps import JOB, recorded, started

from tidelog import App, GiveUp, JobContext, Retry, Snooze, TryAgain
from tidelog.encryption import Encryption, Keys
from tidelog.testing import Harness


class Declined(Exception):
    __slots__ = ("code",)

    def __init__(self, *, code: int, amount: Decimal = Decimal(1)) -> None:
        super().__init__(f"declined with {code}")
        self.code, self.amount = code, amount


class Card:
    """Fails so many times, and then works."""

    def __init__(self, failures: int = 1, error=lambda: Declined(code=402)) -> None:
        self.failures, self.error, self.calls = failures, error, 0

    def charge(self) -> str:
        self.calls += 1
        if self.calls <= self.failures:
            raise self.error()
        return "card"

    async def hang(self) -> str:
        self.calls += 1
        await asyncio.sleep(3_600 if self.calls <= self.failures else 0)
        return "card"


async def names(h) -> list[str]:
    return [name for name, _ in await recorded(h)]


@pytest.mark.parametrize("encryption", [None, Encryption(Keys({"1": bytes(32)}))], ids=["plain", "encrypted"])
async def test_a_fallback_stays_the_branch_until_a_requeue_starts_at_the_step(encryption) -> None:
    card, paid = Card(), []

    def handler(ctx: JobContext) -> None:
        try:
            paid.append(ctx.step_blocking("card", card.charge))
        except Declined as error:
            paid.append(ctx.step_blocking("wallet", str, f"wallet after {error.code}"))
        ctx.sleep_blocking("delivery", 60)
        raise GiveUp

    async with await started(handler, app=App(encryption=encryption)) as h:
        await h.run_until_idle()
        await h.requeue(JOB)
        await h.run_until_idle()
        assert (paid, card.calls) == (["wallet after 402"] * 3, 1)
        assert await names(h) == ["failed#1:card", "wallet", "delivery"]
        assert any(b"declined with" in line for line in h.script()) is (encryption is None)
        await h.requeue(JOB, from_step="card")
        await h.run_due()
        assert (paid[-1], await names(h)) == ("card", ["card", "delivery"])


async def with_timeout(call):
    async with asyncio.timeout(7_200), asyncio.timeout(600):
        with suppress(OSError):  # it would catch a `TimeoutError` that came from the step itself
            return await call


async def with_wait_for(call):
    return await asyncio.wait_for(asyncio.gather(call), 600)


async def with_wait(call):
    _, late = await asyncio.wait([asyncio.create_task(call)], timeout=600)
    if late and late.pop().cancel():
        await asyncio.sleep(0.1)
        raise TimeoutError


async def with_anyio(call):
    with anyio.move_on_after(600):
        return await call
    raise TimeoutError


@pytest.mark.parametrize(
    ("limited", "seconds"),
    [(with_timeout, 660), (with_wait_for, 660), (with_wait, 1_261), (with_anyio, 1_260)],
)
async def test_a_timeout_around_a_step_expires_again(limited, seconds: int) -> None:
    card = Card()

    async def handler(ctx: JobContext) -> str:
        try:
            await limited(ctx.step("card", card.hang))
        except TimeoutError:
            await ctx.sleep("later", 60)
            return "wallet"
        return "card"

    async with await started(handler) as h:
        await h.advance(seconds)
        assert (h.job(JOB).output_value, card.calls, h.failures) == ("wallet", 1, [])


def again(error):
    raise error


def translated(error):
    raise RuntimeError("no payment") from error


def snoozed(_error):
    raise Snooze(delay=10)


def delayed(error):
    raise TryAgain(delay=10) from error


@pytest.mark.parametrize("ending", [again, translated, snoozed, delayed, None])
async def test_a_failure_that_ends_the_attempt_after_a_clean_up_is_tried_again(ending) -> None:
    card = Card(failures=2)

    async def handler(ctx: JobContext) -> str:
        try:
            return await ctx.step("card", card.charge)
        except Declined as error:
            await ctx.step("release", str)
            if ending is None:
                raise RuntimeError("no payment")  # noqa: B904
            return ending(error)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).output_value, card.calls) == ("card", 3)
        assert await names(h) == ["failed#1:card", "release", "retry#2:card", "card"]


async def test_a_failure_in_a_task_group_is_tried_again_with_the_steps_that_it_has_cancelled() -> None:
    first, second = Card(), Card()

    async def charge() -> str:
        return first.charge()

    async def handler(ctx: JobContext) -> list[str]:
        try:
            async with asyncio.TaskGroup() as group:
                slow = group.create_task(ctx.step("slow", second.hang))
                fast = group.create_task(ctx.step("fails", charge))
        finally:
            await ctx.step("unlock", str)
        return [slow.result(), fast.result()]

    async with await started(handler) as h:
        await h.advance(10)
        assert (h.job(JOB).output_value, h.job(JOB).attempt) == (["card", "card"], 2)


@pytest.mark.parametrize("accident", ["step", "snoozing step", "call", "delaying call", "lookup"])
async def test_an_accident_in_the_fallback_does_not_bring_the_step_back(accident: str) -> None:
    card = Card()
    errors = {"snoozing step": Snooze(delay=1), "delaying call": TryAgain(delay=1)}
    wallet = Card(error=lambda: errors.get(accident, ConnectionError()))

    async def handler(ctx: JobContext) -> str:
        try:
            return await ctx.step("card", card.charge)
        except Declined:
            await ctx.step("wallet", wallet.charge if accident.endswith("step") else str)
            if accident.endswith("call"):
                wallet.charge()
            return {2: "wallet"}[ctx.attempt]

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).output_value, card.calls) == ("wallet", 1)


@pytest.mark.parametrize(
    ("failures", "pause", "expected"), [(2, True, 2), (30, False, 30), (99, False, None)]
)
async def test_a_loop_that_retries_a_step_goes_the_same_way(failures: int, pause: bool, expected) -> None:
    card = Card(failures)

    async def handler(ctx: JobContext) -> int | None:
        paid_at = None
        for number in range(40):
            with suppress(Declined):
                await ctx.step("card", card.charge)
                paid_at = number
                break
            if pause:
                await ctx.sleep(f"backoff-{number}", 60)
        seen.append(paid_at)
        await ctx.sleep("delivery", 60)

    seen = []
    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).state, seen, card.calls) == ("Succeeded", [expected] * 2, min(failures + 1, 40))
        assert pause or [name for name in await names(h) if "#" in name] == ["failed#1:card"]


@pytest.mark.parametrize("shape", ["plain", "at once", "clean-up", "collected"])
async def test_an_outage_costs_a_fan_out_one_attempt(shape: str) -> None:
    async def handler(ctx: JobContext) -> int:
        slots = asyncio.Semaphore(12 if shape == "clean-up" else 4)

        async def send(number: int) -> int:
            if shape != "at once":
                await asyncio.sleep(1)
            if ctx.attempt == 1:
                raise ConnectionError
            return number

        async def branch(number: int) -> int:
            async with slots:
                return await ctx.step(f"send-{number}", send, number)

        try:
            results = await asyncio.gather(*map(branch, range(12)), return_exceptions=shape == "collected")
        finally:
            if shape == "clean-up":
                await ctx.step("unlock", asyncio.sleep, 1)
        return sum(again(each) if isinstance(each, Exception) else each for each in results)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).output_value, h.job(JOB).attempt) == (66, 2)


async def test_a_fallback_for_one_of_several_results_stays(caplog) -> None:
    card = Card()

    async def handler(ctx: JobContext) -> str:
        calls = ctx.step("card", card.charge), ctx.step("stock", int)
        paid, _ = await asyncio.gather(*calls, return_exceptions=True)
        if isinstance(paid, Declined):
            (paid,) = await asyncio.gather(ctx.step("wallet", str, "wallet"))
        if ctx.attempt < 4:
            raise Snooze(delay=1)
        return paid

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).output_value, card.calls) == ("wallet", 1)
    (warning,) = caplog.messages
    assert "its step 'card' will not" in warning


class Order(BaseModel):
    count: int


def not_found():
    request = httpx.Request("GET", "https://shop.example/a", headers={"X-Key": "hunter2"})
    httpx.Response(404, request=request, text="gone").raise_for_status()


def conflict():
    try:
        raise asyncpg.PostgresError.new({"C": "23505", "M": "duplicate key", "n": "orders_pkey"})
    except asyncpg.PostgresError as error:
        raise LookupError("taken") from error


def bad_statement():
    with create_engine("sqlite://", hide_parameters=True, poolclass=NullPool).connect() as connection:
        connection.exec_driver_sql("CREATE TABLE users (name NOT NULL, pin)")
        connection.exec_driver_sql("INSERT INTO users VALUES (?, ?)", (None, "hunter2"))


def local_class():
    class Local(KeyError):
        pass

    raise Local(7)


@pytest.mark.parametrize(
    ("fail", "caught", "read"),
    [
        (
            lambda: again(Declined(code=7, amount=Decimal("1.50"))),
            Declined,
            lambda e: (type(e), e.code, e.amount, e.args),
        ),
        (not_found, httpx.HTTPStatusError, lambda e: (type(e), e.response.status_code, str(e))),
        (conflict, LookupError, lambda e: (type(e.__cause__), e.__cause__.constraint_name)),
        (lambda: Order(count="x"), ValidationError, lambda e: [(x["type"], x["loc"]) for x in e.errors()]),
        (lambda: json.loads("{"), json.JSONDecodeError, lambda e: (e.pos, e.msg, str(e))),
        (b"\xff".decode, UnicodeDecodeError, lambda e: (e.start, e.reason, str(e))),
        (not_found, httpx.HTTPError, lambda e: (isinstance(e.response, httpx.Response), e.response.is_error)),
        (lambda: again(Invalid({"mail": ["bad"]})), Invalid, lambda e: e.message_dict),
        (bad_statement, IntegrityError, lambda e: (type(e.orig), e.code, str(e))),
        (local_class, KeyError, lambda e: (type(e).__name__, e.args)),
        (lambda: again(TryAgain("busy", delay=5)), TryAgain, lambda e: e.due(0)),
    ],
)
async def test_the_exception_comes_back_with_what_handlers_read(fail, caught, read) -> None:
    seen = []

    async def handler(ctx: JobContext) -> None:
        try:
            await ctx.step("call", fail)
        except caught as error:
            seen.append(read(error))
        await ctx.sleep("later", 1)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).state, seen) == ("Succeeded", [seen[0]] * 2)
        assert not any(b"hunter2" in line for line in h.script())


@pytest.mark.parametrize(
    ("read", "part"),
    [
        (lambda e: e.client.name, "error.client.name"),
        (lambda e: f"{e.token}", "error.token"),
        (lambda e: e.token + "!", "error.token"),
        (lambda e: e.response.text, "error.response.text"),
        (lambda e: e.response.url, "error.response.url"),
        (lambda e: e.response._content, "error.response._content"),  # noqa: SLF001
        (lambda e: f"{e.args[0]}", "error.args[0]"),
        (lambda e: f"{e}" and "no way" in str(e) and "hunter" in str(e), "str(error)"),
    ],
)
async def test_a_part_that_could_not_be_recorded_is_refused_by_name(read, part: str) -> None:
    def fail() -> None:
        error = ConnectionError("no way to postgresql://ann:hunter2@db")
        error.client, error.token = asyncio.current_task, "hunter2"
        error.response = httpx.Response(409, text="already paid")
        raise error

    async def handler(ctx: JobContext) -> None:
        try:
            await ctx.step("call", fail)
        except ConnectionError as error:
            with suppress(Exception):
                read(error)
        await ctx.sleep("later", 1)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert f"InvalidStep: The handler uses {part} of the step 'call'" in h.job(JOB).terminal_cause
        assert not any(b"hunter2" in line for line in h.script())


@pytest.mark.parametrize(("tags", "is_whole"), [(5_000, True), (30_000, False)])
async def test_a_long_message_comes_back_whole_or_with_a_warning(tags: int, is_whole: bool, caplog) -> None:
    page, seen = "<p>" * tags, []

    async def handler(ctx: JobContext) -> None:
        try:
            await ctx.step("card", again, RuntimeError(f"{page} declined {page}"))
        except RuntimeError as error:
            seen.append(bool(re.search("declined", f"{error}")))
        await ctx.sleep("delivery", 60)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).state, seen) == ("Succeeded", [True, is_whole])
        assert ("step 'card' from an earlier attempt, whose text is" in caplog.text) is not is_whole


def group_of(count: int) -> ExceptionGroup:
    return ExceptionGroup("rows", [(KeyError if n % 3 else Refusal)(f"row {n} is bad") for n in range(count)])


class Refusal(Exception):
    pass


def bad_rows():
    TypeAdapter(list[Order]).validate_python([{"count": "x"}] * 3_000)


@pytest.mark.parametrize("encryption", [None, Encryption(Keys({"1": bytes(32)}))], ids=["plain", "encrypted"])
@pytest.mark.parametrize(
    ("fail", "times", "read", "part"),
    [
        (lambda: again(group_of(3_000)), 1, lambda e: len(e.subgroup(Refusal).exceptions), None),
        (lambda: again(group_of(3_000)), 1, lambda e: e.exceptions[7].args[0].upper(), "error.args[0].upper"),
        (
            lambda: again(ExceptionGroup("", [type(f"Row{n}", (KeyError,), {})() for n in range(900)])),
            1,
            type,
            "the error",
        ),
        (lambda: again(group_of(200)), 40, lambda e: len(e.exceptions), None),
        (bad_rows, 1, lambda e: isinstance(e, ValidationError), None),
        (bad_rows, 1, lambda e: e.error_count(), "error.errors()"),
    ],
)
@pytest.mark.slow
async def test_the_record_of_a_large_exception_always_fits(fail, times, read, part, encryption) -> None:
    seen = []

    async def handler(ctx: JobContext) -> None:
        for number in range(times):
            try:
                await ctx.step(f"import-{number}", fail)
            except (ExceptionGroup, ValidationError) as error:
                seen.append(read(error))
        await ctx.sleep("later", 60)

    async with await started(handler, app=App(encryption=encryption)) as h:
        assert h.job(JOB).state == "Scheduled"
        await h.run_until_idle()
        assert seen == seen[:1] * (times if part else 2 * times)
        assert h.job(JOB).state == ("DeadLettered" if part else "Succeeded")
        assert not part or encryption or f"The handler uses {part} of" in h.job(JOB).terminal_cause


@pytest.mark.parametrize("name", ["failed#1:card", "retry#1:card"])
@pytest.mark.parametrize(
    "payload", [None, {"step": "card", "after": 0, "error": {"class": "builtins:KeyError"}}]
)
async def test_a_signal_with_the_name_of_a_record_is_only_a_signal(name: str, payload) -> None:
    card = Card()

    async def handler(ctx: JobContext) -> None:
        await ctx.sleep("first", 10)
        with suppress(Declined):
            await ctx.step("card", card.charge)
        await ctx.sleep("second", 10)

    async with await started(handler) as h:
        await h.signal_job(JOB, name, payload)
        await h.run_until_idle()
        assert (h.job(JOB).state, card.calls, h.failures) == ("Succeeded", 1, [])


@pytest.mark.parametrize("record_failures", [True, False])
async def test_a_loop_that_fails_after_all_tries_is_told_of_both_remedies(record_failures, caplog) -> None:
    app, cards = App(), {"ann": Card(0), "bob": Card(1), "cid": Card(0)}

    @app.job("letters", retry=Retry(max_attempts=2), record_failures=record_failures)
    async def letters(ctx: JobContext) -> None:
        failed = []
        for name, card in cards.items():
            try:
                await ctx.step(name, card.charge)
            except Declined:
                failed.append(name)
        if failed:
            raise RuntimeError(f"not sent: {failed}")

    async with Harness(app) as h:
        job_id = await h.enqueue(letters.job())
        await h.run_until_idle()
        if record_failures:
            assert h.job(job_id).terminal_cause == "RuntimeError: not sent: ['bob']"
            for text in (caplog.messages[0], h.history(job_id)[-1].failure_detail):
                assert re.search("step 'bob' will not.*--retry-failed.*record_failures=False", text)
            await h.requeue(job_id, retry_failed=True)
            await h.run_due()
        assert (h.job(job_id).state, [card.calls for card in cards.values()]) == ("Succeeded", [1, 2, 1])


async def test_the_search_for_a_class_runs_no_code_of_other_classes() -> None:
    class Refused(Exception):
        pass

    asked = []

    class Watching(type):
        def __getattribute__(cls, name: str) -> object:
            asked.append(name)
            return super().__getattribute__(name)

    unrelated = Watching("Unrelated", (Refused,), {})
    card = Card(error=Refused)

    async def handler(ctx: JobContext) -> None:
        with suppress(Refused):
            await ctx.step("card", card.charge)
        await ctx.sleep("later", 1)

    async with await started(handler) as h:
        await h.run_until_idle()
        assert (h.job(JOB).state, card.calls, asked) == ("Succeeded", 1, [])
    assert unrelated.__name__ == "Unrelated"


@pytest.mark.parametrize(
    ("change", "base", "cause"),
    [
        ("renamed", OSError, "the class bank.Refused is gone"),
        ("not imported", KeyError, "bank.Refused, which is not imported"),
        ("not imported", OSError, None),
    ],
)
async def test_a_class_is_never_imported_and_never_mistaken(
    change, base, cause, tmp_path, monkeypatch
) -> None:
    (tmp_path / "bank.py").write_text("raise SystemExit('imported')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "bank", bank := ModuleType("bank"))
    bank.Refused = type("Refused", (OSError,), {"__module__": "bank"})
    card = Card(error=bank.Refused)

    async def handler(ctx: JobContext) -> None:
        with suppress(OSError if ctx.attempt == 1 else base):
            await ctx.step("card", card.charge)
        await ctx.sleep("later", 1)

    async with await started(handler) as h:
        bank.Refused.__qualname__ = "Old"  # as in a new process, which has never seen it
        del bank.Refused
        if change == "not imported":
            del sys.modules["bank"]
        await h.run_until_idle()
        assert (h.job(JOB).state, card.calls) == ("Quarantined" if cause else "Succeeded", 1)
        assert cause is None or cause in h.job(JOB).terminal_cause
