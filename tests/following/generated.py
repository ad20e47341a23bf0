"""A strict handler whose shape and faults follow from a seed. Its output is what followers must show."""

import asyncio
from collections import Counter
from contextlib import suppress
from random import Random

from tidelog import GiveUp, Retry, Snooze, Step, StepFailed, StrictContext, TryAgain

# ruff: noqa: C901, S311


def declare(app, tick):
    tries = Counter()

    async def speak(ctx, seed: int, name: str, fault: str = "") -> dict[str, list[str]]:
        tries[seed, name] += 1
        number = tries[seed, name]
        random = Random(f"{seed} {name} {number}")
        words = [f"{name}/{number}/{index}" for index in range(random.choice([0, 1, 3, 5]))]
        for word in words:
            if random.random() < 0.2:
                await asyncio.to_thread(ctx.emit, word)
            else:
                ctx.emit(word)
            await asyncio.sleep(random.choice([0, tick]))
        if fault := fault or (number < 3 and random.choice(["", "", "now", "later", "snooze"])):
            asyncio.get_running_loop().call_later(tick, ctx.emit, "late")
        match fault:
            case "now":
                raise TryAgain(delay=0)
            case "later":
                raise TryAgain(delay=2 * tick)
            case "snooze":
                raise Snooze(tick)
            case "final":
                raise GiveUp("no model")
        return {name: words} if words else {}

    @app.job("generated", emits=str, retry=Retry(20))
    async def generated(ctx: StrictContext, seed: int) -> dict[str, list[str]]:
        random, shown = Random(seed), {}

        def step(name, fault=""):
            return ctx.step(Step(name), speak, ctx, seed, name, fault)

        for number in range(4):
            match random.choice(["step", "gather", "race", "fallback", "sleep"]) if number else "step":
                case "step":
                    shown |= await step(f"s{number}")
                case "gather":
                    for each in await ctx.gather(step(f"a{number}"), step(f"b{number}")):
                        shown |= each
                case "race":
                    shown |= (await ctx.race(f"r{number}", a=step(f"a{number}"), b=step(f"b{number}")))[1]
                case "fallback":
                    with suppress(StepFailed):
                        await step(f"a{number}", "final")
                    shown |= await step(f"b{number}")
                case "sleep":
                    await ctx.sleep(f"z{number}", tick)
        if seed % 3 == 0 and tries[seed] == 0:
            tries[seed] += 1
            raise GiveUp("requeue me")
        return shown

    return generated
