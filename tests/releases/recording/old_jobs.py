"""How `0.11.0/old_jobs` was made: release 0.11.0 leaves jobs half done whose steps use a `JobContext`.

Only that release can run this module. `tests/releases/ported.py` has the same handlers as they are today.
Each job has its type as its key.
"""

import asyncio
import os
import subprocess
import sys
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from tests.releases.recording.installation import check_log, dump_postgres, save

from tidelog import App, CallFailed, GiveUp, JobContext, Retry, SignalTimeout, TryAgain
from tidelog.encryption import Encryption, Keys
from tidelog_postgres.embedded import EmbeddedPostgres

FAR_FUTURE = datetime(2200, 1, 1, tzinfo=UTC)
DECADES = 30 * 365 * 86_400

app = App(name="old", encryption=Encryption(Keys({"first": bytes(range(32))}, current="first")))
SCENES = []
failed = set()


class Declined(Exception):
    pass


def scene(handler, *names):
    SCENES.extend(app.job(name, queue="old")(handler) for name in names or [handler.__name__])


def work() -> str:
    return "old"


def decline() -> str:
    raise Declined("no funds at https://ann:hunter2@bank.example")


def decline_once(key: str) -> str:
    if key not in failed:
        failed.add(key)
        decline()
    return "old"


async def hang() -> str:
    await asyncio.Event().wait()


@app.job("child", queue="children", retry=Retry(1))
async def child(caller: str, what: str) -> str:  # noqa: ARG001  the ported handler uses them
    raise GiveUp("no seat is left")


@app.job("child-once", queue="children", retry=Retry(1))
async def child_once(caller: str, what: str) -> str:  # noqa: ARG001
    return decline_once(caller)


@app.job("slow-child", queue="children")
async def slow_child(ctx: JobContext) -> str:
    return await go(ctx)


async def go(ctx):
    await ctx.wait_for("go", timeout=DECADES)
    return await ctx.step("last", work)


async def steps(ctx: JobContext):
    await ctx.step("first", work)
    await ctx.sleep("nap", 0.01)
    await asyncio.gather(ctx.step("left", work), ctx.step("right", work))
    await go(ctx)


scene(steps, "steps", "unported", "inserted", "guarded")


async def only_a_wait(ctx: JobContext):
    await go(ctx)


scene(only_a_wait, "only_a_wait", "unported_wait")


@scene
def plain(ctx: JobContext):
    ctx.save_cursor(7)
    with suppress(Declined):
        ctx.step_blocking("card", decline)
    ctx.call_blocking("voucher", slow_child.job(), key="voucher")


@scene
async def passed_race(ctx: JobContext):
    tasks = [asyncio.create_task(each) for each in (ctx.sleep("soon", 0.01), ctx.sleep("late", FAR_FUTURE))]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    tasks[1].cancel()
    await ctx.step("first", work)
    await go(ctx)


async def fallback(ctx: JobContext):
    try:
        await ctx.step("card", decline)
    except Declined:
        await ctx.step("invoice", work)
    await go(ctx)


scene(fallback, "fallback", "uncaught_now")


@scene
async def fallback_waits(ctx: JobContext):
    try:
        await ctx.step("card", decline)
    except Declined:
        await go(ctx)


@scene
async def call_fallback(ctx: JobContext):
    with suppress(Declined):
        await ctx.step("card", decline)
    try:
        await ctx.call("flight", child.job(ctx.job_id, "flight"))
    except CallFailed:
        await ctx.step("train", work)
    await go(ctx)


@scene
async def timed_out(ctx: JobContext):
    try:
        await asyncio.wait_for(ctx.step("bank", hang), 0.2)
    except TimeoutError:
        await ctx.step("invoice", work)
    await go(ctx)


@scene
async def side_by_side(ctx: JobContext):
    await asyncio.gather(ctx.step("card", decline), ctx.step("first", work), return_exceptions=True)
    await go(ctx)


@scene
async def loop_succeeded(ctx: JobContext):
    for number in range(3):
        try:
            await ctx.step("card", decline_once, ctx.job_id)
            break
        except Declined:
            await ctx.sleep(f"pause-{number}", 0.01)
    await go(ctx)


