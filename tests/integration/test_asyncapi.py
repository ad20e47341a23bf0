"""`tidelog asyncapi`: the document is valid, and true of a running installation."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, Producer, TopicPartition
from jsonschema import Draft7Validator, FormatChecker
from pydantic import ConfigDict, create_model
from tests.cli.running import Installation
from tests.events.samples import COMMANDS, REPLIES, TRANSITIONS
from tests.events.test_parsing import INVALID, VALID
from tests.integration.foreign import SECONDS, Json
from tests.providers.npm import find_packages
from tests.providers.waiting import wait_until

from tidelog import App
from tidelog.admin.asyncapi import asyncapi
from tidelog.encryption import Encryption, Keys
from tidelog.log.topics import Topics
from tidelog.values.envelope import Key, Place

SHIPPED = Path(__file__).parents[2] / "docs/schemas/asyncapi.json"
KEY = Key("k1", bytes(32))

SHOP = '''\
import os
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Literal, NamedTuple

from pydantic import BaseModel, ConfigDict, Field, computed_field, create_model

from tidelog import App, JobContext
from tidelog.encryption import Encryption, Keys

print("An import that prints.")
keys = Encryption(Keys({"k1": bytes(32)}, current="k1"))
app = App(encryption=keys if os.environ.get("SHOP_ENCRYPTS") else None)

Street = create_model("Address", __config__=ConfigDict(extra="forbid"), street=(str, ...))
Host = create_model("Address", __config__=ConfigDict(extra="forbid"), port=(int, ...))


class Enqueue(BaseModel):  # Tidelog has a schema of this name too
    order_id: int = Field(alias="orderId")
    ship_to: Street
    discriminator: str
    limit: float = float("inf")


class Label(BaseModel):
    model_config = ConfigDict(serialize_by_alias=True)
    bar_code: str = Field(serialization_alias="barCode")


class Receipt(BaseModel):
    label: Label
    order_id: int = Field(alias="orderId")
    total: Decimal

    @computed_field
    def is_free(self) -> bool:
        return not self.total


class Card(BaseModel):
    kind: Literal["card"] = "card"  # but a payload must have it


class Cash(BaseModel):
    kind: Literal["cash"]


class Point(NamedTuple):
    x: int
    y: str


@dataclass
class Tree:
    children: list["Tree"]


@app.job("ship", queue="orders.eu")
def ship(ctx: JobContext, order: Enqueue, at: datetime, copies: int = 3) -> Receipt:
    """Send a parcel."""
    return Receipt(orderId=order.order_id, label=Label(bar_code="b"), total=Decimal("1.50"))


@app.job("pay: #1/ü", queue="billing")
def pay(how: Annotated[Card | Cash, Field(discriminator="kind")], host: Host, _id: Point) -> tuple[int, str]:
    return host.port, how.kind


@app.job("pay: #1/é", queue="mail")
def grow(tree: Tree, clock: Callable[[], int] | None = None) -> Tree:
    return Tree([tree])


@app.job("untyped", queue="images")
def untyped(anything, more=1):
    return [anything]


@app.job("nothing")
async def nothing() -> None:
    pass
'''
OUTPUTS = {
    "ship": {"order_id": 7, "label": {"barCode": "b"}, "total": "1.50", "is_free": False},
    "pay: #1/ü": [7, "card"],
    "pay: #1/é": {"children": [{"children": []}]},
    "untyped": ["text"],
    "nothing": None,
}
"""The outputs for the payloads that `example` makes."""

PARSE = """
const {Parser} = require("@asyncapi/parser");
new Parser().parse(require("fs").readFileSync(0, "utf8")).then(({document, diagnostics}) =>
  console.log(JSON.stringify({
    problems: diagnostics.filter(each => each.severity == 0),
    operations: document?.operations().all().map(each => each.messages().length),
  })));
