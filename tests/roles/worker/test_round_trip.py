"""A handler receives the arguments that `.job(...)` accepted, and an output is stored whole, or refused."""

# ruff: noqa: S106  the secrets are made up

import dataclasses
import inspect
import json
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from functools import cached_property, reduce
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    Base64Bytes,
    Base64Str,
    Base64UrlBytes,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    PlainSerializer,
    PlainValidator,
    PrivateAttr,
    RootModel,
    Secret,
    SecretBytes,
    SecretStr,
    ValidationError,
    computed_field,
    create_model,
    field_serializer,
)
from pydantic.alias_generators import to_camel

from tidelog import (
    App,
    DefinitionError,
    InvalidArguments,
    JobContext,
    JobState,
    StrictContext,
    Workflow,
    returning,
)
from tidelog.testing import Harness

BERLIN = ZoneInfo("Europe/Berlin")
ID = UUID(int=7)
T = TypeVar("T")


class Cat(BaseModel):
    name: str


class Dog(BaseModel):
    name: str


class Lion(Cat):
    pride: int


class Signup(BaseModel):
    email: str
    password: SecretStr | None = None


class Login(BaseModel):
    password: Annotated[SecretStr, Field(min_length=11)]


class Revealed(BaseModel):
    token: SecretStr

    @field_serializer("token")
    def _reveal(self, token):
        return token.get_secret_value()


class Hidden(BaseModel):
    note: str = Field(default="", exclude=True)


class Reading(BaseModel):
    value: Any


class Cached(BaseModel):
    number: int
    _lock = PrivateAttr(default_factory=threading.Lock)

    @cached_property
    def double(self):
        return 2 * self.number


class Total(BaseModel):
    net: int

    @computed_field
    @property
    def gross(self) -> int:
        return 2 * self.net


class StrictTotal(Total, extra="forbid"):
    pass


class Renamed(BaseModel):
    user_id: int = Field(default=0, serialization_alias="userId")


class Open(BaseModel, extra="allow"):
    user_id: int = Field(default=0, validation_alias="user")


class Loose(BaseModel):
    count: int = None


class Box(BaseModel, Generic[T]):
    item: T


@dataclasses.dataclass(eq=False)
class Point:
    x: int


@dataclasses.dataclass
class Counter:
    seen: int = dataclasses.field(default=0, init=False)


@dataclasses.dataclass
class Square:
    side: int
    area: int = dataclasses.field(init=False)

    def __post_init__(self):
        self.area = self.side**2


class Pair(NamedTuple):
    left: int
    right: int


class Money:
    def __init__(self, cents):
        self.cents = cents


class Corner(Enum):
    ORIGIN = (0, 0)


class Colour(StrEnum):
    RED = "red"


def money(serializer):
    read = PlainValidator(lambda value: value if isinstance(value, Money) else Money(value))
    return Annotated[Money, read, PlainSerializer(serializer)]


def handler(hint, app=None, result=Any):
    """A job with the argument `value`."""

    def echo(value):
        return value

    echo.__annotations__ = {"value": hint, "return": result}
    return (app or App()).job("echo")(echo)


def received(hint, value):
    job = handler(hint)
    return job.signature.decode_arguments(job.job(value).payload)["value"]


def used(value):
    assert value.double
    return value


