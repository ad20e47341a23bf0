"""An application with what came with 0.11.0: jobs that a failure keeps for its repair, and kept members.

Its two queues are in different partitions. The jobs that ask for it fail until a file `repaired` exists.
"""

from tests.releases.travel import is_repaired

from tidelog import App, GiveUp, JobContext

QUEUES = ("kitchen", "pantry")

app = App(name="kitchen")


@app.job("fetch", queue="pantry")
async def fetch(item: str) -> str:
    return item


@app.job("mix", queue="kitchen")
async def mix(ctx: JobContext, parents: list[str], fails: bool = False) -> str:
    if fails and not is_repaired():
        raise GiveUp("the mixer is broken")
    return " and ".join([await ctx.dependency_output(parent) for parent in parents])


@app.job("serve", queue="kitchen")
async def serve(ctx: JobContext) -> list[str]:
    if not is_repaired():
        raise GiveUp("no plate is left")
    return sorted([member.output_value async for member in ctx.members()])
