"""What mypy and pyright make of the public types in a user's program, both in their strict modes."""

from pathlib import Path

import pytest
from tests.type_checkers import Checker, mypy, pyright

CALLS = """
from collections.abc import Awaitable
from typing import Any, assert_type

from tidelog import App, Client, JobContext, JobRequest, Retry, Step, StrictContext
from tidelog.testing import Harness

app = App()

@app.job("count")
async def count() -> int:
    return 1

@app.job("greet")
def greet() -> str:
    return "hello"

def mixed() -> list[JobRequest]:
    jobs = [count.job()]
    jobs.append(greet.job())
    job = greet.job()
    job = count.job()
    jobs.append(job)
    return jobs

def annotated() -> list[JobRequest[str]]:
    right: JobRequest[Awaitable[int]] = count.job()
    wrong: JobRequest[int] = greet.job()  # type: ignore[assignment]
    print(right, wrong)
    jobs = [greet.job()]
    return jobs

async def calls(ctx: StrictContext, typed: JobRequest[str], bare: JobRequest) -> None:
    job = count.job()
    assert_type(await ctx.call("a", job), int)
    assert_type(await ctx.call("b", greet.job()), str)
    assert_type(await ctx.call("c", typed), str)
    assert_type(await ctx.call("d", bare), Any)
    assert_type(ctx.call_blocking("e", count.job()), int)
    assert_type(ctx.call_blocking("f", greet.job()), str)

async def no_steps(ctx: JobContext) -> list[object]:
    return [
        ctx.step,  # type: ignore[attr-defined]
        ctx.step_blocking,  # type: ignore[attr-defined]
        ctx.sleep,  # type: ignore[attr-defined]
        ctx.sleep_blocking,  # type: ignore[attr-defined]
        ctx.wait_for,  # type: ignore[attr-defined]
        ctx.wait_for_blocking,  # type: ignore[attr-defined]
        ctx.call,  # type: ignore[attr-defined]
        ctx.call_blocking,  # type: ignore[attr-defined]
    ]

async def results(client: Client, harness: Harness) -> None:
    assert_type(await client.call(count.job()), int)
    assert_type(await client.result("q/a", greet), str)
    assert_type(await client.result("q/a"), Any)
    assert_type(await harness.call(greet.job()), str)
    assert_type(app.sync_client().call(greet.job(), key="a"), str)
    assert_type(app.sync_client().result("q/a", count), int)

def stricter(base: Retry) -> Retry:
    return Retry(give_up_on=(*base.give_up_on, OSError))

@app.job("strict", version=2)
async def strict(ctx: StrictContext[bytes], order: int) -> None:
    assert_type(ctx.state, bytes)
    assert_type(await ctx.step(Step("a", timeout=1), count), int)
    both = await ctx.gather(ctx.call("b", count.job(), timeout=1), ctx.step("c", greet))
    assert_type(both, tuple[int, str])
    assert_type(await ctx.gather(*(ctx.call(n, count.job()) for n in "de"), limit=2), tuple[int, ...])
    race = await ctx.race("f", signal=ctx.wait_for("g", int, timeout=9), late=ctx.sleep("h", 1))
    assert_type(race, tuple[str, int | None])
    strict.job(order=1)
    strict.job(order="1")  # type: ignore[arg-type]
"""

HANDLERS = """
import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import wraps
from typing import Any, Literal, ParamSpec, TypeVar, assert_type

from tidelog import App, Client, JobContext, StrictContext, SyncClient
from tidelog.testing import Harness, SyncHarness

app = App()
P = ParamSpec("P")
T = TypeVar("T")

@dataclass
class Payment:
    amount: int

def unchanged(function: Callable[P, T]) -> Callable[P, T]:
    @wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        return function(*args, **kwargs)
    return wrapper

def as_awaitable(function: Callable[P, Awaitable[T]]) -> Callable[P, Awaitable[T]]:
    @wraps(function)
    async def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        return await function(*args, **kwargs)
    return wrapper

def as_coroutine(function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    @wraps(function)
    async def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        return await function(*args, **kwargs)
    return wrapper

@app.job("pay")
async def pay(order: int) -> Payment:
    return Payment(order)

@app.job("pack")
def pack(order: int) -> str:
    return str(order)

async def direct_calls() -> None:
    assert_type(await asyncio.create_task(pay(1)), Payment)
    assert_type(pack(1), str)

async def wire_names(client: Client, sync: SyncClient, h: Harness, sync_h: SyncHarness) -> None:
    assert_type(await client.call("pay", {"order": 1}), Any)
    assert_type(sync.call("pay", {"order": 1}), Any)
    assert_type(await h.call("pay", {"order": 1}), Any)
    assert_type(sync_h.call("pay", {"order": 1}), Any)
    assert_type(sync_h.result("q/a"), Any)

def misspelt(sync: SyncClient, sync_h: SyncHarness) -> None:
    sync.call(pay.job(1)).amuont  # type: ignore[attr-defined]
    sync_h.call(pay.job(1)).amuont  # type: ignore[attr-defined]
"""