@pytest.mark.parametrize(
    ("hint", "value", "path", "remedy"),
    [
        (SecretStr, SecretStr("hunter2"), "", "log is not encrypted"),
        (SecretStr, "hunter2", "", "log is not encrypted"),
        (SecretBytes, SecretBytes(b"hunter2"), "", "log is not encrypted"),
        (Secret[int], 5, "", "log is not encrypted"),
        (Signup, Signup(email="a", password="hunter2"), ".password", "log is not encrypted"),
        (Login, Login(password="hunter2hunter2"), ".password", "log is not encrypted"),
        (Any, {"auth": [SecretStr("hunter2")]}, "[…][0]", "log is not encrypted"),
        (Iterable[SecretStr], ["hunter2"], "[0]", "log is not encrypted"),
        (Hidden, Hidden(note="hunter2"), ".note", "not excluded"),
        pytest.param(
            *(Annotated[str, Field(exclude=True)], "hunter2", "", "could not be read"),
            marks=pytest.mark.filterwarnings("ignore:The 'exclude' attribute"),
        ),
        (list[Cat], [Lion(name="a", pride=1)], "[0]", "Name Lion in the type hint"),
        (Open, Open(user=0), ".user_id", "another value"),
        (Cat | Dog, Dog(name="a"), "", "arrive as Cat. Give each class of the union a Literal field"),
        (str | bytes, b"a", "", "outside of a union with str"),
        (Annotated[int, AfterValidator(lambda n: n + 1)], 1, "", "validator can run twice"),
        (time, time(9, tzinfo=BERLIN), "", "time zone"),
        (Corner, Corner.ORIGIN, "", "could not be read"),
        (dict[tuple[int, int], str], {(1, 2): "a"}, "", "could not be read"),
        (Any, ID, "", "arrive as str. Name UUID in the type hint"),
        (Any, Cat(name="a"), "", "arrive as dict. Name Cat in the type hint"),
        (Any, {1, 2}, "", "arrive as list"),
        (dict, {1: "a"}, "", "other keys"),
        (dict[str, Any], {"price": Decimal("1.10")}, "[…]", "Name Decimal"),
        (Reading, Reading(value=float("nan")), "", "JSON"),
        (float, float("nan"), "", "cannot be converted to JSON"),
        (bytes, b"\xff", "", "cannot be converted to JSON"),
        (Cat, Cat.model_construct(name=1), "", "could not be read"),
        (Any, reduce(lambda inner, _: [inner], range(220), []), "", "JSON"),
        (money(lambda value: value.cents // 100), Money(150), "[…]", "another value"),
    ],
)
def test_an_argument_that_would_change_is_refused_with_its_name_and_a_remedy(hint, value, path, remedy):
    with pytest.raises(InvalidArguments, match=remedy) as raised:
        handler(hint).job(value)
    assert f"'value{path}' of job 'echo'" in str(raised.value)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Decimal, Decimal("12345678901234567.890")),
        (int, 2**80),
        (dict[int, set[UUID]], {1: {ID}}),
        (timedelta, timedelta(days=-1, microseconds=1)),
        (Path, Path("a b/c")),
        (time, time(9, tzinfo=UTC)),
        (deque[int], deque([1])),
        (Pair, Pair(1, 2)),
        (Square, Square(2)),
        (Any, {"colour": Colour.RED}),
        (SecretStr | None, None),
        (Signup, Signup(email="a")),
        (Revealed, Revealed(token="on purpose")),
        (Hidden, Hidden()),
        (Cat | Dog, Cat(name="a")),
        (Box[int], Box(item=1)),
        (RootModel[list[date]], RootModel[list[date]]([date(2026, 1, 1)])),
        # These were accepted and then changed or quarantined.
        (StrictTotal, StrictTotal(net=1)),
        (Renamed, Renamed(user_id=5)),
        (Loose, Loose()),
    ],
)
def test_an_argument_arrives_equal(hint, value):
    assert received(hint, value) == value


def test_values_that_equality_cannot_judge_are_accepted():
    assert received(Cached, used(Cached(number=2))).number == 2
    assert received(Point, Point(3)).x == 3
    assert received(money(lambda value: value.cents), Money(150)).cents == 150
    assert received(Annotated[Decimal, Field(allow_inf_nan=True)], Decimal("NaN")).is_nan()
    repeated = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN)
    assert received(datetime, repeated).isoformat() == "2026-10-25T02:30:00+01:00"
    assert list(received(Iterable[Renamed], iter([Renamed(user_id=5)]))) == [Renamed(user_id=5)]


