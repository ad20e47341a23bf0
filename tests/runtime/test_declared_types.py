"""Real processes on Postgres: every sender learns a declaration, through deploys and without the tables."""

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import dataclass

import psycopg
import pytest
from tests.cli.running import Installation
from tests.log_contents import contents_of
from tests.one_process import OnRealLog
from tests.providers.postgres import create_database, drop_database
from tests.providers.waiting import until, wait_until

from tidelog import App, InvalidCommand, JobContext, ReplyTimeout, Settings, SyncClient, job_type, outbox
from tidelog.encryption import Encryption, Keys
from tidelog.log.address import open_log
from tidelog.log.port import LogUnavailable
from tidelog.roles.worker.runner import attempt_codec
from tidelog_events.commands import Cancel
from tidelog_events.identity import JobId
from tidelog_events.replies import Result

SHOP = """\
from tidelog import App, JobContext, Retry, StrictContext
from tidelog.encryption import Encryption, Keys

old = App(name="vault")
new = App(name="vault", encryption=Encryption(Keys({"k": b"k" * 32})))
europe, asia = App(name="europe"), App(name="asia", encryption=new.encryption)
starter, shop = App(name="starter"), App(name="shop")

for app in old, new:
    app.job("store-card", queue="cards", concurrency_key="{tenant}")(lambda tenant, card: card)
for app in europe, asia:
    app.job("ship", queue=app.name, concurrency_key=app.name + "-{tenant}")(lambda tenant: tenant)


@shop.job("bill", queue="billing", key="bill-{tenant}", concurrency_key="{tenant}", tags=["a\\0b"])
def bill(tenant: str, note: str = "") -> str:
    return tenant


@starter.job("follow", queue="starts", retry=Retry(max_attempts=1))
def follow(ctx: JobContext, name: str, payload: dict) -> None:
    ctx.follow_up(name, payload)


@starter.job("call", queue="starts", retry=Retry(max_attempts=1))
async def call(ctx: StrictContext, name: str, payload: dict) -> str:
    return await ctx.call("child", name, payload)
"""
ENCRYPTION = Encryption(Keys({"k": b"k" * 32}))
REFUSALS = (InvalidCommand, psycopg.errors.InvalidParameterValue)


@dataclass
class Site:
    """`dsn` has the log and the tables, and `orders` only an outbox."""

    installation: Installation
    dsn: str
    orders: str

    def rows(self, query: str, *arguments: object, dsn: str | None = None) -> list[tuple]:
        with psycopg.connect(dsn or self.dsn) as connection:
            return connection.execute(query, arguments).fetchall()

    def until_declared(self, wire_name: str, **encrypted_by_application: bool) -> None:
        """Wait until the tables show all that the log has, and the outbox has these declarations."""
        self.installation.run("jobs")
        expected = {f"app {name}": each for name, each in encrypted_by_application.items()}

        def declared(dsn: str) -> dict[str, bool]:
            [(found,)] = self.rows("SELECT tidelog_log.declarations_of(%s, NULL)", wire_name, dsn=dsn)
            return {name: each.get("encrypted", False) for name, each in (found or {}).items()}

        wait_until(lambda: declared(self.dsn) == declared(self.orders) == expected)

    @contextmanager
    def worker(self, name: str, **settings: str) -> Iterator[None]:
        """A worker that has joined the roster, and leaves it at the end of the block."""

        def count() -> int:
            return self.rows("SELECT count(*) FROM tidelog.roster WHERE left_at IS NULL")[0][0]

        before = count()
        with self.installation.having(**settings).start("worker", f"shop:{name}") as process:
            wait_until(lambda: count() > before)
            yield
            before = count()
            process.stop()
        wait_until(lambda: count() < before)

    def app(self, *, has_tables: bool = True, **options) -> App:
        settings = Settings(
            log=self.dsn, postgres=self.dsn if has_tables else self.orders, large_values="postgres"
        )
        return App(settings, name="producer", **options)

    @contextmanager
    def client(self, **options) -> Iterator[SyncClient]:
        """A new process's client, which remembers no declaration."""
        client = self.app(**options).sync_client()
        try:
            yield client
        finally:
            client.close()

    def senders(self, wire_name: str, payload: dict, queue: str | None = None) -> list[Callable[[], str]]:
        """Each way in which an application without keys sends a job by name, and waits for no reply."""

        def send(*, has_tables: bool) -> str:
            with self.client(has_tables=has_tables) as client:
                return client.send(wire_name, payload, queue=queue)

        def in_outbox(dsn: str) -> str:
            with psycopg.connect(dsn) as connection:
                return outbox.enqueue(connection, wire_name, payload, queue=queue, app=self.app())

        def in_sql(dsn: str) -> str:
            query = "SELECT tidelog.enqueue(%s, %s::json, %s)"
            return self.rows(query, wire_name, json.dumps(payload), queue, dsn=dsn)[0][0]

        return [
            lambda: send(has_tables=True),
            lambda: send(has_tables=False),
            lambda: in_outbox(self.dsn),
            lambda: in_outbox(self.orders),
            lambda: in_sql(self.dsn),
            lambda: in_sql(self.orders),
        ]

    async def logged(self) -> bytes:
        return await contents_of(self.dsn) + await contents_of(self.orders)

    def succeeds(self, job_id: str) -> str | None:
        """Returns the job's concurrency key."""
        query = "SELECT concurrency_key FROM tidelog.jobs WHERE job_id = %s AND state = 'Succeeded'"
        return wait_until(lambda: self.rows(query, job_id))[0][0]


