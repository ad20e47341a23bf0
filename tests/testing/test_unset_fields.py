"""A model arrives with the values that it had, and with the same fields unset, whatever a deploy changes."""

import json
import math
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any, Literal
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AliasChoices,
    BaseModel,
    ConfigDict,
    Field,
    RootModel,
    SecretBytes,
    SecretStr,
    ValidationError,
    create_model,
    field_serializer,
    model_validator,
)

from tidelog import App, InvalidArguments, ObserverContext, Retry, StrictContext, ValueUnreadable, returning
from tidelog.encryption import Encryption, Keys
from tidelog.handler import signature
from tidelog.handler.durable import step_records
from tidelog.testing import Harness
from tidelog.values.typed import unset_writer
from tidelog_events.transitions import Enqueued, StepRecorded
from tidelog_events.unset_fields import UNSET_FIELDS


class Address(BaseModel):
    street: str | None = None
    city: str = "Bonn"


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None
    address: Address | None = None
    labels: list[str] = Field(default_factory=list)


@dataclass
class Change:
    patches: dict[str, list[Patch]]


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    id: UUID = Field(default_factory=uuid4)
    toys: list[str] = []


class Dog(Cat):
    kind: Literal["dog"] = "dog"


SENTINEL = object()
PATCHES = [Patch(), Patch(name="Anna"), Patch(email=None), Patch(address=Address(city="Bonn"), labels=[])]


def changes(patch):
    return patch.model_dump(exclude_unset=True)


@pytest.mark.parametrize("patch", PATCHES, ids=lambda patch: str(changes(patch)))
async def test_arguments_steps_calls_and_signals_keep_the_unset_fields(patch):
    app, seen = App(), []

    def read() -> Patch:
        return patch

    @app.job("child")
    async def child(given: Patch) -> Patch:
        return given

    @app.job("update", retry=Retry(max_attempts=1))
    async def update(ctx: StrictContext, given: Patch, change: Change) -> None:
        found = await ctx.step("read", read), await ctx.call("child", child.job(given))
        seen.extend((given, change.patches["a"][0], *found, await ctx.wait_for("edit", Patch, timeout=60)))

    async with Harness(app) as h:
        await h.signal_job(await h.enqueue(update.job(patch, Change({"a": [patch]}))), "edit", patch)
        await h.run_until_idle()
    assert seen
    assert [changes(each) for each in seen] == [changes(patch)] * len(seen)


async def test_an_argument_keeps_fields_with_other_defaults_unset():
    class Ticket(BaseModel):
        title: str = ""
        status: Literal["open", "closed"] = "open"
        address: Address = Field(default_factory=Address)
        notes: list[str] = Field(default_factory=lambda: [])  # noqa: PIE807

    app = App()

    @app.job("edit")
    async def edit(ticket: Ticket) -> dict[str, str]:
        return changes(ticket)

    async with Harness(app) as h:
        assert await h.call(edit.job(Ticket(title="Help"))) == {"title": "Help"}


async def test_a_recorded_value_holds_a_default_that_a_deploy_might_change():
    app = App()

    def locate() -> Address:
        return Address()

    child = app.job("child")(locate)

    @app.job("ship")
    async def ship(ctx: StrictContext) -> None:
        await ctx.step("step", locate)
        await ctx.call("call", child.job())

    async with Harness(app) as h:
        job_id = await h.enqueue(ship.job())
        await h.run_until_idle()
        values = {step.name: step.value for step in await h.client.steps(job_id)}
    assert [values[name] for name in ("step", "call")] == [{"street": None, "city": "Bonn"}] * 2


async def test_a_field_that_its_default_would_not_restore_is_sent():
    app, seen = App(), []

    @app.job("feed")
    async def feed(pet: Cat | Dog) -> None:
        seen.append(pet)

    dog = Dog()
    dog.toys.append("ball")
    async with Harness(app) as h:
        await h.call(feed.job(dog))
    assert seen == [dog]


async def test_a_call_that_was_recorded_with_all_fields_continues(monkeypatch):
    app = App()

    @app.job("child")
    async def child(ctx: StrictContext, given: Patch) -> str | None:
        await ctx.sleep("slow", 60)
        return given.name

    @app.job("caller")
    async def caller(ctx: StrictContext) -> None:
        await ctx.gather(ctx.call("child", child.job(Patch(name="Anna"))), ctx.sleep("wake", 30))

    async with Harness(app) as h:
        with monkeypatch.context() as patch:
            patch.setattr(unset_writer, "unset_fields", lambda *_: ({}, {}))
            job_id = await h.enqueue(caller.job())
            await h.run_due()
        assert "email" in json.loads(h.jobs(wire_name="child")[0].payload)["given"]
        await h.advance(120)
        h.assert_state(job_id, "Succeeded")


