"""Sources and sinks in the harness: what a record and an output become."""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import reduce
from typing import Annotated, Literal, NamedTuple, TypedDict

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field, SerializeAsAny, computed_field, field_serializer, model_serializer
from pydantic.alias_generators import to_camel

from tidelog import (
    App,
    DefinitionError,
    GiveUp,
    JobContext,
    JobState,
    OutputRecord,
    Retry,
    Sink,
    Source,
    StrictContext,
    TidelogError,
)
from tidelog.admin.asyncapi import asyncapi
from tidelog.admin.check.report import CheckTally
from tidelog.admin.check.shapes import JobShape
from tidelog.encryption import Encryption, Keys
from tidelog.log.topics import Topics
from tidelog.testing import Harness, HarnessError, SyncHarness, WorkerSettings
from tidelog_events.commands import Claim


class Order(BaseModel):
    id: int
    at: datetime | None = None


def shop(source: Source | str = "orders", sink: Sink | str = "shipments", app: App | None = None):
    app = app or App()

    @app.job("ship", source=source, sink=sink, retry=Retry(max_attempts=2))
    async def ship(ctx: StrictContext, order: Order, carrier: str = "post") -> dict[str, object]:
        return {"order": order.id, "by": await ctx.step("book", str, carrier)}

    return app, ship


def test_a_record_becomes_a_job_and_its_output_a_record() -> None:
    app, ship = shop()
    with SyncHarness(app) as h:
        [first] = h.produce("orders", Order(id=1, at=datetime(2026, 1, 1, tzinfo=UTC)), key="ann")
        [second] = h.produce("orders", '{ "id": 2 }')
        by_hand = h.enqueue(ship.job(Order(id=3), "ship"))
        h.run_due()
        copy = h.rerun(first)
        h.run_due()
        assert h.job(second).payload_value["value"] == {"id": 2}
        assert sorted(h.written("shipments"), key=lambda record: record.value) == [
            (b"ann", b'{"order":1,"by":"post"}', first),
            (b"ann", b'{"order":1,"by":"post"}', copy),
            (None, b'{"order":2,"by":"post"}', second),
            (None, b'{"order":3,"by":"ship"}', by_hand),
        ]
        with pytest.raises(HarnessError, match="No job type has the source 'shipments'"):
            h.produce("shipments", 1)
        with pytest.raises(HarnessError, match="No job type has the sink 'orders'"):
            h.written("orders")


@pytest.mark.parametrize("is_encrypted", [False, True])
@settings(max_examples=25, deadline=None)
@given(key=st.none() | st.binary(), value=st.binary() | st.text().map(str.encode), header=st.binary())
def test_any_bytes_arrive_as_they_were(is_encrypted: bool, key, value: bytes, header: bytes) -> None:
    app = App(encryption=Encryption(Keys({"k": bytes(32)})) if is_encrypted else None)

    @app.job("copy", source=Source("in", decode=bytes), sink=Sink("out", encode=bytes.fromhex))
    def copy(ctx: JobContext, data: bytes) -> str:
        assert ctx.record.headers == (("h", header),)
        return data.hex()

    with SyncHarness(app, raise_failures=True) as h:
        h.produce("in", value, key=key, headers={"h": header})
        h.run_due()
        assert [record[:2] for record in h.written("out")] == [(key, value)]


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (None, "it is a tombstone or null, and the type hint does not allow None"),
        (b"", "is not JSON"),
        (b'{"id": NaN}', "is not JSON"),
        (b'"\\ud800"', "is not JSON"),
        (b"[" * 512 + b"]" * 512, "is not JSON"),
        ({"id": "one"}, "does not fit its handler: order.id"),
    ],
    ids=["tombstone", "empty", "NaN", "surrogate", "deep", "misfit"],
)
async def test_a_value_that_does_not_fit_is_quarantined_and_stops_its_key(value: object, cause: str) -> None:
    async with Harness(shop()[0]) as h:
        [bad] = await h.produce("orders", value, key="a")
        await h.produce("orders", {"id": 1}, key="a")
        await h.produce("orders", {"id": 2}, key="b")
        await h.advance(3_600)
        assert h.job(bad).terminal_cause.startswith("the record at offset 0 of orders[0] ")
        assert cause in h.job(bad).terminal_cause
        assert [record.key for record in h.written("shipments")] == [b"b"]


async def test_a_record_that_is_too_large_is_quarantined_at_once() -> None:
    async with Harness(shop()[0]) as h:
        [large] = await h.produce("orders", {"id": 1}, headers={"large": "x" * 70_000})
        await h.run_due()
        assert h.job(large).state is JobState.QUARANTINED


