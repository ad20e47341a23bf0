"""Strict handlers for the tests and the pictures of a job's page. A file `down-NAME` takes a service down."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from tidelog import App, CallFailed, GiveUp, Retry, Step, StepFailed, StrictContext

app = App()
LATER = Retry(10, delays=[1, 2, 900])


def check(service: str) -> None:
    if Path(f"down-{service}").exists():
        raise ConnectionError(f"the {service} is offline")


async def work(seconds: float, value: str, service: str = "nothing") -> str:
    await asyncio.sleep(seconds)
    check(service)
    return value


@app.job("quote", queue="carriers")
async def quote(seconds: float) -> int:
    await asyncio.sleep(seconds)
    return 7


@app.job("pack", queue="carriers", retry=Retry(1))
async def pack(item: str, seconds: float = 0) -> str:
    if item == "anvil":
        raise GiveUp("no box is strong enough")
    return await work(seconds, f"box with {item}", "packer")


@app.job("book-trip", queue="trips", retry=LATER)
async def book_trip(ctx: StrictContext) -> str:
    await ctx.step("reserve-flight", work, 0.8, "LH 400")
    try:
        await ctx.step("charge-card", work, 1.2, "receipt 17")
        return await ctx.step("book-hotel", work, 0.4, "room 12", "hotel")
    except StepFailed:
        await ctx.step("refund-card", work, 0.3, "refunded")
        raise


@app.job("fulfil", queue="orders")
async def fulfil(ctx: StrictContext, order: int) -> str:
    await ctx.step("reserve", work, 0.7, "shelf 4")
    await ctx.race(
        "carrier",
        road=ctx.call("quote-road", quote.job(1.0)),
        rail=ctx.call("quote-rail", quote.job(600)),
        late=ctx.sleep("too-late", 300),
    )
    await ctx.step("ask", work, 0.4, f"Please approve order {order}.")
    if not await ctx.wait_for("approval", bool, timeout=timedelta(days=3)):
        raise GiveUp("the order was not approved")
    return await ctx.step("ship", work, 0, "parcel 9")


@app.job("pack-all", queue="orders")
async def pack_all(ctx: StrictContext, count: int) -> int:
    async def one(number: int) -> bool:
        job = pack.job("anvil" if number == count // 3 else "cup", 600 if number >= count - 8 else 0.05)
        try:
            return bool(await ctx.call(f"pack-{number}", job))
        except CallFailed:
            return False

    await ctx.step("list-items", work, 0.5, f"{count} items")
    return sum(await ctx.gather(*map(one, range(count)), limit=20))


@app.job("count", queue="orders")
async def count_to(ctx: StrictContext, count: int) -> None:
    for number in range(count):
        await ctx.step(f"row-{number}", work, 0, "x" * 100)


@app.job("slow", queue="orders")
async def slow(ctx: StrictContext, name: str) -> str:
    async def until_released() -> str:
        while not await asyncio.to_thread(Path("released").exists):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        return "<b>secret value</b>"

    async def login() -> None:
        raise PermissionError("<i>refused</i> for password=hunter2")

    with suppress(StepFailed):
        await ctx.step(Step("caught", retry=Retry(1)), int, "a private word")
    value = await ctx.step(name, until_released)
    await ctx.step(Step("login", retry=Retry(2, delays=[900])), login)
    return value


@app.job("raffle", queue="orders")
async def raffle(ctx: StrictContext) -> None:
    await ctx.step("draw", lambda: {"winner": "ann@example.org", "cancelled": ["bob@example.org"]})