"""


def tidelog(installation: Installation, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tidelog", *arguments],
        cwd=installation.folder,
        env={**os.environ, **installation.variables},
        capture_output=True,
        text=True,
        check=False,
    )


def document_of(installation: Installation, source: str = SHOP) -> Json:
    (installation.folder / "shop.py").write_text(source, encoding="utf-8")
    done = tidelog(installation, "asyncapi", "shop:app")
    assert done.returncode == 0, done.stderr
    assert "Warning" not in done.stderr
    return json.loads(done.stdout, parse_constant=pytest.fail)


@pytest.fixture(scope="module")
def document(tmp_path_factory: pytest.TempPathFactory) -> Json:
    return document_of(Installation(tmp_path_factory.mktemp("asyncapi")))


def is_valid(document: Json, schema: Json, value: object) -> bool:
    whole = {"allOf": [schema], "components": document["components"]}
    return Draft7Validator(whole, format_checker=FormatChecker()).is_valid(value)


def matches(document: Json, channel: str, value: object) -> list[str]:
    """The messages of a channel that a value matches. AsyncAPI requires exactly one."""
    messages = document["channels"][channel]["messages"]
    return [name for name, message in messages.items() if is_valid(document, message["payload"], value)]


def resolved(document: Json, schema: Json) -> Json:
    name = schema.get("$ref", "").rpartition("/")[2]
    return document["components"]["schemas"][name] if name else schema


def example(document: Json, schema: Json) -> object:
    """The smallest value of a schema, as a program would build it that knows only the document."""
    if "$ref" in schema:
        return example(document, resolved(document, schema))
    if "allOf" in schema:
        return {key: value for part in schema["allOf"] for key, value in example(document, part).items()}
    if choices := schema.get("anyOf") or schema.get("oneOf"):
        first = resolved(document, choices[0])
        others = {key: value for key, value in schema.items() if not key.endswith("Of")}
        return example(
            document, others | first | {"required": others.get("required", []) + first.get("required", [])}
        )
    if "const" in schema:
        return schema["const"]
    match schema.get("type"):
        case "object":
            return {name: example(document, schema["properties"][name]) for name in schema["required"]}
        case "array":
            return [example(document, item) for item in schema["items"]] if "minItems" in schema else []
        case "integer":
            return 7
    return "2030-01-02T03:04:05Z" if schema.get("format") == "date-time" else "text"


def test_an_enqueue_of_an_encrypted_type_needs_an_envelope() -> None:
    work = App(encryption=Encryption(Keys({"k1": bytes(32)}))).job("work")(lambda card: card)
    document = asyncapi(Topics(), [work], is_encrypted=True)
    envelope = json.loads(KEY.encrypt(b'{"card":"4111"}', Place("payload", "default", "work")))
    command = {"type": "enqueue", "wire_name": "work"}
    assert matches(document, "commands", command | {"payload": envelope}) == ["enqueue.work"]
    assert matches(document, "commands", command | {"payload": {"card": "4111"}}) == []


def test_the_shipped_document_is_up_to_date(tmp_path: Path) -> None:
    printed = tidelog(Installation(tmp_path), "asyncapi").stdout
    assert printed == SHIPPED.read_text(encoding="utf-8"), "run `make schemas`"


@pytest.mark.parametrize("target", [(), ("shop:app",)])
def test_it_needs_no_credentials(tmp_path: Path, target: tuple[str, ...]) -> None:
    (tmp_path / "shop.py").write_text("from tidelog import App, Settings\napp = App(Settings())")
    installation = Installation(tmp_path).having(
        log="kafka://127.0.0.1:1", kafka_security_protocol="SASL_SSL", kafka_ca_file="gone.pem", prefix="shop"
    )
    done = tidelog(installation, "asyncapi", *target)
    assert "shop.commands" in done.stdout, done.stderr


def test_each_sample_matches_exactly_one_message(document: Json) -> None:
    for command in COMMANDS + VALID:
        assert matches(document, "commands", command) == [command["type"]]
    assert matches(document, "commands", COMMANDS) == ["array"]
    for _, command in INVALID:
        assert matches(document, "commands", command) == []
    for event in TRANSITIONS.values():
        assert matches(document, "transitions", event) == [event["type"]]
    for reply in [*REPLIES.values(), list(REPLIES.values())]:
        assert matches(document, "replies", reply) == ["reply"]


def test_what_a_worker_would_refuse_matches_no_message(document: Json) -> None:
    messages = document["channels"]["commands"]["messages"]
    ship = example(document, messages["enqueue.ship"]["payload"])
    [pay] = [
        command
        for name, message in messages.items()
        if name.startswith("enqueue.pay")
        and "how" in (command := example(document, message["payload"]))["payload"]
    ]
    order = ship["payload"]["order"]
    for command, change in [
        (ship, {"unknown": 1}),
        (ship, {"copies": None}),
        (ship, {"order": order | {"ship_to": {"port": 7}}}),
        (ship, {"order": {key.replace("orderId", "order_id"): value for key, value in order.items()}}),
        (pay, {"host": {"street": "text"}}),
        (pay, {"_id": ["text", 7]}),
        (pay, {"how": {"kind": "cheque"}}),
        (pay, {"how": {}}),
    ]:
        assert len(matches(document, "commands", command)) == 1
        assert matches(document, "commands", command | {"payload": command["payload"] | change}) == [], change
    assert matches(document, "commands", ship | {"payload": None}) == []
    assert "queue" not in ship
    assert matches(document, "commands", ship | {"queue": "default"}) == ["enqueue"]
    assert matches(document, "commands", ship | {"job_id": "orders-eu/1"}) == ["enqueue"]
    assert matches(document, "commands", ship | {"job_id": "orders.eu/1"}) == ["enqueue.ship"]
    assert messages["enqueue.ship"]["description"] == "Send a parcel."
    assert "default" not in document["components"]["schemas"]["payload.ship"]["properties"]["copies"]
    succeeded = TRANSITIONS["succeeded"] | {"wire_name": "ship"}
    assert matches(document, "transitions", succeeded | {"output": OUTPUTS["ship"]}) == ["succeeded.ship"]
    assert matches(document, "transitions", succeeded | {"output": {"order_id": 7}}) == []


@pytest.mark.parametrize("extra", ["ignore", "forbid", "allow"])
def test_a_payload_with_unset_fields_matches_its_message(extra) -> None:
    order = create_model("Order", __config__=ConfigDict(extra=extra), amount=int, currency=(str, "EUR"))

    @App().job("charge")
    def charge(order: order) -> None: ...

    payload = json.loads(charge.job(order(amount=100)).payload)
    document = asyncapi(Topics("shop"), [charge])
    assert is_valid(document, document["components"]["schemas"]["payload.charge"], payload)


def test_an_application_without_handlers_describes_its_job_types(tmp_path: Path) -> None:
    source = """