USES = """
@app.job("{name}")
{head} {name}({context}order: int) -> {result}:
    raise NotImplementedError

async def use_{name}(
    client: Client, sync: SyncClient, h: Harness, sync_h: SyncHarness, strict: StrictContext
) -> None:
    assert_type(await client.call({name}.job(1)), {result})
    assert_type(sync.call({name}.job(1), timeout=1), {result})
    assert_type(await h.call({name}.job(1)), {result})
    assert_type(sync_h.call({name}.job(1), key="a"), {result})
    assert_type(await client.result("q/a", {name}), {result})
    assert_type(sync.result("q/a", {name}), {result})
    assert_type(await h.result("q/a", {name}), {result})
    assert_type(sync_h.result("q/a", {name}), {result})
    assert_type(await strict.call("a", {name}.job(1)), {result})
    assert_type(await strict.call("c", {name}.job(order=1)), {result})
    assert_type(strict.call_blocking("d", {name}.job(1)), {result})
    both = await strict.gather(strict.call("e", {name}.job(1)), strict.call("f", pack.job(1)))
    assert_type(both, tuple[{result}, str])
    many = await strict.gather(*[strict.call(name, {name}.job(1)) for name in "gh"])
    assert_type(many, tuple[{result}, ...])
    first, _ = await asyncio.gather(client.call({name}.job(1)), client.call(pack.job(1)))
    assert_type(first, {result})
    {name}.job("1")  # type: ignore[arg-type]
"""

HEADS = ["def", "async def", "@unchanged\ndef", "@unchanged\nasync def", "@as_awaitable\nasync def"]
CONTEXTS = ["ctx: JobContext, ", "ctx: JobContext[bytes], ", "ctx: StrictContext, "]
RESULTS = ["None", "list[Payment]", "Payment | None", "tuple[int, str]", "object"]
KINDS = [
    *((head, context, "Payment") for head in HEADS for context in ["", *CONTEXTS]),
    *((head, "", result) for head in ("def", "async def") for result in RESULTS),
    ("async def", "", 'Literal["paid", "open"]'),
    ("async def", "", "Any"),
]
FURTHER_KINDS = {
    # Pyright widens this result to `str` in `result`.
    mypy: [("def", "", 'Literal["paid", "open"]')],
    # Mypy gives `Any` if several overloads fit an argument whose type contains an `Any`.
    pyright: [
        ("def", "", "Any"),
        ("def", "", "dict[str, Any]"),
        ("async def", "", "dict[str, Any]"),
        *(("@as_coroutine\nasync def", context, "Payment") for context in ["", *CONTEXTS]),
    ],
}


def program_with(kinds: list[tuple[str, str, str]]) -> str:
    """A handler of each kind, and every way to get its result."""
    uses = [
        USES.format(name=f"job_{number}", head=head, context=context, result=result)
        for number, (head, context, result) in enumerate(kinds)
    ]
    return HANDLERS + "".join(uses)


EARLIER_ANNOTATIONS = """
from collections.abc import Awaitable, Coroutine
from typing import Any, ParamSpec, TypeVar, assert_type

from tidelog import App, Client, JobRequest, ObserverContext, Transition
from tidelog.handler.definitions import JobDefinition
from tidelog_events.transitions import QueuePaused

app = App()
P = ParamSpec("P")
T = TypeVar("T")

@app.job("count")
async def count(start: int) -> int:
    return start

@app.job("greet")
def greet() -> str:
    return "hello"

PLAIN: list[JobDefinition[..., ..., str]] = [greet]
AWAITED: list[JobDefinition[..., [int], Awaitable[int]]] = [count]
MIXED: list[JobDefinition[Any, Any, object]] = [count, greet]
REQUESTS: list[JobRequest[Awaitable[int]]] = [count.job(1)]
COROUTINES: list[JobRequest[Coroutine[Any, Any, int]]] = [count.job(1)]

async def run(
    client: Client, job: JobDefinition[..., P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs
) -> T:
    return await client.call(job.job(*args, **kwargs))

async def results(client: Client) -> None:
    assert_type(await client.call(PLAIN[0].job()), str)
    assert_type(await client.call(AWAITED[0].job(1)), int)
    assert_type(await client.call(REQUESTS[0]), int)
    assert_type(await run(client, count, 1), int)

def observe(ctx: ObserverContext[bytes], other: Transition) -> Transition:
    if isinstance(ctx.transition, QueuePaused):
        print(ctx.transition.until)
    event = ctx.transition
    if ctx.is_redrive:
        event = other
    return event
"""

