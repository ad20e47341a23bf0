"""A payload of another language gets the options that the same arguments get in Python."""

# ruff: noqa: ARG001, S105, S107  the declarations need their arguments and their defaults

import json
from dataclasses import dataclass
from datetime import UTC, date, datetime
from enum import IntEnum
from typing import Annotated, Literal, TypedDict
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    PlainSerializer,
    SecretStr,
    StringConstraints,
    create_model,
)
from pydantic.alias_generators import to_camel

from tidelog import App, Debounce
from tidelog.handler.type_declaration import declaration_of
from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.declared_options import declared_options
from tidelog_events.fields import read_fields
from tidelog_events.template_values import UnfitArgument
from tidelog_events.wire import to_wire

ID = UUID("0b8f6c1e-52a7-4d3b-9c11-7e2f4a6d8b90")
TWO_PM = datetime(2026, 1, 31, 14, tzinfo=UTC)
FOUR_PM_IN_ATHENS = datetime.fromisoformat("2026-01-31T16:00:00+02:00")


class Plan(IntEnum):
    PRO = 2


class Order(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, validate_by_name=True)

    shop_id: int
    home_region: str = "eu"
    ref: str = Field("none", validation_alias=AliasChoices("ref", AliasPath("refs", 0)))
    trace: UUID = Field(default_factory=uuid4)


@dataclass
class Cart:
    order: Order | None = None


class Row(TypedDict):
    day: date


def announced(definition) -> JobTypeDeclaration:
    """The declaration as an engine reads it."""
    return read_fields(JobTypeDeclaration, to_wire(declaration_of(definition)))


def declare(hint, template, **options):
    def work(value):
        pass

    work.__annotations__ = {"value": hint}
    return App().job("work", concurrency_key=template, **options)(work)


def foreign_key(definition, value):
    payload = json.dumps({"value": value}).encode()
    return declared_options("work", announced(definition), payload).get("concurrency_key")


@pytest.mark.parametrize(
    ("hint", "template", "value", "foreign", "key"),
    [
        (int, "{value}", 17, "17", "17"),
        (int, "{value}", 17, 17.0, "17"),
        (bool, "{value}", True, 1, "true"),
        (Plan, "{value}", Plan.PRO, "2", "2"),
        (Literal["a", 1], "{value}", 1, 1, "1"),
        (UUID, "{value}", ID, str(ID).upper(), str(ID)),
        (UUID | int, "{value}", ID, ID.hex, str(ID)),
        (UUID | str, "{value}", ID, str(ID).upper(), str(ID)),
        (datetime | str, "{value}", FOUR_PM_IN_ATHENS, "2026-01-31T15:00:00+01:00", "2026-01-31T14:00:00Z"),
        (datetime, "{value}", TWO_PM, "2026-01-31T14:00:00.000Z", "2026-01-31T14:00:00Z"),
        (datetime, "{value}", TWO_PM, "2026-01-31T16:00:00+02:00", "2026-01-31T14:00:00Z"),
        (
            Annotated[datetime, PlainSerializer(lambda time: int(time.timestamp()))],
            "{value}",
            TWO_PM,
            int(TWO_PM.timestamp()),
            "2026-01-31T14:00:00Z",
        ),
        (HttpUrl, "{value}", "https://example.org", "https://EXAMPLE.org", "https://example.org/"),
        (Annotated[str, StringConstraints(to_lower=True)], "{value}", "Acme", "ACME", "acme"),
        (Order, "{value.shop_id}", Order(shop_id=7), {"shopId": "7"}, "7"),
        (Order, "{value.shop_id}", Order(shop_id=7), {"shop_id": 7}, "7"),
        (Order, "{value.home_region}", Order(shop_id=7), {"shopId": 7}, "eu"),
        (
            Order,
            "{value.home_region}",
            Order(shop_id=7, home_region="us"),
            {"shopId": 7, "$unset_fields": {"homeRegion": "us"}},
            "us",
        ),
        (Order, "{value.ref}", Order(shop_id=7, ref="r1"), {"shopId": 7, "refs": ["r1"]}, "r1"),
        (Cart, "{value.order.shop_id}", Cart(), {}, None),
        (Cart, "{value.order.home_region}", Cart(Order(shop_id=7)), {"order": {"shopId": 7}}, "eu"),
        (Row, "{value.day}", {"day": TWO_PM.date()}, {"day": "2026-01-31T00:00:00Z"}, "2026-01-31"),
        (dict[str, UUID], "{value.id}", {"id": ID}, {"id": ID.hex}, str(ID)),
    ],
)
def test_each_spelling_that_a_worker_accepts_gives_the_key_of_python(hint, template, value, foreign, key):
    work = declare(hint, template)
    by_worker = work.job_type.options.of(json.dumps({"value": foreign}).encode())
    assert by_worker.get("concurrency_key") == key
    assert work.job(value).options.get("concurrency_key") == key
    assert foreign_key(work, foreign) == key