from tidelog import App, Debounce, job_type

burst = Debounce("{page}", quiet=7, at_most=77)

@job_type("index-page", queue="search", concurrency_key="org-{tenant}", debounce=burst)
def index(tenant: str, page: int) -> int:
    "Index a page."

app = App(job_types=[index])
"""
    document = document_of(Installation(tmp_path), source)
    message = document["channels"]["commands"]["messages"]["enqueue.index-page"]
    assert resolved(document, message["payload"])["title"] == "EnqueueIndexPage"
    assert message["description"] == "Index a page."
    assert message["x-declared-options"] == {
        "queue": "search",
        "concurrency_key": "org-{tenant}",
        "debounce": {"key": "{page}", "quiet_seconds": 7, "at_most_seconds": 77},
    }
    assert example(document, message["payload"]) == {
        "type": "enqueue",
        "wire_name": "index-page",
        "payload": {"tenant": "text", "page": 7},
    }


def test_a_model_that_is_not_complete_is_named(tmp_path: Path) -> None:
    source = SHOP + "class Open(BaseModel):\n    part: 'Missing'\n@app.job('open')\ndef f(o: Open): ...\n"
    (tmp_path / "shop.py").write_text(source, encoding="utf-8")
    done = tidelog(Installation(tmp_path), "asyncapi", "shop:app")
    assert (done.returncode, done.stdout) == (2, ""), done.stderr
    assert "Missing" in done.stderr


@pytest.mark.long
@pytest.mark.timeout(900)
def test_asyncapis_own_schema_and_parser_accept_the_documents(document: Json, tmp_path: Path) -> None:
    tools = find_packages("asyncapi")
    schema = json.loads((tools / "node_modules/@asyncapi/specs/schemas/3.0.0-without-$id.json").read_text())
    encrypted = document_of(Installation(tmp_path, {"SHOP_ENCRYPTS": "yes"}))
    for each in (json.loads(SHIPPED.read_text(encoding="utf-8")), document, encrypted):
        Draft7Validator(schema).validate(each)
        parsed = subprocess.check_output(["node", "-e", PARSE], cwd=tools, input=json.dumps(each), text=True)
        counts = [len(channel["messages"]) for channel in each["channels"].values()]
        assert json.loads(parsed) == {"problems": [], "operations": counts}


def records_of(brokers: str, topic: str) -> Iterator[Message]:
    """All that a topic has now."""
    options = {"group.id": "unused", "isolation.level": "read_committed", "enable.partition.eof": True}
    consumer = Consumer({"bootstrap.servers": brokers, "fetch.wait.max.ms": 20, **options})
    unread = set(consumer.list_topics(topic, timeout=SECONDS).topics[topic].partitions)
    consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in unread])
    while unread:
        record = consumer.poll(SECONDS)
        if record.error() is None:
            yield record
        else:
            assert record.error().code() == KafkaError._PARTITION_EOF  # noqa: SLF001
            unread.discard(record.partition())
    consumer.close()


@pytest.mark.parametrize("encrypts", ["", pytest.param("yes", marks=pytest.mark.long)])
def test_a_producer_needs_only_the_document_and_all_records_match_it(
    kafka, postgres_dsn: str, tmp_path: Path, encrypts: str
) -> None:
    installation = Installation(tmp_path, {"SHOP_ENCRYPTS": encrypts}).having(
        log=f"kafka://{kafka.address}", postgres=postgres_dsn, prefix=f"api-{uuid4().hex}", partitions="5"
    )
    document = document_of(installation)
    channels = document["channels"]
    partitioner = channels["commands"]["description"].partition("`partitioner=")[2].partition("`")[0]
    producer = Producer({"bootstrap.servers": kafka.address, "partitioner": partitioner})
    with installation.start("up", "shop:app", "--no-monitor", "--metrics", "off") as up:
        up.expect("Tidelog is up")
        job_ids = {}
        for name, message in channels["commands"]["messages"].items():
            if name.startswith("enqueue."):
                command = example(document, message["payload"])
                key = example(document, message["bindings"]["kafka"]["key"])
                job_ids[command["wire_name"]] = command["job_id"] = f"{key}/1"
                if encrypts and "payload" in command:
                    plain = example(document, {"$ref": name.replace("enqueue.", "payload.", 1)})
                    place = Place("payload", key, command["wire_name"])
                    command["payload"] = json.loads(KEY.encrypt(json.dumps(plain).encode(), place))
                producer.produce(channels["commands"]["address"], json.dumps(command), key)
        refused = {"type": "enqueue", "wire_name": "other", "parents": ["default/none"]}
        producer.produce(channels["commands"]["address"], json.dumps(refused), "default")
        assert producer.flush(SECONDS) == 0
        wait_until(lambda: all(installation.run("job", each).exit_code == 0 for each in job_ids.values()))
        jobs = {wire_name: installation.ended(job_id) for wire_name, job_id in job_ids.items()}
        assert {wire_name: job["state"] for wire_name, job in jobs.items()} == dict.fromkeys(
            OUTPUTS, "Succeeded"
        )
        if not encrypts:
            assert {wire_name: job["output"] for wire_name, job in jobs.items()} == OUTPUTS
        own = "from shop import *; c = app.sync_client(); c.wait(c.enqueue(grow.job(Tree([]))), timeout=30)"
        subprocess.run(
            [sys.executable, "-c", own], cwd=tmp_path, env=os.environ | installation.variables, check=True
        )
        up.stop()

    links = f"{installation.variables['TIDELOG_PREFIX']}.links"
    assert list(records_of(kafka.address, links)) == [], "a command was not in its partition"
    seen, with_envelopes = set(), set()
    for name, channel in channels.items():
        for record in records_of(kafka.address, channel["address"]):
            [found] = ["reject"] if name == "rejects" else matches(document, name, json.loads(record.value()))
            message = channel["messages"][found]
            headers = {header: value.decode() for header, value in record.headers() or ()}
            assert is_valid(document, message.get("headers", {}), headers)
            key = record.key() and record.key().decode()
            assert is_valid(document, message.get("bindings", {}).get("kafka", {}).get("key", {}), key), found
            seen.add(found)
            if b"$encrypted" in record.value():
                with_envelopes.add(found.partition("_")[0])
    specific = {name for channel in channels.values() for name in channel["messages"] if "." in name}
    assert seen >= specific | {"enqueue", "enqueued", "leased", "reply", "reject"}
    assert ({"enqueue.pay", "succeeded.ship"} <= with_envelopes) == bool(encrypts)