DECLARATIONS = """
from datetime import timedelta
from pathlib import Path
from typing import Any, assert_type

from tidelog import App, Client, JobContext, JobDefinition, ObserverContext, Settings, StrictContext, outbox
from tidelog.testing import WorkerSettings

app = App()

@app.job("count")
async def count(ctx: StrictContext, start: int) -> int:
    return start

@app.job("greet")
def greet(ctx: JobContext[bytes], *, name: str) -> str:
    return name

@app.chunk("square", size=2, wait=1)
def square(numbers: list[int]) -> list[int]:
    return numbers

REGISTRY: dict[str, JobDefinition] = {each.wire_name: each for each in (count, greet, square)}

async def start(client: Client, handler: JobDefinition, arguments: dict[str, object]) -> None:
    await client.enqueue(handler.job(**arguments))
    assert_type(await client.call(handler.job(1)), Any)
    assert_type(await client.result("q/a", handler), Any)
    await start(client, count, {})
    await start(client, print, {})  # type: ignore[arg-type]

def observe(ctx: ObserverContext) -> str:
    print(ctx.transition.jobid)  # type: ignore[union-attr]
    return ctx.transition.job_id

class Proxy:
    def __getattr__(self, item: str) -> Any: ...

def in_transaction(connection: Proxy) -> None:
    outbox.enqueue(connection, count.job(1))
    outbox.enqueue("postgresql://localhost/shop", count.job(1))  # type: ignore[call-overload]

def settings() -> float:
    Settings()
    Settings(postgres="postgresql://localhost/shop")
    Settings(retention_succeeded="1h", remember=timedelta(days=9), log_retention="forever")
    Settings(history="off", store=Path("store"), large_values_limit="1MiB", projection_delay="1s")
    Settings(outbox=["postgresql://localhost/shop"], monitor_hosts=["a"], kafka_sasl_extensions={"a": "b"})
    Settings(postgress="postgresql://localhost/shop")  # type: ignore[call-arg]
    Settings(partitions="many")  # type: ignore[arg-type]
    WorkerSettings(lease_seconds=timedelta(minutes=1), grace_seconds=5)
    Settings().remember.upper()  # type: ignore[union-attr]
    return Settings().remember
"""

SHARED_TYPES = """
from typing import Any, assert_type

from tidelog import App, Client, JobContext, StrictContext, job_type

app = App()

@job_type("typed.price", queue="prices", concurrency_key="{tenant}")
def price(tenant: str, copies: int = 1) -> int:
    raise NotImplementedError

@job_type("typed.greet")
async def greet(name: str) -> str:
    raise NotImplementedError

@app.handle(price)
async def find_price(ctx: JobContext, tenant: str, copies: int = 1) -> int:
    return copies

@app.handle(greet)
def say_hello(ctx: StrictContext, name: str) -> str:
    return name

async def produce(client: Client, ctx: StrictContext) -> None:
    assert_type(await client.call(price.job("acme", copies=2)), int)
    assert_type(await client.call(greet.job("Ann"), concurrency_key=False), str)
    assert_type(await client.result("prices/a", price), int)
    assert_type(await ctx.call("price", price.job("acme")), int)
    price.job(7)  # type: ignore[arg-type]
    price.job("acme", copys=2)  # type: ignore[call-arg]
    job_type("typed.other", priority="urgent")  # type: ignore[arg-type]

def fits(tenant: str, copies: int = 1) -> int:
    return copies

def other_argument(tenant: int, copies: int = 1) -> int:
    return copies

async def other_result(tenant: str, copies: int = 1) -> str:
    return tenant

def attach(untyped: Any) -> None:
    App().handle(untyped)(fits)
    App(job_types=[price, greet]).handle(price)(fits)
    app.handle(price)(other_argument)  # type: ignore[arg-type]
    app.handle(price)(other_result)  # type: ignore[arg-type]
"""

PROGRAMS = {
    "calls": CALLS,
    "shared_types": SHARED_TYPES,
    "earlier_annotations": EARLIER_ANNOTATIONS,
    "declarations": DECLARATIONS,
}


@pytest.mark.slow
@pytest.mark.parametrize("check", [mypy, pyright])
def test_a_checker_knows_the_public_types(check: Checker, tmp_path: Path) -> None:
    programs = PROGRAMS | {"handlers": program_with(KINDS + FURTHER_KINDS[check])}
    for name, program in programs.items():
        (tmp_path / f"{name}.py").write_text(program, encoding="utf-8")
    errors = [
        f"{each}\n{programs[each.file.stem].splitlines()[each.line - 1]}"
        for each in check(tmp_path, strict=True)
    ]
    assert not errors, "\n".join(errors)


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_annotations_run(name: str) -> None:
    exec(PROGRAMS[name], {"__name__": __name__})  # noqa: S102 - a program of this file