@scene
async def loop_exhausted(ctx: JobContext):
    for number in range(3):
        with suppress(Declined):
            return await ctx.step("card", decline)
        if number < 2:
            await ctx.sleep(f"pause-{number}", 0.01)
    await ctx.step("invoice", work)
    return await go(ctx)


async def in_a_pause(ctx: JobContext):
    for number in range(3):
        with suppress(Declined):
            return await ctx.step("card", decline)
        await ctx.sleep(f"pause-{number}", FAR_FUTURE)
    return await ctx.step("invoice", work)


scene(in_a_pause, "in_a_pause", "pause_removed", "pause_then_cancel")


@scene
async def withdrawn(ctx: JobContext):
    try:
        await ctx.step("card", decline)
    except Declined as error:
        await ctx.step("apology", work)
        raise TryAgain("declined", at=FAR_FUTURE) from error


@scene
async def withdrawn_dead(ctx: JobContext):
    try:
        await ctx.step("card", decline)
    except Declined as error:
        await ctx.step("apology", work)
        raise GiveUp("declined") from error


@scene
async def failed_call(ctx: JobContext):
    await ctx.call("flight", child.job(ctx.job_id, "flight"))


async def withdrawn_call(ctx: JobContext):
    try:
        await ctx.call("flight", child_once.job(ctx.job_id, "flight"))
    except CallFailed:
        await ctx.step("apology", work)
        raise
    await go(ctx)


scene(withdrawn_call, "withdrawn_call", "repaired_call")


@scene
async def newsletter(ctx: JobContext):
    for number in range(4):
        with suppress(Declined):
            await ctx.step(f"mail-{number}", decline if number == 1 else work)
    raise GiveUp("a mail has failed")


@scene
async def cancelled_wait(ctx: JobContext):
    with suppress(TimeoutError, SignalTimeout):
        await asyncio.wait_for(asyncio.gather(ctx.wait_for("ok", timeout=DECADES), hang()), 0.2)
    await ctx.step("first", work)
    await go(ctx)


@scene
async def lost_race(ctx: JobContext):
    tasks = [asyncio.create_task(each) for each in (ctx.step("bank", hang), asyncio.sleep(0.2))]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    tasks[0].cancel()
    await asyncio.wait(tasks)
    await ctx.step("invoice", work)
    await go(ctx)


@scene
async def cancelled_call(ctx: JobContext):
    with suppress(TimeoutError):
        async with asyncio.timeout(0.5):
            await asyncio.gather(ctx.call("flight", "unserved", queue="nowhere"), hang())
    await ctx.step("train", work)
    await go(ctx)


async def leave_half_done():
    async def has_settled(job_id):
        job = await client.get(job_id)
        waits = job.state == "Scheduled" and (job.wait or job.due_time > job.enqueued_at + 10**12)
        return job.state.is_terminal or (waits and not (job.wait and job.wait.name in passing))

    passing = {"nap", "soon"}
    async with app.client() as client, asyncio.timeout(120):
        job_ids = [await client.enqueue(each.job(), key=each.wire_name, timeout=60) for each in SCENES]
        await client.wait("old/repaired_call", 60)
        await client.requeue("old/repaired_call")
        await asyncio.sleep(10)  # the short pauses of the loops look like any other wait
        for job_id in job_ids:
            assert await has_settled(job_id), await client.get(job_id)
            job = await client.get(job_id)
            names = [step.name for step in await client.steps(job_id)]
            print(job_id, job.state, job.wait and job.wait.name, names)  # noqa: T201


def main(target):
    os.environ["TIDELOG_PARTITIONS"] = "1"
    server = EmbeddedPostgres.start_blocking(Path(".tidelog/postgres").resolve())
    try:
        tidelog = [sys.executable, "-m", "tests.releases.recording.anonymous"]
        subprocess.run([*tidelog, "init"], check=True)
        process = subprocess.Popen([*tidelog, "up", "tests.releases.recording.old_jobs:app", "--no-monitor"])
        try:
            asyncio.run(leave_half_done())
        finally:
            process.terminate()
            process.wait(60)
        asyncio.run(check_log(server.dsn))
        save(target / "postgres.sql.gz", dump_postgres(server.dsn))
    finally:
        server.stop_blocking()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