async def test_unordered_records_pass_a_failed_one() -> None:
    async with Harness(shop(Source("orders", ordered=False))[0]) as h:
        await h.produce("orders", b"", key="a")
        await h.produce("orders", {"id": 1}, key="a")
        await h.run_due()
        assert [record.key for record in h.written("shipments")] == [b"a"]


async def test_a_failure_of_one_job_type_does_not_stop_the_key_of_another() -> None:
    app, _ = shop()

    @app.job("bill", source="orders")
    async def bill(order: Order) -> None:
        raise GiveUp(f"no bill for {order.id}")

    async with Harness(app) as h:
        for number in range(2):
            assert len(await h.produce("orders", {"id": number}, key="a")) == 2
        await h.run_due()
        assert len(h.written("shipments")) == 2


async def test_a_decoder_is_retried_like_a_handler_and_can_be_mended() -> None:
    formats = [">h"]
    source = Source("orders", decode=lambda data: {"id": struct.unpack(formats[-1], data)[0]})
    async with Harness(shop(source)[0]) as h:
        [job_id] = await h.produce("orders", struct.pack(">i", 255))
        await h.run_until_idle()
        assert (h.job(job_id).state, len(h.failures)) == (JobState.DEAD_LETTERED, 2)
        assert "while decoding the record at offset 0 of orders[0]" in h.history(job_id)[-1].failure_detail
        formats.append(">i")
        await h.requeue(job_id)
        await h.run_due()
        assert h.job(job_id).output_value["order"] == 255


async def test_a_decoder_gets_all_digits_and_no_tombstone() -> None:
    app = App()

    @app.job("book", source=Source("amounts", decode=bytes.decode))
    async def book(amount: Decimal | None) -> str:
        return str(amount)

    async with Harness(app) as h:
        await h.produce("amounts", b"12345678901234567.890")
        await h.produce("amounts", None)
        await h.run_due()
        assert [job.output_value for job in h.jobs()] == ["12345678901234567.890", "None"]


async def test_an_erased_output_is_not_written() -> None:
    app, ship = shop(app=App(encryption=Encryption(Keys({"k": bytes(32)}))))
    async with Harness(app) as h:
        await h.enqueue(ship.job(Order(id=1)), data_key="ann")
        kept = await h.enqueue(ship.job(Order(id=2)), data_key="bob")
        await h.run_due()
        await h.erase("ann")
        assert [record.job_id for record in h.written("shipments")] == [kept]


async def test_a_model_is_written_with_the_aliases_that_it_is_read_by() -> None:
    class Parcel(BaseModel, alias_generator=to_camel):
        gift_wrap: bool = False

    def forward(parcel: Parcel) -> Parcel:
        return parcel

    app = App()
    app.job("with-sink", source="in", sink="out")(forward)
    app.job("without", source="in")(forward)
    async with Harness(app) as h:
        await h.produce("in", {"giftWrap": True})
        await h.run_due()
        assert [record.value for record in h.written("out")] == [b'{"giftWrap":true}']
        assert [job.output_value for job in h.jobs()] == [{"giftWrap": True}, {"gift_wrap": True}]
    schemas = asyncapi(Topics(), list(app.registry))["components"]["schemas"]
    described = [
        schemas[schemas[f"output.{job.wire_name}"]["$ref"].rpartition("/")[2]] for job in app.registry
    ]
    assert [list(each["properties"]) for each in described] == [["giftWrap"], ["gift_wrap"]]


async def test_aliases_of_a_dataclass_are_not_taken_for_lost_fields() -> None:
    @dataclass
    class Line:
        unit_price: int

    class Invoice(BaseModel, alias_generator=to_camel):
        line: Line

    app = App()

    @app.job("bill", sink="out")
    def bill() -> Invoice:
        return Invoice(line=Line(1))

    async with Harness(app, raise_failures=True) as h:
        await h.enqueue(bill.job())
        await h.run_due()
        assert [record.value for record in h.written("out")] == [b'{"line":{"unitPrice":1}}']


async def test_a_sink_of_the_release_before_the_source_keeps_the_key() -> None:
    app, ship = shop()
    async with Harness(app) as h:
        await h.produce("orders", {"id": 1}, key="a")
        await h.run_due()
        ship.source = None
        assert [record.key for record in h.written("shipments")] == [b"a"]


def test_a_deploy_check_reads_the_values_of_records() -> None:
    def check(source: Source, hint: type):
        app = App()

        @app.job("ship", source=source)
        async def ship(renamed: hint) -> None: ...

        checker = CheckTally(app, ())
        checker.check(JobShape("waiting", "default", "ship", None), payload)
        return checker.result(is_complete=True)

    with SyncHarness(shop()[0]) as h:
        payload = h.job(h.produce("orders", {"id": 1})[0]).payload
    assert check(Source("orders"), Order).findings == []
    assert "renamed" in check(Source("orders"), int).findings[0].cause
    assert "that have a `decode`: ship (1)" in check(Source("orders", decode=bytes), int).not_checked[0]


