"""A job gets its type's declaration through every entrance, or is refused (docs/how-to/job-types.md)."""

import asyncio
import gc
import json
from collections.abc import Iterator
from contextlib import chdir, closing
from uuid import uuid4

import httpx
import psycopg
import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from tests.integration.foreign import CommandSender, ForeignWorker, TopicReader
from tests.integration.site import PARTITIONS, Site, running_site
from tests.providers.kafka import GivenBroker
from tests.providers.kafka_broker import Broker
from tests.providers.ports import free_ports

from tidelog import App, InvalidCommand, NewJob, Schedule, Settings, job_type, outbox
from tidelog.client.client import Client
from tidelog.encryption import Encryption, Keys
from tidelog.log.address import open_log

SHOP = """\
from typing import Annotated
from uuid import UUID

from pydantic import AfterValidator

from tidelog import App, JobContext, Retry, StrictContext, job_type
from tidelog.encryption import Encryption, Keys

app = App(name="shop")
starter = App(name="starter")
vault = App(name="vault", encryption=Encryption(Keys({"k": b"k" * 32})))


@app.job(
    "bill", queue="billing", priority="high", key="bill-{tenant}-{order}", concurrency_key="{tenant}",
    order_key="{tenant}", tags=[{"tenant": "{tenant}"}],
)
def bill(tenant: str, order: int) -> int:
    return order


@app.job("ship", queue="billing", key="ship-{parcel}-{to}")
def ship(parcel: UUID, to: str = "home") -> None: ...


@app.job("greet", queue="billing", key="greet-{tenant}-{order}", concurrency_key="{tenant}")
def greet(tenant: Annotated[str, AfterValidator(str.lower)], order: int) -> None: ...


@starter.job("start", queue="starts", retry=Retry(max_attempts=1))
def start(ctx: JobContext, job: dict) -> None:
    ctx.follow_up(job["wire_name"], job["payload"])


@starter.job("await", queue="starts", retry=Retry(max_attempts=1))
async def await_job(ctx: StrictContext, job: dict) -> None:
    await ctx.call("child", job["wire_name"], job["payload"])


@job_type("store-iban", queue="cards")
def store_iban(iban: str) -> None: ...


@starter.job("start-iban", queue="starts", retry=Retry(max_attempts=1))
async def start_iban(ctx: JobContext, number: int) -> None:
    ctx.follow_up(store_iban.job(f"iban-of-{number}"))


@vault.handle(store_iban)
def handle_iban(iban: str) -> None: ...


@vault.job("relay", queue="cards")
async def relay(ctx: StrictContext, call: dict) -> int:
    return await ctx.call("child", call["wire_name"], call["payload"])


@vault.job("store-card", queue="cards", concurrency_key="{tenant}", data_key="{tenant}")
def store_card(tenant: str, card: str) -> str:
    return card
"""
OPTIONS = ("queue", "priority", "concurrency_key", "order_key", "tags")


@pytest.fixture(scope="module")
def port() -> int:
    return free_ports(1)[0]


@pytest.fixture(scope="module")
def site(
    kafka: Broker | GivenBroker, postgres_server: str, tmp_path_factory: pytest.TempPathFactory, port: int
) -> Iterator[Site]:
    """The monitor has the keys of the application `vault`, and not the job types of `shop`."""
    folder = tmp_path_factory.mktemp("entrances")
    up = ("shop:vault", "--port", str(port))
    with (
        running_site(kafka.address, postgres_server, folder, SHOP, up) as site,
        site.installation.start("worker", "shop:app"),
        site.installation.start("worker", "shop:starter"),
        psycopg.connect(site.dsn, autocommit=True) as connection,
    ):
        with closing(TopicReader(site.brokers, f"{site.prefix}.transitions", "transitions")) as events:
            for wire_name in ("bill", "store-card", "start"):
                events.first(type="job_type_declared", wire_name=wire_name)
        site.installation.run("jobs")  # waits for the tables
        assert connection.execute("SELECT count(*) FROM tidelog.job_types").fetchone() == (9,)
        yield site