@pytest.mark.parametrize("hint", [list[int], Sequence[int], Any])
def test_a_tuple_may_stand_for_a_list(hint):
    assert received(hint, (1, 2)) == [1, 2]


def test_the_type_hint_converts_an_argument_once():
    assert received(Json[list[int]], "[1]") == [1]
    assert received(Base64Bytes, b"/w==") == b"\xff"
    assert received(Annotated[str, AfterValidator(str.lower)], "Ann") == "ann"


class Attachment(BaseModel):
    data: Base64Bytes = Field(alias="content")
    name: str = ""


BASE64_PLACES = [
    (Base64Bytes, lambda data: data),
    (Base64UrlBytes, lambda data: data),
    (Base64Bytes | None, lambda data: data),
    (int | Base64Bytes, lambda data: data),
    (list[Base64Bytes], lambda data: [b"YQ==", data]),
    (list[Base64Bytes], lambda data: iter([data])),
    (Iterable[Base64Bytes], lambda data: iter([data])),
    (tuple[list[Base64Bytes]], lambda data: (iter([data]),)),
    (dict[str, tuple[Base64Bytes, int]], lambda data: {"a": (data, 1)}),
    (Attachment, lambda data: {"content": data}),
    (list[Cat | Attachment], lambda data: [{"content": data}]),
]


@pytest.mark.parametrize(("hint", "place"), BASE64_PLACES)
def test_bytes_are_decoded_only_if_they_are_base64(hint, place):
    for raw in (b"%PDF-1.7\n\xff\xfe\x00 page", b"\xff\xfe", b"some text", b"YQ==YQ=="):
        with pytest.raises(
            InvalidArguments, match=r"'value' .* is not base64 .*b64encode|decoding error|are wrong"
        ):
            handler(hint).job(place(raw))
    for valid in (
        b"YWJj" * 30,
        b"YWJj" * 19 + b"\n" + b"YWJj" * 11 + b"\n",
        "YWJj" * 30,
        b"YWJj" * 30 + b"==",
    ):
        assert b'"' + b"YWJj" * 30 + b'"' in handler(hint).job(place(valid)).payload


def test_a_file_with_long_padding_is_refused():
    """A check that takes quadratic time would not end."""
    with pytest.raises(InvalidArguments, match="is not base64"):
        handler(Base64Bytes).job(b"some" + b" " * 2_000_000 + b"text")


def test_other_strings_beside_base64_stay_as_they_are():
    assert received(Attachment, {"content": b"", "name": "%!"}).name == "%!"
    assert received(Base64UrlBytes, b"-_8=") == received(Base64Bytes, b"+/8=") == b"\xfb\xff"
    assert received(Base64Bytes, b"JVBERv8=") == b"%PDF\xff"
    for hint, value in (
        (Base64Str, "YW!Jj"),
        (Base64Bytes, b"-_-_YWJj"),
        (Attachment, {"content": "%!", "name": "%!"}),
    ):
        with pytest.raises(InvalidArguments, match="is not base64"):
            handler(hint).job(value)


async def test_a_step_returns_its_bytes_unchanged_or_fails():
    app, raw = App(), b"%PDF\xff"

    @app.job("read")
    async def read(ctx: StrictContext) -> Base64Bytes:
        return await ctx.step("file", returning(Base64Bytes, lambda: raw))

    @app.job("attach")
    async def attach(ctx: StrictContext) -> None:
        await ctx.step("file", returning(Attachment, lambda: {"content": b"some text"}))

    async with Harness(app) as h:
        kept, refused = await h.enqueue(read.job()), await h.enqueue(attach.job())
        await h.run_due()
        assert h.job(kept).output_value == "JVBERv8="
        assert "is not base64" in h.job(refused).terminal_cause


def test_a_field_of_a_dataclass_that_cannot_be_passed_is_refused():
    counter = Counter()
    counter.seen = 3
    with pytest.raises(InvalidArguments, match="'value"):
        handler(Counter).job(counter)