async def test_unset_fields_still_tell_the_classes_of_a_union_apart():
    class Approve(BaseModel):
        comment: str | None = None

    class Reject(BaseModel):
        reason: str | None = None

    app, seen = App(), []

    def decide() -> Approve | Reject:
        return Reject()

    child = app.job("child")(decide)

    @app.job("review")
    async def review(ctx: StrictContext, given: Approve | Reject) -> None:
        found = await ctx.step("step", decide), await ctx.call("call", child.job())
        seen.extend((given, *found, await ctx.wait_for("signal", Approve | Reject, timeout=60)))

    async with Harness(app) as h:
        await h.signal_job(await h.enqueue(review.job(Reject())), "signal", Reject())
        await h.run_until_idle()
    assert seen == [Reject()] * 4


def order_class(currency="EUR", limit=None, extra="ignore"):
    """The model as a deploy with these defaults has it."""
    return create_model(
        "Order",
        __config__=ConfigDict(extra=extra),
        amount=int,
        currency=(str, Field(currency, alias="currencyCode")),
        limit=(int | None, limit),
    )


def job_taking(hint):
    """A job whose only argument, `value`, has this hint."""

    def take(value) -> None: ...

    take.__annotations__["value"] = hint
    return App().job("take")(take)


def received(payload, hint):
    return job_taking(hint).signature.decode_arguments(payload)["value"]


def as_the_last_release_reads(text):
    """It knows no member for unset fields, and its models ignore that key."""
    return json.loads(text, object_hook=lambda found: {k: v for k, v in found.items() if k != UNSET_FIELDS})


@pytest.mark.parametrize("extra", ["ignore", "forbid", "allow"])
async def test_no_stored_value_follows_the_default_of_a_later_deploy(extra):
    old, new = order_class(extra=extra), order_class("USD", 5, extra)
    app, seen, current = App(), [], old

    def quote() -> old:
        return old(amount=100)

    child = app.job("quote")(quote)

    @App().job("quote")
    def new_quote() -> new: ...

    @app.job("pass-on")
    async def pass_on(order: new) -> None:
        seen.append(order)

    @app.job("charge")
    async def charge(ctx: StrictContext, order: new) -> None:
        step = await ctx.step("step", returning(current, lambda: current(amount=100)))
        await ctx.call("call", child.job())
        signal = await ctx.wait_for("signal", current, timeout=3600)
        await ctx.call("pass-on", pass_on.job(order))
        seen.extend((order, step, signal))

    async with Harness(app) as h:
        job_id = await h.enqueue(
            "charge", {"order": json.loads(job_taking(old).job(quote()).payload)["value"]}
        )
        await h.run_due()
        current = new
        await h.signal_job(job_id, "signal", quote())
        await h.run_until_idle()
        seen.append(await h.result(h.jobs(wire_name="quote")[0].job_id, new_quote))
    assert [(each.currency, each.limit, changes(each)) for each in seen] == [
        ("EUR", None, {"amount": 100})
    ] * 5


@pytest.mark.parametrize(
    ("hint", "wrap", "unwrap"),
    [
        (lambda order: list[order | None], lambda order: [None, order], lambda value: value[1]),
        (lambda order: dict[date, order], lambda order: {date.min: order}, lambda value: value[date.min]),
        (lambda order: RootModel[list[order]], lambda order: [order], lambda value: value.root[0]),
        (
            lambda order: create_model("Cart", first=(order, Field(alias="firstOrder"))),
            lambda order: {"firstOrder": order},
            lambda value: value.first,
        ),
    ],
)
def test_a_nested_model_keeps_its_default_too(hint, wrap, unwrap):
    old, new = order_class(), order_class("USD")
    order = unwrap(received(job_taking(hint(old)).job(wrap(old(amount=100))).payload, hint(new)))
    assert (order.currency, changes(order)) == ("EUR", {"amount": 100})


async def test_a_step_that_returns_a_dict_for_a_model_records_the_defaults():
    app = App()

    @app.job("ship")
    async def ship(ctx: StrictContext) -> dict[str, str]:
        return changes(await ctx.step("step", returning(Address, lambda: {"street": "Ring"})))

    async with Harness(app) as h:
        assert await h.call(ship.job(), key="a") == {"street": "Ring"}
        assert (await h.client.steps("default/a"))[0].value == {"street": "Ring", "city": "Bonn"}


