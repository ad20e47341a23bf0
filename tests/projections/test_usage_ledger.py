"""Real roles on both logs: usage equals the handlers' own ledger, through outages, takeovers and rebuilds."""

import asyncio
import random
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from datetime import UTC, datetime

import pytest
from tests.at_work import BOUND
from tests.one_process import OnRealLog
from tests.projections.tables import Tables
from tests.projections.test_usage import is_level, usage_untouched
from tests.providers.waiting import until

from tidelog import App, JobContext, Retry, Snooze
from tidelog.client.freshness import Writes
from tidelog.log.address import open_log
from tidelog.roles.projector import rebuild
from tidelog_projections.projection import Projection

TYPES = {"render": "reports", "export": "reports", "send": "mail"}
TENANTS = ("acme", "globex", "zenith", "")
ATTEMPTS = 3
OUTAGE_SECONDS = 1.5
COUNTS = ("jobs", "succeeded", "failed", "cancelled", "attempts", "failed_attempts")
STORED = f"""
SELECT queue, wire_name, concurrency_key, sum(work_seconds)::float8,
    {", ".join(f"sum({name})" for name in COUNTS)}
FROM {{}} GROUP BY 1, 2, 3
"""  # noqa: S608


class Shop(OnRealLog):
    """An installation whose roles can be stopped, and whose producers and handlers keep a ledger."""

    def __init__(self, log: str, postgres: str, seed: int) -> None:
        super().__init__(log, postgres)
        self.choose = random.Random(seed)  # noqa: S311
        self.ledger: defaultdict[tuple[str, str, str], Counter[str]] = defaultdict(Counter)
        self.job_ids: list[str] = []
        self.busy = 0
        self.may_finish = asyncio.Event()
        self.may_finish.set()
        self.held_up_seconds = 0.0
        """How long finished attempts have waited for an engine, at least."""
        self.roles: dict[str, tuple[AsyncExitStack, asyncio.Task[None]]] = {}
        self.app = App(self.settings)
        for name, queue in TYPES.items():
            self.app.job(name, queue=queue, retry=Retry(max_attempts=ATTEMPTS, delays=[0.01]))(
                self._handler(name)
            )

    def _handler(self, name: str):
        runs: Counter[str] = Counter()

        async def handle(ctx: JobContext, seconds: float, outcomes: list[str]) -> None:
            row, began = self.ledger[TYPES[name], name, ctx.concurrency_key or ""], time.monotonic()
            outcome = outcomes[runs[ctx.job_id]]
            runs[ctx.job_id] += 1
            self.busy += 1
            await asyncio.sleep(seconds)
            await self.may_finish.wait()
            self.busy -= 1
            row.update(attempts=1, work=time.monotonic() - began)
            if outcome == "snooze":
                raise Snooze(0.01)
            if outcome == "fail":
                row.update(
                    failed_attempts=1, failed=int(outcomes[: runs[ctx.job_id]].count("fail") == ATTEMPTS)
                )
                raise ValueError(outcome)
            row["succeeded"] += 1

        return handle

    async def enqueue_some(self) -> None:
        for _ in range(self.choose.randint(6, 12)):
            name, tenant = self.choose.choice(list(TYPES)), self.choose.choice(TENANTS)
            outcomes = self.choose.choices(["fail", "fail", "snooze"], k=self.choose.choice([0, 0, 1, 4]))
            payload = {"seconds": self.choose.uniform(0, 0.05), "outcomes": [*outcomes, "succeed"]}
            is_cancelled = self.choose.random() < 0.1
            job_id = await self.client.enqueue(
                name,
                payload,
                concurrency_key=tenant or None,
                delay=3_600 if is_cancelled else None,
                timeout=BOUND,
            )
            if is_cancelled:
                await self.client.cancel(job_id, timeout=BOUND)
            self.ledger[TYPES[name], name, tenant].update(jobs=1, cancelled=int(is_cancelled))
            self.job_ids.append(job_id)

    async def start(self, role: str) -> None:
        stack = AsyncExitStack()
        self.roles[role] = stack, await stack.enter_async_context(getattr(self, role)())

    async def stop(self, role: str, *, abruptly: bool = False) -> None:
        stack, task = self.roles.pop(role)
        if abruptly:
            task.cancel()
        await stack.aclose()

    async def settle(self) -> None:
        for job_id in self.job_ids:
            await self.client.wait(job_id, timeout=2 * BOUND)
        await self.client.reads.showing(Writes.ALL_DECIDED, None, BOUND)

    # The troubles

    async def outage(self) -> None:
        """Handlers finish while no engine runs."""
        self.may_finish.clear()
        await self.enqueue_some()
        await until(lambda: self.busy, BOUND)
        await self.stop("engine", abruptly=self.choose.random() < 0.5)
        self.held_up_seconds += self.busy * OUTAGE_SECONDS
        self.may_finish.set()
        await asyncio.sleep(OUTAGE_SECONDS)
        await self.start("engine")

    async def takeover(self) -> None:
        old, _ = self.roles["engine"]
        await self.start("engine")
        await self.enqueue_some()
        await old.aclose()

    async def projector_crash(self) -> None:
        await self.enqueue_some()
        await self.stop("projector", abruptly=True)
        await self.enqueue_some()
        await self.start("projector")

    async def rollback(self) -> None:
        """The tables of jobs get ahead of usage, as with a projector of the release before."""
        await self.stop("projector")
        async with Tables.of(self.settings.postgres) as tables, usage_untouched(tables), self.projector():
            await self.enqueue_some()
            await self.settle()
        await self.start("projector")

    async def rebuild(self) -> None:
        await asyncio.gather(self.enqueue_some(), rebuild(self.log, self.topics, self.projection))