def test_a_payload_keeps_its_computed_fields():
    assert handler(Total).job(Total(net=1)).payload == b'{"value":{"net":1,"gross":2}}'


def test_a_model_may_be_completed_after_the_declaration():
    class Parent(BaseModel):
        child: Child

    job = handler(Parent, result=Parent)

    class Child(BaseModel):
        value: Any

    Parent.model_rebuild()
    assert job.job(Parent(child=Child(value=1))).payload == b'{"value":{"child":{"value":1}}}'
    with pytest.raises(InvalidArguments, match=r"value\.child\.value"):
        job.job(Parent(child=Child(value=ID)))


def test_the_declaration_refuses_only_what_can_never_work():
    with pytest.raises(DefinitionError, match=r"argument 'value\.item' .* no JSON can give"):
        handler(Box[Callable])
    with pytest.raises(DefinitionError, match=r"result\.password of job 'echo' is a secret"):
        handler(Any, result=Login)
    assert handler(Callable | None, result=Signup).job(None).payload == b'{"value":null}'
    assert handler(Revealed, result=Revealed).signature.encode_output(Revealed(token="a")) == b'{"token":"a"}'


async def test_a_handler_with_a_secret_argument_warns_and_still_reads_stored_payloads(caplog):
    app = App()
    handler(Signup)
    assert not caplog.messages

    @app.job("sign-in")
    async def sign_in(login: Login) -> int:
        return len(login.password)

    assert "'login.password' of job 'sign-in' is a secret" in caplog.text
    async with Harness(app) as harness:
        job_id = await harness.enqueue("sign-in", {"login": {"password": "twelve chars"}})
        await harness.run_due()
        assert harness.job(job_id).output_value == 12


async def test_arguments_arrive_equal_through_schedules_follow_ups_and_workflows():
    app, seen = App(), []
    value = (Renamed(user_id=5), Decimal("1.10"), {"large": 10**30, "real": 1e23, "whole": 1.0})
    job = handler(tuple[Renamed, Decimal, Any], app)
    job.function = lambda value: seen.append(value)

    @app.job("first")
    async def first(ctx: JobContext) -> None:
        ctx.follow_up(job.job(value))

    app.schedule("default/echo", "0 * * * *", job.job(value))
    async with Harness(app) as harness:
        workflow = Workflow("one")
        workflow.add("echo", job.job(value))
        await harness.start_workflow(workflow)
        await harness.enqueue(first.job())
        await harness.advance(3_600)
    assert list(map(repr, seen)) == [repr(value)] * 3


async def ended(result, value):
    app = App()

    async def produce():
        return value

    produce.__annotations__ = {"return": result}
    job = app.job("produce")(produce)
    async with Harness(app) as harness:
        job_id = await harness.enqueue(job.job())
        await harness.run_due()
        return harness.job(job_id)


@pytest.mark.parametrize(
    ("hint", "value", "message"),
    [
        (Any, {"token": SecretStr("hunter2")}, "output[…] of job 'produce' is a secret"),
        (Any, {ID: SecretStr("hunter2")}, "output[…] of job 'produce' is a secret"),
        (Signup, Signup(email="a", password="hunter2"), "output.password of job 'produce' is a secret"),
        (list[Cat], [Lion(name="a", pride=1)], "output[0].pride of job 'produce' would be left out"),
        (
            Cat,
            create_model("Tagged", __base__=Cat, tag=(int, 7))(name="a"),
            "output.tag of job 'produce' would",
        ),
        (Hidden, Hidden(note="hunter2"), "output.note of job 'produce' would be left out"),
        (time, time(9, tzinfo=BERLIN), "would lose its time zone"),
        (Reading, Reading(value=float("inf")), "JSON"),
        (Any, {1: "a", "1": "b"}, "has keys that are the same as strings"),
    ],
)
async def test_an_output_that_would_lose_a_part_fails_the_job(hint, value, message):
    job = await ended(hint, value)
    assert job.state is JobState.DEAD_LETTERED
    assert message in job.terminal_cause
    assert "hunter2" not in job.terminal_cause