async def test_encrypted_arguments_keep_their_defaults_and_their_secrets():
    old, new = (create_model("Login", key=SecretBytes, region=(str, default)) for default in ("eu", "us"))
    encryption = Encryption(Keys({"one": bytes(32)}, current="one"))
    sender, worker = App(encryption=encryption), App(encryption=encryption)

    @sender.job("login")
    async def send(login: old) -> None: ...

    @worker.job("login")
    async def log_in(login: new) -> list[str]:
        return [login.key.get_secret_value().hex(), login.region, *login.model_fields_set]

    async with Harness(worker) as h:
        job_id = await h.enqueue(send.job(old(key=b"\xff")))
        h.assert_enqueued("login", payload={"login": {"region": "eu"}})
        assert await h.result(job_id) == ["ff", "eu", "key"]


def test_the_models_of_an_iterator_keep_their_unset_fields():
    payload = job_taking(Iterable[Patch]).job(iter(PATCHES)).payload
    assert list(map(changes, received(payload, Iterable[Patch]))) == list(map(changes, PATCHES))


def test_a_field_that_has_become_required_gets_its_stored_default():
    payload = job_taking(Address).job(Address()).payload
    assert received(payload, create_model("Address", city=str)).city == "Bonn"


@pytest.mark.parametrize("extra", ["ignore", "forbid", "allow"])
def test_a_deploy_may_remove_a_field_that_nobody_has_set(extra):
    old = order_class(extra=extra)
    new = create_model(
        "Order",
        __config__=ConfigDict(extra=extra),
        amount=int,
        currency=(str, Field("USD", alias="currencyCode")),
    )
    [order] = received(job_taking(list[old]).job([old(amount=100)]).payload, list[new])
    assert (dict(order), changes(order)) == ({"amount": 100, "currency": "EUR"}, {"amount": 100})


def test_a_removed_field_does_not_turn_one_class_of_a_union_into_another():
    def closed(name, *fields):
        optional = dict.fromkeys(fields, (str | None, None))
        return create_model(name, __config__=ConfigDict(extra="forbid"), **optional)

    payload = b'{"value":{"$unset_fields":{"reason":null,"note":null}}}'
    with pytest.raises(signature.PayloadUndecodable):
        received(payload, closed("Approve", "comment") | closed("Reject", "reason"))


class RenamedByAlias(BaseModel):
    road: str | None = Field(None, validation_alias=AliasChoices("road", "street"))
    town: str = Field("Ulm", validation_alias=AliasChoices("town", "city"))


class RenamedByValidator(BaseModel):
    road: str | None = None
    town: str = "Ulm"

    @model_validator(mode="before")
    @classmethod
    def rename(cls, fields):
        return {{"street": "road", "city": "town"}.get(key, key): value for key, value in fields.items()}


@pytest.mark.parametrize("renamed", [RenamedByAlias, RenamedByValidator])
def test_a_renamed_field_keeps_its_value_and_stays_unset(renamed):
    address = received(job_taking(Address).job(Address()).payload, renamed)
    assert (dict(address), changes(address)) == ({"road": None, "town": "Bonn"}, {})


@pytest.mark.parametrize("alias", ["serialization_alias", "validation_alias"])
def test_a_field_keeps_its_default_if_it_is_read_by_another_name_than_it_is_written(alias):
    old, new = (create_model("Order", currency=(str, Field(each, **{alias: "code"}))) for each in "€$")
    order = received(job_taking(old).job(old()).payload, new)
    assert (order.currency, changes(order)) == ("€", {})


def test_a_secret_default_is_not_stored_even_if_a_serializer_reveals_it():
    class Request(BaseModel):
        token: SecretStr = SecretStr("sk-1234")
        region: str = "eu"

        @field_serializer("token")
        def reveal(self, token):
            return token.get_secret_value()

    job = job_taking(Request).job
    assert json.loads(job(Request()).payload) == {"value": {UNSET_FIELDS: {"region": "eu"}}}
    assert json.loads(job(Request(region="us")).payload) == {"value": {"region": "us"}}


def test_a_field_that_somebody_has_added_to_the_json_is_set():
    payload = b'{"value":{"city":"Ulm","$unset_fields":{"street":null,"city":"Bonn"}}}'
    assert changes(received(payload, Address)) == {"city": "Ulm"}


def test_odd_defaults_and_validators_do_not_cost_the_other_fields_their_values():
    def filter_class(currency_default):
        class Filter(BaseModel):
            name: str = None
            below: float = math.inf
            marker: Any = SENTINEL
            token: SecretStr = SecretStr("sk-1234")
            text: str | None = None
            currency: str = currency_default

            @model_validator(mode="after")
            def has_a_condition(self):
                assert self.model_fields_set
                assert "name" not in self.model_fields_set or "text" not in self.model_fields_set
                return self

        return Filter

    old = filter_class("EUR")
    payload = job_taking(old).job(old(text="a")).payload
    assert json.loads(payload)["value"][UNSET_FIELDS] == {"name": None, "currency": "EUR"}
    assert dict(received(payload, filter_class("USD"))) == dict(old(text="a"))