@pytest.fixture(scope="module")
def api(site: Site, port: int) -> Iterator[httpx.Client]:
    with chdir(site.installation.folder):
        token = site.installation.run(
            "monitor", "token", "web", "--scopes", "enqueue schedules"
        ).stdout.strip()
    headers = {"Authorization": f"Bearer {token}"}
    address, limits = f"http://127.0.0.1:{port}/api/v1", httpx.Limits(max_keepalive_connections=0)
    with httpx.Client(base_url=address, headers=headers, limits=limits, timeout=60) as client:
        yield client


@pytest.fixture
def producer(site: Site) -> Iterator[App]:
    """An application that lacks all job types."""
    settings = Settings(log=f"kafka://{site.brokers}", postgres=site.dsn, prefix=site.prefix)
    app = App(name="producer", settings=settings)
    yield app
    app.sync_client().close()


def in_sql(site: Site, wire_name: str, payload: object, more: str = "") -> str | None:
    with psycopg.connect(site.dsn) as connection:
        query = f"SELECT tidelog.enqueue(%s, %s::json{more})"
        return connection.execute(query, [wire_name, json.dumps(payload)]).fetchone()[0]


def created(events: TopicReader, payload: object) -> str:
    return events.first(type="enqueued", payload=payload)["job_id"]


def values_of(site: Site, topic: str) -> bytes:
    """All that a topic has now."""
    consumer = Consumer(
        {"bootstrap.servers": site.brokers, "group.id": "unused", "enable.partition.eof": True}
    )
    name = f"{site.prefix}.{topic}"
    left = set(consumer.list_topics(name, timeout=30).topics[name].partitions)
    consumer.assign([TopicPartition(name, number, OFFSET_BEGINNING) for number in left])
    found = b""
    with closing(consumer):
        while left:
            record = consumer.poll(30)
            if record.error():
                left.discard(record.partition())
            else:
                found += (record.value() or b"") + repr(record.headers()).encode()
    return found


def test_the_same_job_through_every_entrance(
    site: Site, api: httpx.Client, producer: App, sender: CommandSender, events: TopicReader
) -> None:
    @job_type(
        "bill",
        queue="billing",
        priority="high",
        key="bill-{tenant}-{order}",
        concurrency_key="{tenant}",
        order_key="{tenant}",
        tags=[{"tenant": "{tenant}"}],
    )
    def bill(tenant: str, order: int) -> int:
        raise NotImplementedError

    client = producer.sync_client()
    typed = [bill.job("acme", order) for order in range(11)]
    del bill  # a process that has imported a job type refuses its bare name

    def job(order: int) -> dict[str, object]:
        return {"wire_name": "bill", "payload": {"tenant": "acme", "order": order}}

    async def without_tables(order: int) -> str:
        settings = producer.settings
        async with await open_log(settings.log) as log, Client.open(log, settings.topics) as blind:
            return await blind.enqueue("bill", job(order)["payload"])

    def in_outbox(order: int) -> str:
        with psycopg.connect(site.dsn) as connection:
            return outbox.enqueue(connection, "bill", job(order)["payload"], app=producer)

    def as_follow_up(order: int) -> str:
        first = sender.request("foreign", type="enqueue", queue="foreign", wire_name="first")["job_id"]
        worker = ForeignWorker(sender)
        assert worker.report(worker.claim("foreign"), "Success", follow_ups=[job(order)]) == "Applied"
        return events.first(type="succeeded", job_id=first)["follow_ups"][0]

    gc.collect()
    ids = [
        client.enqueue(typed[0]),
        sender.request("any key", type="enqueue", **job(1))["job_id"],
        api.post("/jobs", json=job(2)).json()["job_id"],
        in_sql(site, "bill", job(3)["payload"]) or created(events, job(3)["payload"]),
        site.installation.json("enqueue", "bill", "--payload", json.dumps(job(4)["payload"]))["job_id"],
        client.enqueue("bill", job(5)["payload"]),
        client.send("bill", job(6)["payload"]),
        asyncio.run(without_tables(7)),
        in_outbox(8),
        as_follow_up(9),
    ]
    assert ids == [NewJob(each).job_id for each in typed[:10]]
    assert client.call("bill", job(10)["payload"]) == 10

    yearly = {"cron": "0 0 1 1 *", **job(0)}
    sender.request("billing", type="put_schedule", schedule_id="billing/kafka", **yearly)
    api.put("/schedules/billing/http", json=yearly).raise_for_status()
    client.put_schedule(Schedule("billing/python", "0 0 1 1 *", "bill", job(0)["payload"]))
    ids += [client.trigger_schedule(f"billing/{name}") for name in ("kafka", "http", "python")]

    records = [events.first(type="enqueued", job_id=job_id) for job_id in ids]
    expected = ["billing", 3, "acme", "acme", [{"tenant": "acme"}]]
    assert [[record.get(name) for name in OPTIONS] for record in records] == [expected] * len(ids)