@pytest.mark.parametrize(
    ("hint", "value", "output"),
    [
        (Any, {1: (ID, date(2026, 1, 2))}, {"1": [str(ID), "2026-01-02"]}),
        (Any, Lion(name="a", pride=1), {"name": "a", "pride": 1}),
        (Cat | Dog, Dog(name="a"), {"name": "a"}),
        (Total, Total(net=1), {"net": 1, "gross": 2}),
        (Renamed, Renamed(user_id=5), {"user_id": 5}),
        (Hidden, Hidden(), {}),
        (Square, Square(2), {"side": 2}),
        (Signup, Signup(email="a"), {"email": "a", "password": None}),
        (int, "not what the hint says", "not what the hint says"),
    ],
)
async def test_an_output_is_stored_in_its_json_form(hint, value, output):
    assert (await ended(hint, value)).output_value == output


TYPES = st.sampled_from(
    [
        (int, st.integers(1, 10**25)),
        (float, st.floats(1, 1e300)),
        (str, st.text("aB 1é", max_size=4)),
        (bytes, st.binary(max_size=3)),
        (Decimal, st.decimals(1, 1_000, places=2)),
        (datetime, st.datetimes(timezones=st.sampled_from([None, UTC]))),
        (SecretStr, st.text("ab", min_size=1, max_size=3)),
        (Json[list[int]], st.just("[1, 2]")),
        (Any, st.sampled_from([1, "a", None, [1.5], {"a": {}}, ID, {1: 2}, b"a", Cat(name="a")])),
        (set[int] | None, st.none() | st.sets(st.integers(), max_size=2)),
        (str | date, st.dates() | st.just("2026-01-01")),
        (Cat | Dog, st.sampled_from([Cat(name="a"), Dog(name="a"), Lion(name="a", pride=1)])),
        (Annotated[int, AfterValidator(lambda n: n * 2)], st.integers(0, 2)),
        (Annotated[float, PlainSerializer(round)], st.sampled_from([1.0, 1.5])),
    ]
)
TAGGED = [create_model(kind, kind=(Literal[kind], kind)) for kind in "ab"]
ANY_TYPE = {
    "alias": st.just("{}Alias"),
    "validation_alias": st.sampled_from(["{}In", "choices", "path"]),
    "serialization_alias": st.just("{}Out"),
    "alias_priority": st.sampled_from([1, 2]),
    "exclude": st.just(True),
    "exclude_if": st.just(bool),
    "strict": st.just(True),
    "validate_default": st.just(True),
    "frozen": st.just(True),
    "repr": st.just(False),
    "init": st.just(False),
    "init_var": st.just(False),
    "kw_only": st.just(True),
    "deprecated": st.just(False),
    "title": st.just("Title"),
    "field_title_generator": st.just(lambda name, _: name),
    "description": st.just("Text"),
    "examples": st.just([1]),
    "json_schema_extra": st.just({"x": 1}),
}
BY_TYPE = {
    int: {"gt": 0, "ge": 1, "lt": 10**26, "le": 10**26, "multiple_of": 1},
    float: {"allow_inf_nan": False},
    Decimal: {"max_digits": 9, "decimal_places": 2},
    str: {"min_length": 0, "max_length": 4, "pattern": "^.*$", "coerce_numbers_to_str": True},
    str | date: {"union_mode": "left_to_right"},
    list[int]: {"fail_fast": True},
    TAGGED[0] | TAGGED[1]: {"discriminator": "kind"},
}
TYPES |= st.sampled_from(
    [
        (list[int], st.lists(st.integers(), max_size=2)),
        (TAGGED[0] | TAGGED[1], st.sampled_from([model() for model in TAGGED])),
    ]
)
CONFIGS = st.fixed_dictionaries(
    {},
    optional={
        "extra": st.sampled_from(["allow", "forbid"]),
        "alias_generator": st.just(to_camel),
        "populate_by_name": st.just(True),
        "serialize_by_alias": st.just(True),
        "str_to_lower": st.just(True),
        "ser_json_bytes": st.just("base64"),
        "val_json_bytes": st.just("base64"),
    },
)


