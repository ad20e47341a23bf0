"""A taken key gives the same result through every entrance, in any partition, and after its job's purge."""

from typing import NamedTuple

import orjson
import pytest
from tests.core.playing import cancel, claim, enqueue, report, success
from tests.roles.engine.house import House

from tidelog.core.state.retention import Retention
from tidelog_events.identity import partition_of
from tidelog_events.instants import SECOND, Micros

SHOP = partition_of("shop", 4)
QUEUES = [f"q{number}" for number in range(20)]
BESIDE = next(queue for queue in QUEUES if partition_of(queue, 4) == SHOP)
ELSEWHERE = next(queue for queue in QUEUES if partition_of(queue, 4) != SHOP)


class Scene(NamedTuple):
    holder: dict
    new: dict
    result: str
    is_repeat: bool


FIRST, SECOND_BATCH = {"member_of": "shop/first"}, {"member_of": "shop/second"}
OTHER_TYPE = {"wire_name": "other"}
TAKEN_IDS = {
    "same": Scene({}, {"payload": "changed"}, "Duplicate", True),
    "other-type": Scene({}, OTHER_TYPE, "Invalid", False),
    "same-batch": Scene(FIRST, FIRST, "Duplicate", True),
    "same-batch-other-type": Scene(FIRST, FIRST | OTHER_TYPE, "Invalid", False),
    "needs-no-batch": Scene(FIRST, {}, "Duplicate", True),
    "outsider": Scene({}, SECOND_BATCH, "Invalid", False),
    "other-batch": Scene(FIRST, SECOND_BATCH, "Invalid", False),
    "unknown-batch": Scene({}, {"member_of": "shop/unknown"}, "Invalid", False),
}
FREE_IDS = {
    "unique": Scene({"unique_key": "a"}, {"unique_key": "a"}, "Conflict", True),
    "unique-other-type": Scene({"unique_key": "b"}, {"unique_key": "b"} | OTHER_TYPE, "Conflict", False),
    "unique-same-batch": Scene({"unique_key": "c"} | FIRST, {"unique_key": "c"} | FIRST, "Conflict", True),
    "unique-outsider": Scene({"unique_key": "d"}, {"unique_key": "d"} | FIRST, "Conflict", False),
    "no-batch": Scene({}, {"member_of": "shop/unknown"}, "BatchNotOpen", False),
}


async def ask(house: House, command: dict, name: str) -> dict:
    return await house.ask(command | {"command_id": name})


async def awaited(house: House, jobs: list[dict]) -> list[dict]:
    return [await ask(house, {"type": "enqueue"} | job, f"new-{job['job_id']}") for job in jobs]


async def without_a_reply(house: House, jobs: list[dict]) -> None:
    await house.send(*({"type": "enqueue", "reply_to": None} | job for job in jobs))


def as_follow_ups_from(queue: str):
    async def send(house: House, jobs: list[dict]) -> None:
        await ask(house, enqueue(f"{queue}/a"), "sender")
        await ask(house, claim(queue, "w"), "claim")
        reply = await ask(house, report("w", success(f"{queue}/a", follow_ups=jobs)), "report")
        assert reply["results"] == ["Applied"]

    return send


UNAWAITED = {
    "without a reply": without_a_reply,
    "follow-up in the partition": as_follow_ups_from(BESIDE),
    "follow-up from another partition": as_follow_ups_from(ELSEWHERE),
}


async def take_keys(house: House, *, is_purged: bool) -> dict[str, Scene]:
    """Enqueue the holders. Returns the scenes by the id of their new job."""
    for batch in ("first", "second"):
        await ask(house, enqueue(f"shop/{batch}", batch=True), batch)
    scenes = TAKEN_IDS if is_purged else TAKEN_IDS | FREE_IDS
    for name, scene in scenes.items():
        await ask(house, enqueue(f"shop/{name}", **scene.holder), name)
    if is_purged:
        await ask(house, cancel("shop/first"), "end")  # until then, it keeps its members
        for name in scenes:
            await ask(house, cancel(f"shop/{name}"), f"cancel-{name}")
            await ask(house, {"type": "purge", "job_id": f"shop/{name}", "keep_key": True}, f"purge-{name}")
        for name in scenes:
            await house.until_step(f"purged shop/{name}", SHOP)
    return {f"shop/{name}" if name in TAKEN_IDS else f"shop/new-{name}": scenes[name] for name in scenes}


def jobs_of(scenes: dict[str, Scene]) -> list[dict]:
    return [{"wire_name": "work", "job_id": job_id} | scene.new for job_id, scene in scenes.items()]


@pytest.fixture
def house(wide_house: House) -> House:
    wide_house.retention = Retention(remember=Micros(3_600 * SECOND))
    return wide_house


@pytest.mark.parametrize("is_purged", [False, True])
async def test_a_sender_that_waits_learns_whether_its_job_is_a_repeat(house: House, is_purged: bool) -> None:
    async with house.running():
        scenes = await take_keys(house, is_purged=is_purged)
        replies = await awaited(house, jobs_of(scenes))
    assert [reply["result"] for reply in replies] == [scene.result for scene in scenes.values()]
    assert await house.rejects() == []


@pytest.mark.parametrize("is_purged", [False, True])
@pytest.mark.parametrize("entrance", UNAWAITED)
async def test_only_repeats_are_dropped_in_silence(house: House, entrance: str, is_purged: bool) -> None:
    async with house.running():
        scenes = await take_keys(house, is_purged=is_purged)
        await UNAWAITED[entrance](house, [*jobs_of(scenes), {"wire_name": "work", "job_id": "shop/last"}])
        await house.until_step("enqueued shop/last", SHOP)
    rejected = [
        (orjson.loads(record.value)["job_id"], dict(record.headers)["reason"].decode().partition(":")[0])
        for record in await house.rejects()
    ]
    assert rejected == [(job_id, scene.result) for job_id, scene in scenes.items() if not scene.is_repeat]
