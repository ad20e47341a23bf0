"""Every role and command works with exactly the ACLs of `deploy/kafka-acls.sh`."""

import asyncio
import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import asyncpg
import confluent_kafka.admin
import orjson
import psycopg
import pytest
import typer.main
from scripts import kafka_acls
from tests.cli.running import SECONDS, Installation
from tests.inspection.test_transactions import held
from tests.log.kafka.settings import set_on_topic
from tests.providers.kafka_authorizer import Authorizer, running_authorizer
from tests.providers.ports import free_ports
from tests.providers.waiting import wait_until

from tidelog.cli.commands import app
from tidelog.log.address import open_log
from tidelog.log.port import TopicPartition
from tidelog.log.topics import NEVER_FLUSH, Topics
from tidelog.settings import Settings

PREFIX = "shop"
SHOP = """\
from tidelog import App, ObserverContext, Retry

app = App()


@app.job("greet", queue="mail")
async def greet(name: str = "stranger") -> str:
    return f"hello {name}"


@app.observer("watch", states=["Succeeded"], start="beginning", retry=Retry(max_attempts=1))
async def watch(ctx: ObserverContext) -> None:
    if (await ctx.job()).payload_value == {"name": "refused"}:
        async with app.client() as client:
            assert await client.get("mail/nobody") is None
        with open("refused.txt", "a") as file:
            print(ctx.transition.job_id, file=file)
        raise ValueError("refused")


app.schedule("mail/new-year", "0 0 1 1 *", "greet", {"name": "all"})
"""
BETWEEN_TOPICS = """\
from tidelog import App, Source

app = App()


@app.job("ship", source=Source("a", start="beginning"), sink="b")
async def ship(order: int) -> int:
    return order
"""
APPLICATION = """\
import asyncio
from shop import app, greet

async def main():
    async with app.client() as client:
        await client.enqueue_many([greet.job(name="a"), greet.job(name="b")], atomic=True)
        assert await client.get("mail/nobody") is None
    async with app.client() as reader:
        assert await reader.get("mail/nobody") is None

asyncio.run(main())
"""
OPERATORS = """\
enqueue greet --queue idle --key one
enqueue greet --queue idle --key two --parent mail/first
jobs
job mail/first
history mail/first
steps mail/first
why mail/first
why idle/one
reschedule idle/one --delay 60
signal-job idle/one go
signal go --queue idle
cancel idle/one
requeue idle/one
rerun idle/one
revive idle/one
skip idle/one
purge idle/one
batch idle/two
workflow none
queues
pause idle
resume idle
limit idle 3
rate idle 3/s
fair idle on
retire nobody
keys --all-queues --key idle --pause
keys idle
remove-tenant idle --yes
what-if --queue mail --limit 1
schedules
schedule mail/new-year
trigger mail/new-year
pause-schedule mail/new-year
resume-schedule mail/new-year
unschedule mail/new-year
doctor
workers
sql VALUES(1)
outbox
observers
observers redrive watch
enqueue-lost
repeat-lost
"""
"""Commands that the role `operator` runs. An engine may refuse them; the broker must not."""
ELSEWHERE = {"engine", "worker", "projector", "observe", "monitor", "up", "check"}
ELSEWHERE |= {"init", "retention", "rebuild", "move-log", "restore", "mcp", "end-transactions"}
WITHOUT_ACLS = {"demo", "asyncapi", "replay", "erase", "rewrap"}
"""The demonstration has topics of its own, and the others do not use the log."""


def test_script_and_manual_are_up_to_date() -> None:
    assert kafka_acls.SCRIPT.read_text(encoding="utf-8") == kafka_acls.script(), "run `make schemas`"
    assert kafka_acls.MANUAL.read_text(encoding="utf-8") == kafka_acls.manual(), "run `make schemas`"


def test_no_command_is_left_out() -> None:
    tested = {line.split()[0] for line in OPERATORS.splitlines()} | ELSEWHERE
    assert tested | WITHOUT_ACLS == set(typer.main.get_command(app).commands)