@st.composite
def instances(draw, depth=1):
    """An instance of a new model, whose fields have random types and options."""
    fields, values = {}, {}
    for name in [f"field_{number}" for number in range(draw(st.integers(1, 2)))]:
        if depth and draw(st.integers(0, 4)) == 0:
            inner = draw(instances(depth - 1))
            hint, strategy = type(inner), st.just(inner)
        else:
            hint, strategy = draw(TYPES)
        chosen = draw(st.lists(st.sampled_from(list(ANY_TYPE)), max_size=3, unique=True))
        options = {option: draw(ANY_TYPE[option]) for option in chosen}
        if isinstance(hint, UnionType) or hint not in BY_TYPE:
            options.pop("strict", None)  # pydantic has it only for some types
        options |= {option: value for option, value in BY_TYPE.get(hint, {}).items() if draw(st.booleans())}
        special = {"choices": AliasChoices(f"{name}A", f"{name}Out"), "path": AliasPath("all", name)}
        for option in options.keys() & {"alias", "validation_alias", "serialization_alias"}:
            options[option] = special.get(options[option], options[option].format(name))
        default = draw(st.sampled_from([None, "default", "default_factory"]))
        if default is not None:
            value = draw(strategy)
            options[default] = value if default == "default" else lambda value=value: value
        if default is None or draw(st.booleans()):
            values[name] = draw(strategy)
        fields[name] = (hint, Field(**options))
    model = create_model("Generated", __config__=ConfigDict(**draw(CONFIGS)), **fields)
    try:
        return model.model_validate(values, by_name=True, by_alias=False)
    except ValidationError:  # a strict field
        return model.model_construct(**values)


def arrives_by_alias(value):
    """The JSON of a plain dump by alias, if that comes back equal."""
    try:
        dumped = value.model_dump(mode="json", by_alias=True, warnings=False)
        return dumped if type(value).model_validate_json(json.dumps(dumped)) == value else None
    except ValueError:
        return None


@settings(max_examples=300, derandomize=True, suppress_health_check=list(HealthCheck))
@given(instances())
def test_any_model_arrives_equal_or_is_refused(value):
    job, plain = handler(type(value)), arrives_by_alias(value)
    try:
        request = job.job(value)
    except InvalidArguments:
        assert plain is None, "a model that a plain dump carries must be accepted"
    else:
        assert job.signature.decode_arguments(request.payload) == {"value": value}
        assert plain is None or json.loads(request.complete_payload or request.payload) == {"value": plain}


class DoubledUnderAlias(BaseModel):
    number: Annotated[int, AfterValidator(lambda n: n * 2)] = Field(1, alias="theNumber")


class RawList(BaseModel):
    numbers: Json[list[int]]


class ReadUnderOtherName(BaseModel):
    raw: RawList = Field(RawList(numbers="[1, 2]"), serialization_alias="out", validation_alias="in")


@pytest.mark.parametrize("value", [DoubledUnderAlias(), ReadUnderOtherName()], ids=repr)
def test_an_unset_field_with_an_alias_arrives_as_its_default(value):
    job = handler(type(value))
    assert job.signature.decode_arguments(job.job(value).payload) == {"value": value}


def test_the_generated_models_have_every_option_of_field():
    options = {"default", "default_factory", *ANY_TYPE, *(name for each in BY_TYPE.values() for name in each)}
    assert set(inspect.signature(Field).parameters) - {"extra"} <= options