class Piece(BaseModel, alias_generator=to_camel, populate_by_name=True):
    kind: Literal["piece"] = "piece"
    net_weight: int = 1
    free_form: dict[str, int] = {"net_weight": 1}
    inner_piece: Piece | None = None

    @field_serializer("net_weight")
    def in_grams(self, kilograms: int) -> int:
        return 1_000 * kilograms

    @computed_field
    def is_heavy(self) -> bool:
        return False


class Bundle(Piece, alias_generator=str.upper):
    kind: Literal["bundle"] = "bundle"


class Box(BaseModel, alias_generator=to_camel, populate_by_name=True):
    kind: Literal["box"] = "box"
    packed_in: Annotated[Box | Crate, Field(discriminator="kind")] | None


class Crate(Box):
    kind: Literal["crate"] = "crate"


class Pair(NamedTuple):
    number: int
    piece: Piece


def written_after_deploy(hint: object, result: object, worker_sink: str | None) -> bytes:
    app = App()

    @app.job("ship", sink=worker_sink)
    def ship() -> hint:
        return result

    with SyncHarness(app, raise_failures=True) as h:
        h.enqueue(ship.job())
        h.run_due()
        ship.sink = Sink("out")
        [record] = h.written("out")
        assert worker_sink is None or record.value == bytes(h.job(record.job_id).output)
        return record.value


@pytest.mark.parametrize(
    ("hint", "result"),
    [
        (Piece, Piece(inner_piece=Piece())),
        (dict[str, Sequence[Piece | None]], {"net_weight": [Piece(), None]}),
        (list[Bundle | Piece | int], [Piece(), Bundle(), 1]),
        (Box, reduce(lambda outer, _: Box(packed_in=outer), range(40), None)),
        (tuple[Pair, ...], (Pair(1, Piece()), Pair(2, Piece()))),
    ],
)
def test_the_format_does_not_depend_on_whether_the_worker_had_the_sink(hint: object, result: object) -> None:
    assert written_after_deploy(hint, result, None) == written_after_deploy(hint, result, "out")


def test_an_output_that_was_stored_with_aliases_is_never_renamed() -> None:
    class Parcel(BaseModel):
        parcel_id: int = Field(1, serialization_alias="parcelId")

    class Legacy(Parcel):
        parcel_id: int = 1

    class Wrapped(Parcel):
        @model_serializer(mode="wrap")
        def in_envelope(self, write):
            return {"parcel_id": 1, "data": write(self)}

    class Open(BaseModel, extra="allow"):
        pass

    class Swapped(Open):
        a: int = Field(1, serialization_alias="b")
        b: int = Field(2, serialization_alias="a")

    for hint, result in (
        (Wrapped, Wrapped()),
        (SerializeAsAny[Parcel], Legacy()),
        (Open | Parcel, Open(parcel_id=1)),
        (Swapped, Swapped(c=3)),
    ):
        assert written_after_deploy(hint, result, "out") == result.model_dump_json(by_alias=True).encode()


def test_an_output_whose_aliases_cannot_be_known_is_refused() -> None:
    class Sold(BaseModel):
        id: int = Field(serialization_alias="saleId")

    class Refunded(BaseModel):
        id: int = Field(serialization_alias="refundId")

    assert written_after_deploy(Sold | Refunded, Refunded(id=1), "out") == b'{"refundId":1}'
    with pytest.raises(TidelogError, match="fits several types"):
        written_after_deploy(Sold | Refunded, Refunded(id=1), None)


def test_a_new_field_of_the_producer_is_ignored_unless_the_model_forbids_it() -> None:
    class Item(TypedDict):
        id: int

    @dataclass
    class Cart:
        item: Item

    class Closed(BaseModel, extra="forbid"):
        item: dict

    app = App()
    for hint in (Cart, Closed):

        @app.job(hint.__name__, source="in")
        def take(cart: hint) -> object:
            return cart.item

    with SyncHarness(app) as h:
        cart, closed = h.produce("in", {"item": {"id": 1, "new": 2}, "new": 3})
        h.advance(3_600)
        assert (h.job(cart).output_value, h.job(closed).state) == ({"id": 1}, JobState.QUARANTINED)
        checker = CheckTally(app, ())
        checker.check(JobShape("waiting", "default", "Cart", None), h.job(cart).payload)
        assert checker.result(is_complete=True).findings == []


