"""A model arrives with the same fields unset, so that a partial update stays partial."""

from dataclasses import dataclass
from typing import Literal
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field

from tidelog import App, Retry, StrictContext
from tidelog.handler import signature
from tidelog.testing import Harness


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


PATCHES = [Patch(), Patch(name="Anna"), Patch(email=None), Patch(address=Address(city="Bonn"), labels=[])]


def changes(patch):
    return patch.model_dump(exclude_unset=True)


@pytest.mark.parametrize("patch", PATCHES, ids=lambda patch: str(changes(patch)))
async def test_arguments_steps_and_calls_keep_the_unset_fields(patch):
    app, seen = App(), []

    def read() -> Patch:
        return patch

    @app.job("child")
    async def child(given: Patch) -> Patch:
        return given

    @app.job("update", retry=Retry(max_attempts=1))
    async def update(ctx: StrictContext, given: Patch, change: Change) -> None:
        found = await ctx.step("read", read), await ctx.call("child", child.job(given))
        seen.extend((given, change.patches["a"][0], *found))

    async with Harness(app) as h:
        await h.call(update.job(patch, Change({"a": [patch]})))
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
    assert [values[name] for name in ("step", "call")] == [{"city": "Bonn"}] * 2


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
            patch.setattr(signature, "unset_fields", lambda _: {})
            job_id = await h.enqueue(caller.job())
            await h.run_due()
        assert "email" in h.jobs(wire_name="child")[0].payload_value["given"]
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