@pytest.mark.parametrize("arguments", [[], ["engine", "User:ann"], ["cook", "User:ann", "--force"]])
def test_the_script_names_the_roles(arguments: list[str]) -> None:
    done = subprocess.run([kafka_acls.SCRIPT, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "client|worker|engine|projector" in done.stderr


@pytest.fixture(scope="module")
def authorizer(java, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Authorizer]:  # noqa: ARG001
    """A broker with a user for each role."""
    with running_authorizer(
        tmp_path_factory.mktemp("acls"),
        [*kafka_acls.ROLES, "up", "earlier", "last", "member", "TOPICS", "OPERATOR", "watcher"],
    ) as broker:
        yield broker


@pytest.fixture(scope="module")
def granted(authorizer: Authorizer) -> Authorizer:
    """The same, after the script has run for each role. The user `up` has all but `move`."""

    def apply(role: str, prefix: str = PREFIX) -> None:
        up = [] if role == "move" else ["--allow-principal", "User:up"]
        subprocess.run(
            [kafka_acls.SCRIPT, role, f"User:{role}", "--bootstrap-server", authorizer.address, *up],
            env={**os.environ, "KAFKA_ACLS": str(authorizer.tool), "TIDELOG_PREFIX": prefix},
            stdout=subprocess.DEVNULL,
            check=True,
        )

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(apply, kafka_acls.ROLES))
    apply("move", "restored")
    return authorizer


def produce_without_keys(address: str, prefix: str, job_id: str) -> None:
    """Write a command and a record that is none to both partitions, so one command has to be forwarded."""
    producer = confluent_kafka.Producer({"bootstrap.servers": address})
    for partition in range(2):
        command = {"type": "enqueue", "job_id": f"{job_id}-{partition}", "wire_name": "greet"}
        for value in (b"no command", orjson.dumps(command | {"payload": {"name": "ann"}})):
            producer.produce(f"{prefix}.commands", value, partition=partition)
    assert producer.flush(SECONDS) == 0


def produce_old_command(address: str, prefix: str) -> None:
    """Write a record that an engine should delete once it has read it."""
    producer = confluent_kafka.Producer({"bootstrap.servers": address})
    producer.produce(f"{prefix}.links", b"{}", partition=0, timestamp=round((time.time() - 8 * 86_400) * 1e3))
    assert producer.flush(SECONDS) == 0


def first_offset(address: str, topic: str) -> int:
    with confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": "unused"}) as consumer:
        return consumer.get_watermark_offsets(confluent_kafka.TopicPartition(topic, 0), SECONDS)[0]


def has_succeeded(operator: Installation, job_id: str) -> bool:
    return '"Succeeded"' in operator.run("job", job_id, "--json").stdout


def succeed(installation: Installation, *arguments: str) -> None:
    done = installation.run(*arguments)
    assert done.exit_code == 0, done.output


async def enqueue_in_sql(dsn: str) -> str:
    connection = await asyncpg.connect(dsn)
    try:
        return await connection.fetchval(
            """SELECT tidelog.enqueue('greet', '{"name": "sql"}', queue => 'mail')"""
        )
    finally:
        await connection.close()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_every_role_and_command(granted: Authorizer, postgres_dsn: str, tmp_path) -> None:
    (tmp_path / "shop.py").write_text(SHOP, encoding="utf-8")
    site = Installation(tmp_path).having(
        postgres=postgres_dsn, prefix=PREFIX, partitions="2", monitor_access=f"{tmp_path}/monitor.toml"
    )
    roles = {role: site.having(**granted.login(role)) for role in kafka_acls.ROLES}
    operator, before = roles["operator"], granted.denials()

    # The installation begins in Postgres, so that it has events and an observer's offsets to move.
    old = site.having(log=postgres_dsn)
    with old.start("up", "shop:app", "--no-monitor") as up:
        up.expect("Tidelog is up")
        old.enqueue("greet", "mail/first", {"name": "ann"})
        old.ended("mail/first")
        up.stop()
    with roles["move"].start("move-log", f"kafka://{granted.sasl_address}", "--quiet-seconds", "1") as move:
        move.expect("Now set TIDELOG_LOG", 120)
        assert move.end() == 0
    rejects = f"{PREFIX}.rejects"
    admin = confluent_kafka.admin.AdminClient({"bootstrap.servers": granted.address})
    admin.delete_topics([rejects])[rejects].result(SECONDS)
    wait_until(lambda: rejects not in admin.list_topics(timeout=SECONDS).topics)
    set_on_topic(granted.address, f"{PREFIX}.commands", "retention.ms", 604_800_000)
    set_on_topic(granted.address, "__transaction_state", "flush.messages", NEVER_FLUSH)  # as on a new broker
    succeed(roles["admin"].having(log_retention="60d"), "init")
    assert roles["operator"].json("retention")["retention_seconds"][f"{PREFIX}.commands"] == 89 * 86_400
    # No role may change Kafka's own topics, so the cluster's administrator has to.
    assert (
        "__transaction_state has one replica" in operator.run("doctor", "--only", "topics", "--json").stdout
    )
    assert all("__" in line or "shop.commands" in line for line in granted.denials() - before)
    succeed(site.having(log=f"kafka://{granted.address}"), "init")
    before = granted.denials()
    produce_old_command(granted.address, PREFIX)

    (port,) = free_ports(1)
    token = operator.run("monitor", "token", "reader", "--scopes", "all").stdout.strip()
    headers = {"Authorization": f"Bearer {token}"}
    with ExitStack() as stack:
        engine, projector, worker, observer, monitor = (
            stack.enter_context(roles[role].start(*arguments))
            for role, *arguments in (
                ("engine", "engine"),
                ("projector", "projector"),
                ("worker", "worker", "shop:app"),
                ("observer", "observe", "shop:app"),
                ("operator", "monitor", "--port", str(port)),
            )
        )
        engine.expect("Serving partitions", 90)
        wait_until(lambda: first_offset(granted.address, f"{PREFIX}.links") > 0)
        produce_without_keys(granted.address, PREFIX, "mail/keyless")
        environment = {**os.environ, **roles["client"].variables}
        subprocess.run([sys.executable, "-c", APPLICATION], cwd=tmp_path, env=environment, check=True)
        operator.enqueue("greet", "mail/refused", {"name": "refused"})
        for job_id in ("mail/keyless-0", "mail/keyless-1", asyncio.run(enqueue_in_sql(postgres_dsn))):
            wait_until(lambda job_id=job_id: has_succeeded(operator, job_id))
        wait_until(lambda: operator.json("observers")["observers"][0]["dead_letters"])

        for line in OPERATORS.splitlines():
            done = operator.run(*line.split())
            assert done.exit_code in {0, 1}, (line, done.output)
        wait_until(lambda: (tmp_path / "refused.txt").read_text().count("\n") == 2)
        for path in (
            "jobs/idle/two/why",
            "jobs/mail/first/timeline",
            "observers",
            "workers",
            "problems",
            "partitions",
        ):
            request = urllib.request.Request(f"http://127.0.0.1:{port}/api/v1/{path}", headers=headers)
            with urllib.request.urlopen(request, timeout=SECONDS) as response:  # noqa: S310
                assert response.status == 200
        for arguments in (("check", "shop:app"), ("mcp",)):
            with operator.start(*arguments) as process:
                assert process.end() in {0, 1}, process.said
        succeed(roles["admin"], "retention", "90d")
        succeed(roles["projector"], "rebuild")
        observer.stop()
        succeed(operator, "observers", "seek", "watch", "beginning")
        succeed(operator, "observers", "forget", "watch")
        for process in (monitor, worker, projector, engine):
            process.stop()
    with site.having(**granted.login("up")).start("up", "shop:app", "--no-monitor") as up:
        up.expect("Tidelog is up")
        operator.enqueue("greet", "mail/last", {"name": "ann"})
        wait_until(lambda: has_succeeded(operator, "mail/last"))
        up.stop()
    succeed(roles["move"].having(prefix="restored"), "restore", PREFIX, "--observer", "watch")
    assert granted.denials() == before


@pytest.mark.long
def test_a_source_and_a_sink_wait_for_access_to_their_topics(
    granted: Authorizer, postgres_dsn: str, tmp_path
) -> None:
    (tmp_path / "shop.py").write_text(BETWEEN_TOPICS, encoding="utf-8")
    site = Installation(tmp_path).having(
        log=f"kafka://{granted.address}", postgres=postgres_dsn, prefix="between", partitions="1"
    )
    for role in ("topics", "operator"):
        subprocess.run(
            [kafka_acls.SCRIPT, role, "User:" + role.upper(), "--bootstrap-server", granted.address],
            env={**os.environ, "KAFKA_ACLS": str(granted.tool), "TIDELOG_PREFIX": "between"},
            stdout=subprocess.DEVNULL,
            check=True,
        )
    operator, options = site.having(**granted.login("OPERATOR")), {"bootstrap.servers": granted.address}
    admin, producer = confluent_kafka.admin.AdminClient(options), confluent_kafka.Producer(options)
    for future in admin.create_topics([confluent_kafka.admin.NewTopic(name, 1) for name in "ab"]).values():
        future.result(SECONDS)
    producer.produce("a", b"1", b"key")
    assert producer.flush(SECONDS) == 0
    succeed(site, "init")

    def doctor() -> str:
        return operator.run("doctor", "--only", "observers", "--json").stdout

    with (
        site.start("engine"),
        site.start("projector"),
        site.start("worker", "shop:app"),
        site.having(**granted.login("TOPICS")).start("observe", "shop:app") as observe,
    ):
        assert "denied access" in observe.expect("source:ship waits")
        granted.allow("TOPICS", "--operation=Read", "--topic=a")
        wait_until(lambda: "this user may not describe its topic a" in doctor())
        granted.allow("OPERATOR", "--operation=Describe", "--topic=a")
        granted.allow("TOPICS", "--operation=Describe", "--topic=b")
        wait_until(lambda: "source:ship is up to date" in doctor())
        wait_until(lambda: "denied access to the writer" in doctor())
        assert "sink:ship fails" in doctor()
        granted.allow("TOPICS", "--operation=Write", "--topic=b")
        wait_until(lambda: "sink:ship is up to date" in doctor())
        observe.stop()
    consumer = confluent_kafka.Consumer({**options, "group.id": "reader"})
    consumer.assign([confluent_kafka.TopicPartition("b", 0, 0)])
    written = [(message.key(), message.value()) for message in consumer.consume(2, timeout=2)]
    consumer.close()
    assert written == [(b"key", b"1")]


@pytest.mark.long
def test_only_a_projector_that_sees_the_observers_deletes_large_values(
    authorizer: Authorizer, postgres_dsn: str, tmp_path
) -> None:
    authorizer.allow(
        "earlier",
        "--operation=Read",
        "--resource-pattern-type=prefixed",
        "--topic=large.",
        "--group=large-projector",
    )
    subprocess.run(
        [kafka_acls.SCRIPT, "sweeper", "User:sweeper", "--bootstrap-server", authorizer.address],
        env={**os.environ, "KAFKA_ACLS": str(authorizer.tool), "TIDELOG_PREFIX": "large"},
        stdout=subprocess.DEVNULL,
        check=True,
    )
    site = Installation(tmp_path).having(log=f"kafka://{authorizer.address}", postgres=postgres_dsn)
    site = site.having(prefix="large", partitions="1", large_values="postgres", large_values_grace="1s")
    succeed(site, "init")
    with psycopg.connect(postgres_dsn) as connection:
        connection.execute("INSERT INTO tidelog.large_values VALUES (repeat('0', 32), '1')")
    with site.start("engine") as engine:
        engine.expect("Serving partition", 90)
        site.enqueue("greet", "mail/first")
        with site.having(**authorizer.login("earlier")).start("projector") as blind:
            assert "large-observer-" in blind.expect("No large values are deleted for now", 90)
        with site.having(**authorizer.login("sweeper")).start("projector") as projector:
            projector.expect("Deleted 1 large value", 90)


@pytest.mark.long
def test_an_engine_with_the_acls_of_0_3_takes_records_without_keys(
    authorizer: Authorizer, postgres_dsn: str, tmp_path
) -> None:
    def topics(names: str) -> list[str]:
        return [f"--topic=old.{name}" for name in names.split()]

    prefixed = "--resource-pattern-type=prefixed"
    for options in (
        ["--operation=Describe", prefixed, "--topic=old."],
        ["--operation=Read", "--group=old-engine", *topics("commands links transitions state")],
        ["--operation=Write", *topics("transitions state replies links rejects")],
        ["--operation=Write", prefixed, "--transactional-id=old-engine-"],
        ["--operation=DescribeConfigs", *topics("replies")],
    ):
        authorizer.allow("earlier", *options)
    site = Installation(tmp_path).having(
        log=f"kafka://{authorizer.address}", postgres=postgres_dsn, prefix="old", partitions="2"
    )
    succeed(site, "init")
    with site.having(**authorizer.login("earlier")).start("engine") as engine, site.start("projector"):
        engine.expect("Serving partitions", 90)
        produce_without_keys(authorizer.address, "old", "mail/keyless")
        for job_id in ("mail/keyless-0", "mail/keyless-1"):
            wait_until(lambda job_id=job_id: site.run("job", job_id).exit_code == 0)
        engine.stop()
    assert not [line for line in engine.said if "denied" in line or "clock" in line]


@pytest.mark.long
def test_users_who_lack_the_newest_acls_are_told_what_that_means(
    authorizer: Authorizer, postgres_dsn: str, tmp_path
) -> None:
    ours = ["--resource-pattern-type=prefixed", "--topic=last.", "--group=last-", "--transactional-id=last-"]
    authorizer.allow("last", "--operation=Describe", *ours)
    authorizer.allow("last", "--operation=Read", *ours[:3])
    authorizer.allow("last", "--operation=Write", *ours[:2], ours[3])
    authorizer.allow("last", "--operation=DescribeConfigs", "--operation=Create", *ours[:2])
    site = Installation(tmp_path).having(postgres=postgres_dsn, prefix="last", partitions="1")
    site = site.having(**authorizer.login("last"))
    succeed(site, "init")
    set_on_topic(authorizer.address, "last.commands", "retention.ms", 604_800_000)
    with site.start("init") as init:
        assert "That needs AlterConfigs" in init.expect("Jobs are lost if no engine runs for a week")
        assert "denied access" in init.expect("A power failure may stop queues")
        assert init.end() == 0
    found = site.run("doctor", "--only", "topics", "--json").stdout
    assert "last.commands: retention.ms is 604800000, not 7689600000" in found
    assert "may not see whether __transaction_state" in found
    produce_old_command(authorizer.address, "last")
    with site.start("engine") as engine:
        assert "denied access while deleting records" in engine.expect("Decided commands stay", 90)
        engine.stop()
    assert not [line for line in engine.said if "clock" in line]


@pytest.mark.long
def test_a_user_who_may_only_join_the_group(
    authorizer: Authorizer, postgres_dsn: str, tmp_path, caplog
) -> None:
    authorizer.allow("member", "--operation=Describe", "--resource-pattern-type=prefixed", "--topic=few.")
    authorizer.allow("member", "--operation=Read", "--group=few-engine")
    site = Installation(tmp_path).having(
        log=f"kafka://{authorizer.address}", postgres=postgres_dsn, prefix="few", partitions="1"
    )
    settings = Settings(**authorizer.login("member"))

    async def report_three_times() -> None:
        calls = asyncio.Semaphore(0)

        def offsets() -> dict[TopicPartition, int]:
            calls.release()
            return {TopicPartition("few.commands", 0): 0}

        async with await open_log(settings.log, kafka=settings.kafka) as log, asyncio.timeout(2 * SECONDS):
            (await log.join("few-engine", "few.commands")).report_offsets(offsets)
            for _ in range(4):
                await calls.acquire()

    with site.start("init") as init:
        assert init.end() == 0
    asyncio.run(report_three_times())
    assert caplog.text.count("cannot show the lag") == 1
    with site.having(**authorizer.login("member")).start("engine") as engine:
        assert "denied access" in engine.expect("cannot serve partition 0")


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_an_open_transaction_is_found_with_whatever_rights_there_are(authorizer: Authorizer) -> None:
    topics = Topics("held")
    async with await open_log(f"kafka://{authorizer.address}") as log:
        await log.create_topics(topics.specs(1, 1))
    settings = Settings(**authorizer.login("watcher"))
    rights = [
        ("Describe", "--topic", topics.commands),
        ("Read", "--topic", topics.commands),
        ("Describe", "--transactional-id", "stream"),
    ]
    told = []
    async with (
        held(authorizer.address, "stream", (topics.commands, 0), (topics.links, 0)),
        await open_log(settings.log, kafka=settings.kafka) as log,
    ):
        for right in rights:
            await asyncio.to_thread(authorizer.allow, "watcher", "--operation", *right)
            [found] = await log.open_transactions(topics.partitioned, 0.5)
            told.append((found.producer_id is not None, found.transactional_id))
    assert told == [(False, None), (True, None), (True, "stream")]