def test_the_error_about_a_binary_field_names_the_settings_that_help() -> None:
    class Payment(BaseModel):
        digest: bytes

    app = App()

    @app.job("pay", sink="out")
    def pay() -> Payment:
        return Payment(digest=b"\xff")

    with SyncHarness(app) as h:
        job_id = h.enqueue(pay.job())
        h.run_due()
        assert 'ser_json_bytes="base64"' in h.job(job_id).terminal_cause


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_dead_letters_have_the_exact_bytes_and_their_key_goes_on(is_encrypted: bool) -> None:
    app = App(encryption=Encryption(Keys({"k": bytes(32)})) if is_encrypted else None)
    shop(Source("orders", dead_letter_topic="failed"), app=app)
    bad = [None, b"null", b"", b"[1]", b"[ 1.10 ]\n", b"\xff", b"x" * 70_000, b"[1]" + b" " * 70_000]
    with SyncHarness(app) as h:
        ids = [h.produce("orders", value, key="a")[0] for value in bad]
        h.produce("orders", b'{ "id": 1 }' + b" " * 70_000, key="a")
        h.run_until_idle()
        assert h.written("failed") == [(b"a", *each) for each in zip(bad, ids, strict=True)]
        assert dict(h.written("failed")[1].headers)["tidelog-offset"] == b"1"
        assert len(h.written("shipments")) == 1


async def test_an_expired_lease_writes_a_dead_letter_only_if_no_attempt_is_left() -> None:
    app, _ = shop(Source("orders", dead_letter_topic="failed"))
    async with Harness(app, worker=WorkerSettings(queues=("other",))) as h:
        [job_id] = await h.produce("orders", b'{"id":1}', key="a")
        while not h.job(job_id).state.is_terminal:
            assert h.written("failed") == []
            assert (await h.execute(Claim(worker_id="crashes", queue="default"))).jobs
            await h.advance(600)
        assert [event.TYPE for event in h.transitions()].count("lease_expired") > 1
        assert h.written("failed") == [(b"a", b'{"id":1}', job_id)]


def test_an_output_becomes_any_number_of_records() -> None:
    made = [None, [], OutputRecord(None, key=7), (OutputRecord("a"), OutputRecord(b"")), b"bytes"]
    app, ship = shop(sink=Sink("out", records=lambda output, _: made[output["order"]]))
    with SyncHarness(app) as h:
        for number in range(4):
            h.produce("orders", {"id": number}, key="a")
        h.run_due()
        assert [record[:2] for record in h.written("out")] == [(b"7", None), (None, b"a"), (None, b"")]
        h.enqueue(ship.job(Order(id=4)))
        h.run_due()
        with pytest.raises(TypeError, match="returned bytes, not OutputRecord"):
            h.written("out")
    for wrong in ({"key": 1.5}, {"headers": {"h": 1}}, {"headers": {"\ud800": ""}}, {"time": 1}):
        with pytest.raises((TypeError, ValueError)):
            OutputRecord("", **wrong)


def as_bytes() -> bytes: ...


async def later(_: bytes) -> None: ...


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda: Source("shop orders"), "is not the name of a topic"),
        (lambda: Source(["a", "b"]), "is not the name of a topic"),
        (lambda: Sink("a\n"), "is not the name of a topic"),
        (lambda: Source("a", start="soon"), "must be 'now' or 'beginning'"),
        (lambda: Source("a", max_waiting=0), "must be 1 or more"),
        (lambda: Source("a", max_waiting_bytes=0), "must be 1 or more"),
        (lambda: Source("a", dead_letter_topic="a"), "would read its own dead letters"),
        (lambda: Source("a", dead_letter_topic=""), "is not the name of a topic"),
        (lambda: Sink("a", records=print, encode=str), "remove its `key` and `encode`"),
        (lambda: Sink("a", records=lambda output: output), "must take the output and the source's record"),
        (lambda: Source("a", decode=later), "must be a function, not async"),
        (lambda: Sink("a", key="id"), "key of the sink a is 'id'"),
        (lambda: App().job("j", source=Sink("a")), r"pass the name of a topic, or a Source\("),
        (lambda: App().job("j", source="a")(lambda: None), "must take the value of a record"),
        (lambda: App().job("j", source="a")(lambda a, b: (a, b)), "Further arguments need defaults"),
        (lambda: App().job("j", sink="a")(as_bytes), "would write as a JSON string"),
        (lambda: App().job("j", source="a", sink="a")(lambda a: a), "would read its own outputs"),
    ],
)
def test_a_wrong_declaration_is_refused(declare, message: str) -> None:
    with pytest.raises(DefinitionError, match=message):
        declare()