@pytest.mark.parametrize(("tenant", "end"), [("acme", "succeeded"), ("ACME", "quarantined")])
def test_no_entrance_runs_a_job_with_a_key_that_its_validators_would_change(
    site: Site,
    api: httpx.Client,
    producer: App,
    sender: CommandSender,
    events: TopicReader,
    tenant: str,
    end: str,
) -> None:
    def payload(order: int) -> dict[str, object]:
        return {"tenant": tenant, "order": order}

    def job(order: int) -> dict[str, object]:
        return {"wire_name": "greet", "payload": payload(order)}

    client = producer.sync_client()
    api.post("/jobs", json=job(0)).raise_for_status()
    in_sql(site, "greet", payload(1))
    client.send("greet", payload(2))
    with psycopg.connect(site.dsn) as connection:
        outbox.enqueue(connection, "greet", payload(3), app=producer)
    client.enqueue("start", {"job": job(4)})
    client.enqueue("await", {"job": job(5)})
    for partition in range(PARTITIONS):
        sender.send({"type": "enqueue", **job(6 + partition)}, key="any key", partition=partition)
    ids = [f"billing/greet-{tenant}-{order}" for order in range(6 + PARTITIONS)]

    yearly = {"cron": "0 0 1 1 *", **job(0)}
    sender.request("billing", type="put_schedule", schedule_id=f"billing/kafka-{tenant}", **yearly)
    api.put(f"/schedules/billing/http-{tenant}", json=yearly).raise_for_status()
    ids += [client.trigger_schedule(f"billing/{name}-{tenant}") for name in ("kafka", "http")]
    for job_id in ids:
        events.first(type=end, job_id=job_id)


def test_each_front_can_override_and_remove_an_option(
    site: Site, api: httpx.Client, producer: App, events: TopicReader
) -> None:
    def payload(order: int) -> dict[str, object]:
        return {"tenant": "own", "order": order}

    body = {"wire_name": "bill", "payload": payload(1), "priority": 2, "without": ["order_key"]}
    options = ("--payload", json.dumps(payload(3)), "--priority", "normal", "--without", "order_key")
    ids = [
        api.post("/jobs", json=body).json()["job_id"],
        in_sql(site, "bill", payload(2), ", priority => 2, without => '{order_key}'")
        or created(events, payload(2)),
        site.installation.json("enqueue", "bill", *options)["job_id"],
    ]
    with psycopg.connect(site.dsn) as connection:
        ids += [outbox.enqueue(connection, "bill", payload(4), app=producer, priority=2, order_key=False)]
    for job_id in ids:
        record = events.first(type="enqueued", job_id=job_id)
        assert [record.get(name) for name in OPTIONS] == ["billing", None, "own", None, [{"tenant": "own"}]]