@pytest.fixture(scope="module")
def site(postgres_server: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("declared-types")
    (folder / "shop.py").write_text(SHOP, encoding="utf-8")
    with ExitStack() as stack:
        dsn, orders = (asyncio.run(create_database(postgres_server)) for _ in range(2))
        for each in dsn, orders:
            stack.callback(lambda each=each: asyncio.run(drop_database(postgres_server, each)))
        installation = Installation(folder).having(postgres=dsn, outbox=orders, large_values="postgres")
        assert installation.run("init").exit_code == installation.run("outbox", "init", orders).exit_code == 0
        for role in "engine", "projector":
            stack.enter_context(installation.start(role))
        yield Site(installation, dsn, orders)


def test_a_deploy_that_turns_encryption_on_and_its_abort(site: Site) -> None:
    def accepts_plain_text() -> None:
        site.until_declared("store-card", vault=False)
        job_ids = [send() for send in site.senders("store-card", {"tenant": "acme", "card": "known"})]
        assert {site.succeeds(job_id) for job_id in job_ids} == {"acme"}

    def refuses_plain_text() -> None:
        site.until_declared("store-card", vault=True)
        small = {"tenant": "acme", "card": "secret"}
        large = {"tenant": "acme", "card": "secret" * 20_000}
        for send in *site.senders("store-card", small), *site.senders("store-card", large)[:4]:
            with pytest.raises(REFUSALS, match="is encrypted"):
                send()

    with ExitStack() as new_workers:
        with site.worker("old"):
            with site.worker("new"):
                accepts_plain_text()
            accepts_plain_text()
            new_workers.enter_context(site.worker("new"))
        refuses_plain_text()
        with site.worker("old"):  # a stray worker
            refuses_plain_text()

        @job_type("store-card", queue="cards", concurrency_key="{tenant}")
        def store_card(tenant: str, card: str) -> str: ...

        job = store_card.job("acme", "secret")
        with site.client(has_tables=False) as client, pytest.raises(InvalidCommand, match="is encrypted"):
            client.send(job)
        with psycopg.connect(site.orders) as connection:
            with pytest.raises(InvalidCommand, match="is encrypted"):
                outbox.enqueue(connection, job, app=site.app())
            job_id = outbox.enqueue(connection, job, app=site.app(encryption=ENCRYPTION))
        assert site.succeeds(job_id) == "acme"
    logged = asyncio.run(site.logged())
    assert b"known" in logged
    assert b"secret" not in logged
    assert not site.rows("SELECT FROM tidelog.large_values WHERE position('secret' IN value) > 0")


def test_two_live_applications_with_one_wire_name(site: Site) -> None:
    payload = {"tenant": "acme"}
    with site.worker("europe"), site.worker("asia"):
        site.until_declared("ship", europe=False, asia=True)
        for send in site.senders("ship", payload):
            with pytest.raises(REFUSALS, match="is declared differently"):
                send()
        for send in site.senders("ship", payload, "asia"):
            with pytest.raises(REFUSALS, match="is encrypted"):
                send()
        job_ids = [send() for send in site.senders("ship", payload, "europe")]
        assert {site.succeeds(job_id) for job_id in job_ids} == {"europe-acme"}
        with site.client(has_tables=False, encryption=ENCRYPTION) as client:
            assert site.succeeds(client.send("ship", payload, queue="asia")) == "asia-acme"
    assert site.installation.run("retire", "asia").exit_code == 0
    site.until_declared("ship", europe=False)
    assert all(send().startswith("europe/") for send in site.senders("ship", payload))


def test_follow_ups_calls_and_large_jobs_get_a_declaration_without_the_tables(site: Site) -> None:
    """A tag of the declaration has the character NUL, which `jsonb` refuses."""
    with site.worker("shop"), site.worker("starter", log=site.dsn, postgres=site.orders):
        site.until_declared("bill", shop=False)
        with site.client() as client:
            for start in "follow", "call":
                client.enqueue(start, {"name": "bill", "payload": {"tenant": start}})
        for tenant, dsn in ("near", site.dsn), ("far", site.orders):
            with psycopg.connect(dsn) as connection:
                large = {"tenant": tenant, "note": "x" * 70_000}
                assert outbox.enqueue(connection, "bill", large, app=site.app()) == f"billing/bill-{tenant}"
            site.rows("SELECT tidelog.enqueue('bill', %s::json)", f'{{"tenant": "sql-{tenant}"}}', dsn=dsn)
        for tenant in "follow", "call", "near", "far", "sql-near", "sql-far":
            assert site.succeeds(f"billing/bill-{tenant}") == tenant
    assert site.rows("SELECT count(*) FROM tidelog.large_values") == [(2,)]


async def test_a_sender_that_can_ask_nobody_sends_only_the_types_that_it_has(site: Site) -> None:
    """The second installation has no engine. It shares the database, so SQL now depends on the copy."""
    settings = Settings(log=site.dsn, postgres=site.orders, prefix="idle")
    async with await open_log(site.dsn) as log:
        await log.create_topics(settings.topics.specs(1, 1))
    async with App(settings).client() as client:
        for send in client.send, client.enqueue:  # after a `ReplyTimeout`, the job would be created later
            with pytest.raises(LogUnavailable, match="Nothing was sent"):
                await send("unknown", {"card": "unsent"}, timeout=0.5)

        @job_type("greet", queue="mail")
        def greet(name: str) -> None: ...

        await client.send(greet.job("is sent"), timeout=3)
        with pytest.raises(ReplyTimeout):
            await client.enqueue(greet.job("is enqueued"), timeout=0.5)
    logged = await site.logged()
    assert b"unsent" not in logged
    assert b"is sent" in logged
    assert b"is enqueued" in logged

    with site.worker("shop"):
        query = """SELECT tidelog.enqueue('bill', '{"tenant": "shared"}', key => 'k', prefix => %s)"""
        wait_until(lambda: site.rows(query, "tidelog") == [("billing/k",)])
        assert site.rows(query, "idle") == [("default/k",)]


@pytest.mark.parametrize("installed_schemas", [["log"]])
async def test_a_worker_that_can_ask_nobody_waits_with_its_follow_up(
    postgres_dsn, monkeypatch, caplog
) -> None:
    monkeypatch.setattr(attempt_codec, "DEFAULT_TIMEOUT", 0.1)
    site, attempts, may_return = OnRealLog(postgres_dsn, postgres_dsn), [], asyncio.Event()

    @site.app.job("first")
    async def first(ctx: JobContext) -> None:
        attempts.append(ctx.attempt)
        await may_return.wait()
        ctx.follow_up("foreign", {"n": 1}, queue="other", key="next")

    async with await open_log(postgres_dsn) as site.log, AsyncExitStack() as stack:
        await site.log.create_topics(site.topics.specs(1, 1))
        async with site.engine():
            client = await stack.enter_async_context(site.app.client())
            await stack.enter_async_context(site.worker())
            await client.enqueue(first.job())
            await until(lambda: attempts)
        may_return.set()
        await until(lambda: "waits to start another job" in caplog.text)
        await stack.enter_async_context(site.engine())
        cancel = Cancel(job_id=JobId("other/next"))

        async def has_follow_up() -> bool:
            return (await client.execute(cancel)).result is Result.CANCELLED_IMMEDIATELY

        await until(has_follow_up)
    assert attempts == [1]
