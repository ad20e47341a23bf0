"""Failed attempts: the exceptions that control retries, and the text that is stored of any exception."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tidelog import App, GiveUp, JobContext, Retry, TryAgain
from tidelog.handler.failure import MAX_ERROR_BYTES, failure_text, keep_head_and_tail, next_due
from tidelog.retry import BY_POLICY
from tidelog.testing import Harness
from tidelog_events.bounds import MAX_TEXT_BYTES
from tidelog_events.instants import SECOND, Instant

NOW = Instant(1_000 * SECOND)


class Hostile(TryAgain):
    """Raises for each attribute."""

    def __getattribute__(self, name: str) -> object:
        raise KeyError(name)


# Retries


async def test_a_handler_decides_whether_and_when_its_job_runs_again() -> None:
    app = App()

    class StolenCard(GiveUp):
        pass

    @app.job("charge", retry=Retry(max_attempts=2, delays=[1]))
    async def charge(ctx: JobContext) -> None:
        if ctx.attempt == 4:
            raise StolenCard("the card was stolen")
        raise TryAgain("the limit is used up", delay=600)

    async with Harness(app) as harness:
        job_id = await harness.enqueue(charge.job())
        await harness.advance(1_799)
        assert harness.assert_state(job_id, "Scheduled").attempt == 3, "TryAgain ignores max_attempts"
        await harness.advance(1)
        job = harness.assert_state(job_id, "DeadLettered")
        assert job.attempt == 4
        assert str(job.terminal_cause).endswith("StolenCard: the card was stolen")


@pytest.mark.parametrize(
    ("error", "due"),
    [
        (lambda: ValueError("x"), BY_POLICY),
        (lambda: GiveUp("x"), None),
        (lambda: TryAgain(delay=2.5), NOW + 2_500_000),
        (lambda: TryAgain(delay=timedelta(minutes=1)), NOW + 60 * SECOND),
        (lambda: TryAgain(at=datetime.fromtimestamp(5, UTC)), 5 * SECOND),
        (lambda: Hostile(delay=1), BY_POLICY),
    ],
)
def test_when_a_job_runs_again(error: Any, due: object) -> None:
    assert next_due(error(), NOW) == due


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"delay": 1, "at": datetime(2026, 3, 1, tzinfo=UTC)},
        {"delay": -1},
        {"delay": float("nan")},
        {"delay": 2e9},
        {"at": datetime(2026, 3, 1)},  # noqa: DTZ001  this is what is wrong
    ],
)
def test_a_wrong_time_is_rejected_when_the_exception_is_created(fields: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"delay|at="):
        TryAgain("x", **fields)


# Texts


class StrRaises(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


class StrExits(Exception):
    def __str__(self) -> str:
        raise SystemExit(3)


class ExitingNote(str):
    def __format__(self, spec: str) -> str:
        raise SystemExit("from a note")


class ExitingName(type):
    @property
    def __module__(cls) -> str:  # type: ignore[override]
        raise SystemExit("from a name")


def raised(error: BaseException) -> BaseException:
    with pytest.raises(BaseException) as caught:  # noqa: PT011
        raise error
    return caught.value


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (GiveUp("the card was stolen"), "tidelog.GiveUp: the card was stolen"),
        (StrRaises(), f"{__name__}.StrRaises: (its message cannot be read: __str__ raised)"),
        (StrExits(), f"{__name__}.StrExits: (its message cannot be read: __str__ raised)"),
        (ExitingName("Unnameable", (Exception,), {})("x"), "an exception of unknown type: x"),
        (SystemExit(2), "SystemExit: 2"),
        (KeyboardInterrupt(), "KeyboardInterrupt"),
        (ValueError("\ud800 surrogate"), r"ValueError: \ud800 surrogate"),
        (ValueError("nul \x00"), "ValueError: nul \x00"),
    ],
)
def test_an_error_has_type_message_and_stack(error: BaseException, text: str) -> None:
    stored = failure_text(raised(error))
    assert stored.error == text
    assert stored.detail.startswith(text)
    assert "raise error" in stored.detail


def test_an_exception_without_readable_attributes_is_described_by_its_type() -> None:
    text = failure_text(Hostile(delay=1))
    assert "Hostile" in text.error
    assert "cannot be read" in text.detail


def test_notes_are_included() -> None:
    error = ValueError("x")
    error.add_note("while reading page 3")
    assert "note: while reading page 3" in failure_text(error).detail
    error.__notes__ = [ExitingNote("n")]
    assert failure_text(error).error == "ValueError: x"


def test_causes_are_included() -> None:
    first, second = ValueError("first"), ValueError("second")
    first.__cause__, second.__cause__ = second, first
    assert failure_text(first).detail.count("ValueError: ") == 2, "a circular chain ends"
    error = ValueError("shown")
    error.__context__ = KeyError("hidden")
    assert "hidden" in failure_text(error).detail
    error.__suppress_context__ = True
    assert "hidden" not in failure_text(error).detail


def test_the_members_of_a_group_are_included() -> None:
    inner = ExceptionGroup("inner", [OSError("c")])
    text = failure_text(ExceptionGroup("all failed", [ValueError("a"), KeyError("b"), inner]))
    assert text.error == "ExceptionGroup: all failed (3 sub-exceptions)"
    for member in ("ValueError: a", "KeyError: 'b'", "OSError: c"):
        assert member in text.detail


def _recursion() -> BaseException:
    def recurse() -> None:
        recurse()

    with pytest.raises(RecursionError) as caught:
        recurse()
    return caught.value


def _chain() -> BaseException:
    error: BaseException = ValueError("the root")
    for number in range(2_000):
        following = KeyError(f"link {number}")
        following.__cause__ = error
        error = following
    return error


def _deep_group() -> BaseException:
    error: Exception = ValueError("inmost")
    for _ in range(500):
        error = ExceptionGroup("deep", [error])
    return error


@pytest.mark.parametrize(
    ("create", "parts"),
    [
        (_recursion, ["RecursionError: maximum recursion depth", "more frames"]),
        (_chain, ["link 1999", "more exceptions", "the root"]),
        (_deep_group, ["deep"]),
        (lambda: ExceptionGroup("wide", [ValueError(str(number)) for number in range(5_000)]), ["4990 more"]),
        (lambda: ValueError("begin" + "ü" * 1_000_000 + "finish"), ["begin", "finish"]),
    ],
)
def test_long_texts_are_truncated_in_the_middle(create: Any, parts: list[str]) -> None:
    text = failure_text(create())
    assert len(text.error.encode()) <= MAX_ERROR_BYTES
    assert len(text.detail.encode()) <= MAX_TEXT_BYTES
    assert all(part in text.detail for part in parts)


def test_texts_are_truncated_between_characters() -> None:
    text = keep_head_and_tail("€" * 10_000)
    assert len(text.encode()) <= MAX_TEXT_BYTES
    assert text.startswith("€")
    assert text.endswith("€")
    assert keep_head_and_tail("x" * MAX_TEXT_BYTES) == "x" * MAX_TEXT_BYTES
