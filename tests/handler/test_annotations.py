"""Only the hints of arguments and results must be readable. Others may be written just for type checkers."""

from decimal import Decimal

import pytest
from pydantic import PydanticUserError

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
LAZY = {"future": "from __future__ import annotations", "lazy": ""}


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


def alias(name, value, *, is_generic=False):
    return f"\ntype {name}{'[T]' * is_generic} = {value}"


@pytest.mark.parametrize("context", ["JobContext", "StrictContext"])
@pytest.mark.parametrize("hint", ["Own", "Generic", "Generic[int]", "Generic[Bank]", "Annotated[Again, 1]"])
def test_the_hint_of_a_context_may_be_an_alias(run, context, hint):
    source = f"""
from tidelog import JobContext
{alias("Own", f"{context}[dict]")}
{alias("Generic", f"{context}[T]", is_generic=True)}
{alias("Again", "Annotated[Generic[int], 1]")}
{alias("Audit", "Seen")}
{alias("Amount", "Decimal")}

@app.observer("audit", types=["succeeded"])
async def audit(event, ctx: Audit):
    seen.append(type(ctx).__name__)

@app.job("other")
async def other(amount: Amount): ...

other.job(Decimal(1))

@app.job("work")
async def work(ctx: {hint}):
    return type(ctx).__name__
"""
    job, seen = run(source)
    assert (job.output_value, seen) == (context, ["ObserverContext"])


def test_an_alias_of_a_context_must_come_first_too(run):
    with pytest.raises(DefinitionError, match="must come first"):
        run(alias("Own", "StrictContext") + "\n@app.job('work')\ndef work(n: int, ctx: Own): ...")


def test_a_step_that_returns_self_returns_the_class_that_it_was_called_on(run):
    source = """
from typing import Self
from pydantic import BaseModel

class Order(BaseModel):
    @classmethod
    def load(cls) -> Self:
        return cls()

    @classmethod
    @traced
    def find(cls) -> Self | None:
        return cls()

    async def split(self) -> Annotated[list[Self], 1]:
        return [self]

class Rush(Order):
    fee: int = 5

@app.job("work")
async def work(ctx: StrictContext):
    found = []
    for cls in (Order, Rush):
        found.append(await ctx.step(f"load-{cls.__name__}", cls.load))
        found.append(await ctx.step(f"find-{cls.__name__}", functools.partial(cls.find)))
        found += await ctx.step(f"split-{cls.__name__}", cls().split)
    await ctx.sleep("replay", 3_000)
    return [type(each).__name__ for each in found]
"""
    assert run(source)[0].output_value == ["Order"] * 3 + ["Rush"] * 3


def test_an_alias_of_itself_is_refused(run):
    with pytest.raises(DefinitionError, match="'ctx'"):
        run("type Own = Own\n@app.job('work')\ndef work(ctx: Own): ...")


def test_an_alias_with_an_unknown_name_fails_at_the_first_enqueue(run):
    """The name may be defined further down, so the declaration cannot refuse it."""
    with pytest.raises(PydanticUserError, match="define `Bank`"):
        run("type Own = StrictContext[Bank]\n@app.job('work')\ndef work(ctx: Own): ...\nwork.job()")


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


def test_a_quoted_name_in_a_generic_hint_is_not_that_of_another_module(run):
    source = """
@app.job("work")
async def work[T](value: typing.Optional["Amount"]):
    seen.append(value)
"""
    assert run("Amount = Decimal" + source, value="1.5")[1] == [Decimal("1.5")]
    assert run("Amount = str" + source, value="1.5")[1] == ["1.5"]


@pytest.mark.parametrize("handler", ["functools.partial(charge, 1)", "Till()"])
def test_a_handler_whose_hints_would_be_lost_is_refused(run, handler):
    source = f"""
def charge(till: int, amount: Decimal): ...

class Till:
    def __call__(self, amount: Decimal): ...

app.job("work")({handler})
"""
    with pytest.raises(DefinitionError, match="Wrap it in a function"):
        run(source, amount="1.5")
