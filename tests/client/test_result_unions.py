"""A result has the class that its handler returned, wherever its type has a union, or the client raises."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict

import pytest
from pydantic import BaseModel, Discriminator, Field, JsonValue, RootModel, Tag

from tidelog import App, ValueUnreadable
from tidelog.testing import Harness
from tidelog.values.typed.hints import ValueType


class Cat(BaseModel, frozen=True):
    name: str


class Dog(BaseModel, frozen=True):
    name: str


class Lion(BaseModel):
    name: str
    pride: int = 0


class Fox(BaseModel):
    kind: Literal["fox"] = "fox"
    name: str


class Owl(BaseModel):
    kind: Literal["owl"] = "owl"
    name: str


class Home(BaseModel):
    cat: Cat | None = None
    own_pet: Cat | Dog | None = Field(None, alias="ownPet")
    next_door: Home | None = None


@dataclass
class Basket[T]:
    pets: list[T]


class Row(TypedDict):
    pet: NotRequired[Cat | Dog]


class Pair(NamedTuple):
    number: int
    pet: Cat | Dog


type Pet = Cat | Dog
type Tree = dict[str, Tree] | list[Tree] | int
ByName = Annotated[
    Annotated[Cat, Tag("Tom")] | Annotated[Dog, Tag("Rex")],
    Discriminator(lambda pet: pet["name"] if isinstance(pet, dict) else pet.name),
]
TOM, REX = Cat(name="Tom"), Dog(name="Rex")


async def result_of(hint, value):
    async def handler():
        return value

    handler.__annotations__ = {"return": hint}
    app = App()
    declared = app.job("produce")(handler)
    async with Harness(app) as h:
        return await h.call(declared.job())


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (list[Cat | Dog], [TOM, REX]),
        (Sequence[Pet] | None, [REX]),
        (Pet, REX),
        (frozenset[Cat | Dog], frozenset([REX])),
        (dict[int, Annotated[Cat | Dog, "a pet"]], {1: REX}),
        (tuple[int, Cat | Dog], (1, REX)),
        (tuple[Cat | Dog, ...], (TOM, REX)),
        (list[Cat] | list[Dog], [REX]),
        (Home, Home(next_door=Home(ownPet=REX))),
        (Home | Fox, Home(ownPet=REX)),
        (RootModel[list[Cat | Dog]], RootModel[list[Cat | Dog]]([REX])),
        (Basket[Cat | Dog], Basket([REX])),
        (Row, {"pet": REX}),
        (Pair, Pair(1, REX)),
        (Lion | Cat, TOM),
        (Cat | dict, {"name": "Tom"}),
        (Cat | dict, {"name": "Tom", "error": "not found"}),
        (dict[str, Any] | Cat, TOM),
        (Fox | dict, {"name": "Tom"}),
        (list[Fox] | list[dict], [{"name": "Tom"}]),
        (dict[str, str | date], {"day": date(2026, 1, 2)}),
    ],
)
async def test_a_result_that_may_be_of_another_class_raises(hint, value):
    with pytest.raises(ValueUnreadable, match=r"several classes.*Literal field.*returns the JSON"):
        await result_of(hint, value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (list[Fox | Owl], [Owl(name="a"), Fox(name="b")]),
        (list[Annotated[Fox | Owl, Field(discriminator="kind")]], [Owl(name="a")]),
        (list[ByName], [TOM, REX]),
        (list[Cat | Lion], [TOM, Lion(name="a")]),
        (list[Lion | Cat], [Lion(name="a")]),
        (list[Cat | Dog | str | None], ["a", None]),
        (list[Cat] | list[Dog], []),
        (tuple[Cat, Cat | Dog | int], (TOM, 1)),
        (Home, Home(cat=TOM)),
        (Cat | dict, {"error": "not found"}),
        (Fox | dict, Fox(name="a")),
        (list[Fox] | list[dict], [Fox(name="a")]),
        (dict[str, Fox] | dict[str, Any], {"a": Fox(name="a")}),
        (Fox | dict, {"kind": "other", "name": "a"}),
        (dict[str, str | date], {"day": "tomorrow"}),
        (tuple[JsonValue, int | str], ({"a": [{}]}, 1)),
        (Tree, {"a": [1, {"b": []}]}),
    ],
)
async def test_a_result_that_only_one_class_fits_is_returned(hint, value):
    assert await result_of(hint, value) == value


class Branch(TypedDict):
    kids: list[Branch | Twig]
    cat: NotRequired[Cat]


class Twig(TypedDict):
    kids: list[Branch | Twig]


async def test_the_search_reads_no_part_again_for_each_way_to_it(monkeypatch):
    depth, tree = 10, {"kids": []}
    for _ in range(depth):
        tree = {"kids": [tree]}
    decode, decodings = ValueType.decode, []

    def counted(self, text, **options):
        decodings.append(text)
        return decode(self, text, **options)

    monkeypatch.setattr(ValueType, "decode", counted)
    assert await result_of(Branch, tree) == tree
    assert len(decodings) < 10 * depth
