"""Calls between encrypted jobs, in the harness."""

import asyncio

from tests.values.encryption.test_jobs import MARK, NAME, log_of, shop

from tidelog import StrictContext
from tidelog.encryption import KeyStoreUnavailable, MemoryKeyStore
from tidelog.testing import Harness


def calling_shop():
    app = shop()

    @app.job("label", queue="elsewhere")
    async def label(name: str) -> tuple[str, int]:
        return name, 1

    @app.job("order")
    async def order(ctx: StrictContext, name: str, key_of_child: str | None = None) -> list[object]:
        try:
            # The slow step lets the first output arrive during the attempt. The second comes with a grant.
            first, _ = await ctx.gather(
                ctx.call("first", label.job(name), data_key=key_of_child), ctx.step("slow", asyncio.sleep, 1)
            )
        except Exception:  # noqa: BLE001
            return ["fallback"]
        second = await ctx.call("second", label.job(name))
        await ctx.sleep("rest", 60)
        return [first == second == (name, 1)]

    return app, order


async def test_a_child_inherits_the_data_key_and_its_output_stays_encrypted():
    app, order = calling_shop()
    async with Harness(app) as h:
        job_id = await h.enqueue(order.job(NAME), data_key="user-1")
        await h.run_until_idle()
        h.assert_output(job_id, [True])
        assert MARK not in log_of(h)
        assert [step.value for step in await h.steps(job_id) if step.kind == "Output"] == [[NAME, 1]] * 2

        await h.erase("user-1")
        values = [step.value for step in await h.steps(job_id) if step.kind == "Output"]
        values += [(await h.get(child.job_id)).payload_value for child in h.jobs(wire_name="label")]
        assert [value["data_key"] for value in values] == ["user-1"] * 4


async def test_erasing_the_key_of_a_child_reaches_the_copy_of_its_output():
    app, order = calling_shop()
    async with Harness(app) as h:
        job_id = await h.enqueue(order.job(NAME, "user-2"), data_key="user-1")
        await h.advance(30)
        await h.erase("user-2")
        await h.run_until_idle()
        assert "'user-2' was erased" in h.assert_state(job_id, "Quarantined").terminal_cause


async def test_a_key_store_that_is_away_does_not_look_like_a_failed_child(monkeypatch):
    async def away(*_):
        raise KeyStoreUnavailable("away")

    app, order = calling_shop()
    async with Harness(app) as h:
        job_id = await h.enqueue(order.job(NAME, "user-2"))
        with monkeypatch.context() as patch:
            patch.setattr(MemoryKeyStore, "get", away)
            await h.advance(30)
        await h.run_until_idle()
        h.assert_output(job_id, [True])


async def test_children_with_an_order_key_have_the_order_of_their_calls(monkeypatch):
    app, ran, get = shop(), [], MemoryKeyStore.get

    async def slower_for_the_first(store, names):
        await asyncio.sleep(1 if "user-0" in names else 0)
        return await get(store, names)

    @app.job("note")
    async def note(n: int) -> None:
        ran.append(n)

    @app.job("all")
    async def call_all(ctx: StrictContext) -> None:
        await ctx.gather(
            *(ctx.call(str(n), note.job(n), order_key="k", data_key=f"user-{n}") for n in range(3))
        )

    monkeypatch.setattr(MemoryKeyStore, "get", slower_for_the_first)
    async with Harness(app) as h:
        await h.enqueue(call_all.job())
        await h.run_until_idle()
        assert ran == [0, 1, 2]
