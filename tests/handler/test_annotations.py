"""Only the hints of arguments and results must be readable. Others may be written just for type checkers."""

import sys
from decimal import Decimal

import pytest

from tidelog import DefinitionError
from tidelog.testing import SyncHarness

HEAD = """
import functools, multiprocessing, typing
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated
from tidelog import App, Sink, StrictContext, StrictContext as Context, ObserverContext as Seen
if TYPE_CHECKING:
    import tidelog
    from bank import Bank
    from tidelog import JobContext, ObserverContext

app, seen = App(), []

def traced(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)
    return wrapper
"""
UNREADABLE = ["Bank", "list[Bank] | None", "multiprocessing.Queue[int]", "functools.OnlyInStubs"]
LAZY = {"future": "from __future__ import annotations"} | (
    {"lazy": ""} if sys.version_info >= (3, 14) else {}
)


@pytest.fixture(params=LAZY.values(), ids=LAZY)
def run(request):
    """Runs the job `work` of a program, and returns its record and what the program has seen."""

    def run(source, **arguments):
        exec(request.param + HEAD + source, names := {"__name__": __name__})  # noqa: S102
        with SyncHarness(names["app"]) as h:
            return h.wait(h.enqueue("work", arguments), timeout=3600), names["seen"]

    return run


@pytest.mark.parametrize("hint", UNREADABLE)
def test_a_step_needs_only_the_hint_of_its_result(run, hint):
    job, _ = run(f"""
def charge(bank: {hint}) -> Decimal:
    return "1.5"

class Till:
    def __call__(self, bank: {hint}) -> Decimal:
        return "1.5"

@app.job("work")
async def work(ctx: StrictContext):
    functions = charge, traced(charge), functools.partial(charge), Till(), Till().__call__
    return sum([await ctx.step(f"charge-{{n}}", each, None) for n, each in enumerate(functions)])
""")
    assert job.output_value == "7.5"


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        *((f"Context[{hint}]", "StrictContext") for hint in UNREADABLE),
        ("'StrictContext[Bank]'", "StrictContext"),
        ("tidelog.StrictContext", "StrictContext"),
        ("typing.Union[Context]", "StrictContext"),
        ("JobContext", "JobContext"),
        ("JobContext[Bank]", "JobContext"),
    ],
)
def test_a_handler_needs_only_the_class_of_its_context(run, hint, expected):
    source = f"""
@app.job("work")
@traced
def work(ctx: {hint}, amounts: list[Decimal]) -> str:
    return f"{{type(ctx).__name__}} {{sum(amounts)}}"
"""
    assert run(source, amounts=["1.5", "2"])[0].output_value == f"{expected} 3.5"


@pytest.mark.parametrize("hint", UNREADABLE)
@pytest.mark.parametrize("context", ["ObserverContext", "Seen", "Annotated[Seen, 1]"])
def test_observers_hooks_and_sinks_need_no_hints(run, hint, context):
    _, seen = run(f"""
def records(output: {hint}, source: {hint}) -> {hint}: ...

Sink("receipts", records=records)

@app.on_enqueue
def hook() -> {hint}:
    seen.append("hook")

@app.observer("audit", types=["succeeded"])
async def audit(event: {hint}, ctx: {context}) -> {hint}:
    seen.append(type(ctx).__name__)

@app.job("work")
async def work(): ...
""")
    assert seen == ["hook", "ObserverContext"]


@pytest.mark.parametrize("hint", UNREADABLE)
@pytest.mark.parametrize("signature", ["(bank: {})", "() -> {}"])
def test_a_handler_is_refused_if_a_needed_hint_is_unreadable(run, signature, hint):
    with pytest.raises(DefinitionError, match=r"job 'work' cannot be read.*TYPE_CHECKING"):
        run(f"@app.job('work')\ndef work{signature.format(hint)}: ...")


@pytest.mark.parametrize("hint", UNREADABLE)
def test_a_step_with_an_unreadable_result_does_not_run(run, hint):
    job, seen = run(f"""
def charge() -> {hint}:
    seen.append("charge")

@app.job("work")
async def work(ctx: StrictContext):
    await ctx.step("charge", charge)
""")
    assert (job.state, job.attempt, seen) == ("DeadLettered", 1, [])
    assert "Import the type" in job.terminal_cause


def test_annotations_that_are_no_types_are_ignored_with_no_type_check(run):
    source = """
@app.observer("audit", types=["succeeded"])
@typing.no_type_check
async def audit(event: "any event"):
    seen.append(event.job_id)

@app.job("work")
@typing.no_type_check
def work(sender: "from"):
    return sender
"""
    job, seen = run(source, sender="Ann")
    assert (job.output_value, seen) == ("Ann", [job.job_id])


if sys.version_info >= (3, 12):

    def test_a_hint_may_name_a_type_parameter(run):
        source = """
def same[T](value: T, bank: Bank = None) -> T:
    return value

@app.job("work")
async def work[T](ctx: StrictContext, value: T) -> T:
    return await ctx.step("same", same, value)
"""
        assert run(source, value=7)[0].output_value == 7

    def test_a_type_parameter_hides_a_global_of_its_name(run):
        source = """
T = Decimal

@traced
def same[T](value: T) -> list[T]:
    return [value]

@app.job("work")
async def work[T](ctx: StrictContext, value: T):
    seen.extend([value, *await ctx.step("same", same, value)])
"""
        assert run(source, value="1.5")[1] == ["1.5", "1.5"]

    def test_a_lambda_in_a_hint_sees_a_type_parameter(run):
        source = """
@app.job("work")
async def work[T](value: Annotated[T, (lambda: T)()]):
    return value
"""
        assert run(source, value=7)[0].output_value == 7


if sys.version_info >= (3, 13):  # earlier versions of `typing` can mix the two up

    def test_a_quoted_name_in_a_generic_hint_is_not_that_of_another_module(run):
        source = """
@app.job("work")
async def work[T](value: typing.Optional["Amount"]):
    seen.append(value)
"""
        assert run("Amount = Decimal" + source, value="1.5")[1] == [Decimal("1.5")]
        assert run("Amount = str" + source, value="1.5")[1] == ["1.5"]


if sys.version_info < (3, 14):  # later versions of `typing` do not remember what a quoted name meant

    def test_an_imported_alias_keeps_the_quoted_name_that_its_module_has_read(run):
        source = """
prices = {"Price": Decimal, "typing": typing}
exec("Prices = typing.List['Price']\\ndef total(prices: Prices): ...", prices)
typing.get_type_hints(prices["total"])
Prices, Price = prices["Prices"], str

@app.job("work")
async def work(value: Prices):
    seen.extend(value)
"""
        assert run(source, value=["1.5"])[1] == [Decimal("1.5")]
