"""An application whose one strict handler can be deployed again, and the effects of its steps."""

import asyncio
from contextlib import ExitStack
from functools import partial

from tidelog import App, Retry
from tidelog.roles.worker.runner.runner import Runner
from tidelog.testing import Harness

JOB = "default/a"


def let_workers_linger(patch):
    patch.setattr("tidelog.testing.worker.Runner", partial(Runner, may_linger=True))


class StrictShop(ExitStack):
    def __init__(self, **options):
        super().__init__()
        self.app = App(**options)
        self.effects = []
        self.broken = set()

        @self.app.job("child", queue="children", retry=Retry(1))
        async def child(what: str, seconds: float = 0) -> str:
            return await self.do(what, seconds)

        self.child = child

    async def do(self, what: str, seconds: float = 0) -> str:
        if seconds:
            await asyncio.sleep(seconds)
        return self.do_plain(what)

    def do_plain(self, what: str) -> str:
        if what in self.broken:
            self.effects.append(f"{what}!")
            raise ConnectionError(f"{what} is down")
        self.effects.append(what)
        return what

    async def start(self, handler, *, version=None, timeout=None, retry=None, **options):
        retry = retry or Retry(2, delays=[10])
        self.definition = self.app.job("work", retry=retry, version=version, timeout=timeout)(handler)
        self.h = Harness(self.app, **options)
        self.callback(self.h.close)
        await self.h.enqueue("work", key="a")
        await self.h.run_due()
        return self.h

    async def run(self, handler, **options):
        await self.start(handler, **options)
        return await self.finish()

    async def finish(self):
        await self.h.advance(3_600)
        return self.h.job(JOB)

    async def requeue(self, **options):
        await self.h.requeue(JOB, **options)
        return await self.finish()

    def deploy(self, handler, version=None, **options):
        vars(self.definition).update(vars(App().job("work", version=version, **options)(handler)))

    def children(self):
        return {job.payload_value["what"]: job.state for job in self.h.jobs(wire_name="child")}