def test_python_takes_a_key_from_the_validated_value():
    work = declare(Annotated[str, AfterValidator(str.lower)], "{value}")
    assert work.job_type.request_for(b'{"value":"ACME"}').options == {"concurrency_key": "acme"}


def test_all_options_follow_from_the_announced_declaration():
    debounce = Debounce("{tenant}/{region}", quiet=2, at_most=9.5)

    @App().job("work", priority="high", debounce=debounce, data_key="of-{tenant}", tags=[{"in": "{region}"}])
    def work(tenant: str, region: str = "eu") -> None:
        pass

    options = declared_options("work", announced(work), b'{"tenant":"acme"}')
    assert options == work.job("acme").options
    assert options == {
        "priority": 3,
        "data_key": "of-acme",
        "debounce": {"key": "acme/eu", "quiet_seconds": 2, "at_most_seconds": 9.5},
        "tags": [{"in": "eu"}],
    }
    overridden = declared_options("work", announced(work), b"null", without=("debounce", "data_key"))
    assert overridden == {"priority": 3, "tags": [{"in": "eu"}]}


@pytest.mark.parametrize(
    ("hint", "name", "value", "problem"),
    [
        (int, "value", "seventeen", "is not a valid int"),
        (str, "value", 17, "is not a valid str"),
        (datetime, "value", "0001-01-01T00:00:00+02:00", "is a datetime"),
        (Order, "value.shop_id", {}, "is missing"),
        (Order, "value.shop_id", [7], "is missing"),
        (Order, "value.trace", {"shopId": 7}, "is missing"),
        (dict, "value.id", {"id": 1.5}, "is a float"),
        (dict, "value.id", {"id": [[]]}, "is a list"),
    ],
)
def test_a_value_that_gives_no_key_is_named(hint, name, value, problem):
    with pytest.raises(UnfitArgument, match=f"concurrency_key needs {name}, which {problem}"):
        foreign_key(declare(hint, f"{{{name}}}"), value)


class Login(BaseModel):
    user: str = "root"
    password: SecretStr = "hunter2"


def test_the_declaration_has_the_schemas_but_no_default_since_it_may_be_secret():
    app = App()

    @app.job("plain")
    def plain(order: Order, pin: int = 4711, token: str = "hunter2") -> list[Row]:
        return []

    @app.job("secret", concurrency_key="{login.user}")
    def secret(login: Login = Login()) -> None:  # noqa: B008
        pass

    arguments = json.loads(announced(plain).arguments_schema)
    assert arguments["required"] == ["order"]
    assert arguments["properties"]["pin"] == {"type": "integer"}
    assert arguments["$defs"]["Order"]["required"] == ["shopId"]
    assert json.loads(announced(plain).result_schema)["$defs"]["Row"]["required"] == ["day"]
    assert not announced(secret).encrypted, "its workers could not read an envelope"
    assert b"password" in announced(secret).arguments_schema
    assert "hunter2" not in json.dumps([to_wire(announced(each)) for each in (plain, secret)])


def test_a_default_that_differs_between_processes_does_not_change_the_declaration():
    def declared_at(now: float):
        since = create_model("Since", at=(float, now), span=(int, Field(default_factory=lambda: int(now))))

        @App().job("work")
        def work(since: since, until: float = now) -> since:
            pass

        return announced(work)

    assert declared_at(1.5) == declared_at(2.5)