def test_sql_returns_the_id_of_the_job_or_none(site: Site, producer: App, events: TopicReader) -> None:
    payload = {"parcel": "0B0E3F0A-6C3C-4B57-9D0E-2F6F0C1D2E31", "to": "münchen"}
    with psycopg.connect(site.dsn) as connection:
        job_id = outbox.enqueue(connection, "ship", payload, app=producer)
        query = "SELECT tidelog.enqueue('bill', %s::json, key => 'after-the-outbox')"
        [own] = connection.execute(query, ['{"tenant": "sql", "order": 1}']).fetchone()
    assert job_id == created(events, payload)
    assert events.first(type="enqueued", job_id=own)["concurrency_key"] == "sql"
    headers = values_of(site, "commands").partition(b"after-the-outbox")[2].partition(b")]")[0]
    assert b'{"complete":false}' in headers  # so no drawn id can pass for that of a Python client
    assert in_sql(site, "ship", payload | {"to": "graz"}) is None
    assert created(events, payload | {"to": "graz"}).startswith("billing/ship-0b0e3f0a")


def test_the_outbox_applies_a_declaration_before_it_encrypts_or_stores(
    site: Site, producer: App, events: TopicReader
) -> None:
    settings = producer.settings.model_copy(update={"large_values": "postgres"})
    storing = App(name="storing", settings=settings)
    keys = App(name="keys", settings=producer.settings, encryption=Encryption(Keys({"k": b"k" * 32})))
    with psycopg.connect(site.dsn) as connection:
        card = outbox.enqueue(connection, "store-card", {"tenant": "box", "card": "card-of-box"}, app=keys)
        large = {"tenant": "large", "order": 1, "note": "x" * 70_000}
        bill = outbox.enqueue(connection, "bill", large, app=storing, delay=3_600)
    keys.sync_client().close()
    record = events.first(type="enqueued", job_id=card)
    assert (record["queue"], record["concurrency_key"], record["payload"]["data_key"]) == (
        "cards",
        "box",
        "box",
    )
    events.first(type="succeeded", job_id=card)
    assert (bill, events.first(type="enqueued", job_id=bill)["order_key"]) == (
        "billing/bill-large-1",
        "large",
    )


def test_a_handler_starts_the_jobs_of_another_application_as_declared(
    api: httpx.Client, producer: App, events: TopicReader
) -> None:
    def bill(order: int) -> dict[str, object]:
        return {"wire_name": "bill", "payload": {"tenant": "relayed", "order": order}}

    client = producer.sync_client()
    tags = [{"tenant": "relayed"}, {"tidelog.started-for": "of-the-parent"}]
    expected = ["billing", 3, "relayed", "relayed", tags]
    client.enqueue("start", {"job": bill(1)}, concurrency_key="of-the-parent")
    body = {"wire_name": "relay", "payload": {"call": bill(2)}, "concurrency_key": "of-the-parent"}
    api.post("/jobs", json=body).raise_for_status()
    for order in (1, 2):
        record = events.first(type="enqueued", job_id=f"billing/bill-relayed-{order}")
        assert [record.get(name) for name in OPTIONS] == expected

    ship = {"wire_name": "ship", "payload": {"parcel": str(uuid4()), "to": "inherits"}}
    client.enqueue("start", {"job": ship}, concurrency_key="of-the-parent")
    assert events.first(type="enqueued", payload=ship["payload"])["concurrency_key"] == "of-the-parent"

    card = {"wire_name": "store-card", "payload": {"tenant": "acme", "card": "secret"}}
    job_id = client.enqueue("start", {"job": card})
    assert "is encrypted" in str(events.first(type="dead_lettered", job_id=job_id))


def test_a_producer_that_has_an_encrypted_type_and_no_keys_is_refused(
    site: Site, producer: App, sender: CommandSender, events: TopicReader
) -> None:
    @job_type("store-iban", queue="cards")
    def store_iban(iban: str) -> None: ...

    client, job = producer.sync_client(), store_iban.job("iban-of-1")
    for send in (client.send, client.enqueue):
        with pytest.raises(InvalidCommand, match="is encrypted"):
            send(job)
    with psycopg.connect(site.dsn) as connection, pytest.raises(InvalidCommand, match="is encrypted"):
        outbox.enqueue(connection, job, app=producer)
    job_id = client.enqueue("start-iban", {"number": 2})
    assert "is encrypted" in str(events.first(type="dead_lettered", job_id=job_id))
    assert b"iban-of" not in values_of(site, "commands")

    plain = {"wire_name": "store-iban", "payload": {"iban": "1"}, "complete": True}
    sender.request("cards", type="enqueue", job_id="cards/plain", **plain)
    sender.request("cards", type="put_schedule", schedule_id="cards/yearly", cron="0 0 1 1 *", **plain)
    site.installation.run("jobs")  # waits for the tables
    report = site.installation.run("doctor", "--only", "encryption").stdout
    assert [name in report for name in ("cards/plain", "cards/yearly", "store-card")] == [True, True, False]