async def test_readers_without_types_see_all_fields():
    app, seen = App(), []
    complete = {"address": {"street": None, "city": "Bonn"}}

    @app.job("ship")
    async def ship(ctx: StrictContext, address: Address) -> None:
        seen.append({"address": await ctx.wait_for("moved", timeout=60)})
        assert address == Address()

    @app.observer("audit", types=["enqueued"])
    async def audit(event: Enqueued, ctx: ObserverContext) -> None:
        seen.extend((json.loads(event.payload), (await ctx.job()).payload_value))

    async with Harness(app) as h:
        job_id = await h.enqueue(ship.job(Address()))
        h.assert_enqueued("ship", payload=complete)
        await h.signal_job(job_id, "moved", Address())
        await h.run_until_idle()
        assert [job.job_id for job in (await h.client.jobs().page(arguments="city=Bonn")).jobs] == [job_id]
        assert [*seen, h.job(job_id).payload_value] == [complete] * 4


async def test_the_last_release_finds_the_json_that_it_would_have_written():
    app = App()

    @app.job("ship")
    async def ship(ctx: StrictContext, address: Address) -> None:
        await ctx.step("step", returning(Address, lambda: address))
        await ctx.wait_for("signal", Address, timeout=60)

    async with Harness(app) as h:
        job_id = await h.enqueue(ship.job(Address()))
        await h.signal_job(job_id, "signal", Address())
        await h.run_until_idle()
        stored = {each.name: each.value for each in h.transitions() if isinstance(each, StepRecorded)}
        stored["payload"] = h.job(job_id).payload
    assert {name: as_the_last_release_reads(text) for name, text in stored.items()} == {
        "payload": {"address": {}},
        "step": {"city": "Bonn"},
        "signal": {"street": None, "city": "Bonn"},
    }


def test_the_last_release_refuses_a_payload_whose_model_would_keep_the_member():
    order = order_class(extra="allow")
    arguments = create_model("Arguments", __config__=ConfigDict(extra="forbid"), value=order)
    with pytest.raises(ValidationError, match="extra_forbidden"):
        arguments.model_validate_json(job_taking(order).job(order(amount=100)).payload)


def test_an_argument_cannot_smuggle_fields_in_the_reserved_key():
    with pytest.raises(InvalidArguments, match=r"'value' .* reserves"):
        job_taking(dict[str, Any]).job({UNSET_FIELDS: {"role": "admin"}})


class Approve(BaseModel):
    by: str


class Reject(BaseModel):
    by: str


class Answer(BaseModel):
    decision: Approve | Reject


@pytest.mark.parametrize(
    ("hint", "value", "is_ambiguous"),
    [
        (Answer, Answer(decision=Reject(by="ann")), True),
        (str | Decimal, Decimal("19.99"), True),
        (list[str] | list[date], [date.min], True),
        (str | Decimal, "free", False),
        (float | Decimal | None, Decimal("19.99"), False),
        (dict[str, int | str | None], {"a": "1"}, False),
        (list[int] | tuple[int, ...], [1], False),
        (Cat | Dog, Dog(), False),
    ],
)
async def test_signals_and_outputs_refuse_an_ambiguous_union(hint, value, is_ambiguous):
    app = App()

    @app.job("produce")
    async def produce() -> hint:
        return value

    @app.job("wait")
    async def wait(ctx: StrictContext) -> bool:
        return await ctx.wait_for("answer", hint, timeout=60) == value

    async with Harness(app) as h:
        job_id = await h.enqueue(wait.job())
        await h.signal_job(job_id, "answer", value)
        await h.run_until_idle()
        if is_ambiguous:
            assert "fits several classes" in h.job(job_id).terminal_cause
            with pytest.raises(ValueUnreadable, match="fits several classes"):
                await h.call(produce.job())
        else:
            assert h.job(job_id).output_value is True
            assert await h.call(produce.job()) == value


async def test_a_job_that_has_acted_on_an_ambiguous_signal_continues(monkeypatch):
    app = App()

    @app.job("review")
    async def review(ctx: StrictContext) -> str:
        answer = await ctx.wait_for("answer", Answer, timeout=60)
        await ctx.step("notify", lambda: None)
        await ctx.sleep("rest", 60)
        return answer.decision.by

    async with Harness(app) as h:
        job_id = await h.enqueue(review.job())
        await h.signal_job(job_id, "answer", {"decision": {"by": "ann"}})
        with monkeypatch.context() as patch:  # the last release did not look into a model
            patch.setattr(step_records, "is_ambiguous", lambda *_: False)
            await h.run_due()
        await h.advance(60)
        h.assert_state(job_id, "Succeeded")