@pytest.fixture
def installed_schemas():
    return ["log", "tables"]


@pytest.mark.system
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in (2, 3))])
async def test_usage_equals_the_ledger_of_the_handlers(log_address, postgres_dsn, seed) -> None:
    shop = Shop(log_address, postgres_dsn, seed)
    since = datetime.now(UTC)
    async with (
        await open_log(log_address) as shop.log,
        await Projection.connect(postgres_dsn, migrate=True) as shop.projection,
        Tables.of(postgres_dsn) as tables,
    ):
        await shop.log.create_topics(shop.topics.specs(3, 1))
        try:
            await shop.start("engine")
            await shop.start("projector")
            async with shop.worker(), shop.app.client() as shop.client:
                troubles = [shop.outage, shop.takeover, shop.projector_crash, shop.rollback, shop.rebuild]
                shop.choose.shuffle(troubles)
                for trouble in troubles:
                    await shop.enqueue_some()
                    await trouble()
                await shop.settle()
                await until(lambda: is_level(shop.projection), BOUND)
                totals = [each async for each in shop.client.key_usage(since=since)]
        finally:
            for role in list(shop.roles):
                await shop.stop(role)

        stored = await tables.tuples(STORED.format("usage_by_hour"))
        assert {row[:3]: row[4:] for row in stored} == {
            name: tuple(row[count] for count in COUNTS) for name, row in shop.ledger.items()
        }
        # The worker's clock runs a little longer than the handler's, but never during an outage.
        surplus = [row[3] - shop.ledger[row[:3]]["work"] for row in stored]
        assert min(surplus) > -0.001
        assert sum(surplus) < shop.held_up_seconds / 2
        assert sum(each.work_seconds for each in totals) == pytest.approx(sum(row[3] for row in stored))
        assert sorted(await tables.tuples(STORED.format("usage_by_day"))) == sorted(stored)
        assert await tables.tuples("SELECT DISTINCT isempty(gaps) FROM usage_coverage") == [(True,)]

        hours = await tables.tuples("SELECT t::text FROM usage_by_hour t ORDER BY 1")
        await tables.rows("DELETE FROM usage_by_hour")
        await rebuild(shop.log, shop.topics, shop.projection)
        assert await tables.tuples("SELECT t::text FROM usage_by_hour t ORDER BY 1") == hours