def test_bare_commands_keep_their_order_when_they_are_forwarded(
    sender: CommandSender, events: TopicReader
) -> None:
    for partition in range(PARTITIONS):
        tenant = f"p{partition}"
        for order in range(5):
            command = {"type": "enqueue", "wire_name": "bill", "payload": {"tenant": tenant, "order": order}}
            sender.send(command, key="any key", partition=partition)
        events.first(type="enqueued", job_id=f"billing/bill-{tenant}-4")
        assert [each["payload"]["order"] for each in events.all(type="enqueued", order_key=tenant)] == [
            *range(5)
        ]


def test_a_wrong_argument_is_refused_only_if_its_sender_waits(
    site: Site, api: httpx.Client, producer: App, sender: CommandSender, events: TopicReader
) -> None:
    job = {"wire_name": "bill", "payload": {"tenant": "typo", "orderId": 1}}
    complaint = "unknown argument 'orderId'. Write 'order'"
    assert complaint in sender.request("billing", type="enqueue", **job)["message"]
    response = api.post("/jobs", json=job)
    assert (response.status_code, complaint in response.text) == (422, True)
    with pytest.raises(InvalidCommand, match=complaint):
        producer.sync_client().enqueue("bill", job["payload"])
    job_id = producer.sync_client().send("bill", job["payload"], delay=3_600)
    assert events.first(type="enqueued", job_id=job_id)["queue"] == "billing"
    in_sql(site, "bill", {"tenant": "typo", "order": 2, "newer": 1})
    events.first(type="enqueued", job_id="billing/bill-typo-2")


def test_no_entrance_stores_the_plain_payload_of_an_encrypted_type(
    site: Site, api: httpx.Client, producer: App, sender: CommandSender, events: TopicReader
) -> None:
    payload = {"tenant": "acme", "card": "card-of-a-front"}
    enqueue = ("enqueue", "store-card", "--payload", json.dumps(payload))
    ids = [api.post("/jobs", json={"wire_name": "store-card", "payload": payload}).json()["job_id"]]
    with site.installation.start(*enqueue, "--app", "shop:vault") as process:
        assert process.end() == 0
        ids.append(process.output().strip())
    for job_id in ids:
        record = events.first(type="enqueued", job_id=job_id)
        assert (record["concurrency_key"], record["payload"]["data_key"]) == ("acme", "acme")
        assert events.first(type="succeeded", job_id=job_id)["output"]["data_key"] == "acme"

    assert "is encrypted" in site.installation.run(*enqueue).stderr
    with pytest.raises(InvalidCommand, match="is encrypted"):
        producer.sync_client().send("store-card", payload)
    with pytest.raises(psycopg.errors.InvalidParameterValue, match="is encrypted"):
        in_sql(site, "store-card", payload)
    assert b"card-of" not in values_of(site, "commands")

    command = {"type": "enqueue", "wire_name": "store-card", "payload": payload | {"card": "card-of-kafka"}}
    for partition in range(PARTITIONS):
        for more in ({}, {"priority": "wrong"}):
            sender.send(command | more | {"reply_to": None}, key="cards", partition=partition)
        sender.send(command | {"command_id": f"card-{partition}"}, key="cards", partition=partition)
        assert "is encrypted" in sender.replies.first(command_id=f"card-{partition}")["message"]
    assert values_of(site, "rejects").count(b'"store-card"') == 2 * PARTITIONS
    for topic in ("rejects", "links", "replies", "transitions", "state"):
        assert b"card-of" not in values_of(site, topic), topic
