"""Commands whose sender hears nothing still leave a trace."""

import orjson
import pytest
from tests.core.playing import claim, enqueue, report, success
from tests.roles.engine.house import House

from tidelog.log.port import NewRecord
from tidelog_events.identity import partition_of

ENQUEUE = {"type": "enqueue", "wire_name": "greet", "reply_to": None}
LAST = {"type": "enqueue", "wire_name": "greet", "job_id": "mail/last", "command_id": "last"}


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ({**ENQUEUE, "job_id": "mail/a", "parents": ["mail/none"]}, b"UnknownParent: the parent mail/none"),
        ({**ENQUEUE, "job_id": "mail/a", "payload": "x" * 70_000}, b"PayloadTooLarge"),
        ({**ENQUEUE, "job_id": "mail/a", "member_of": "mail/none"}, b"BatchNotOpen"),
        ({"type": "cancel", "job_id": "mail/none", "actor": "ann", "reply_to": None}, b"NotCancellable"),
    ],
)
async def test_a_refused_command_is_rejected(house: House, command: dict, reason: bytes) -> None:
    record = house.record_of(command)
    async with house.running():
        await house.append(record)
        (rejected,) = await house.until_rejects(1)
    headers = dict(rejected.headers)
    assert (rejected.key, rejected.value, headers["offset"]) == (record.key, record.value, b"0")
    assert headers["reason"].startswith(reason)


async def test_so_is_one_whose_parent_is_unknown_to_another_partition(wide_house: House) -> None:
    other = next(queue for queue in "abcdefgh" if partition_of(queue, 4) != partition_of("mail", 4))
    async with wide_house.running():
        await wide_house.send({**ENQUEUE, "job_id": "mail/a", "parents": [f"{other}/none"]})
        (rejected,) = await wide_house.until_rejects(1)
    assert (rejected.key, orjson.loads(rejected.value)["job_id"]) == (b"mail", "mail/a")
    assert dict(rejected.headers) == {
        "reason": f"UnknownParent: the parent {other}/none does not exist".encode()
    }


async def test_a_plain_signal_for_a_job_with_a_data_key_loses_its_payload(house: House) -> None:
    envelope = {"$encrypted": 1, "key": "5d1c", "data_key": "ann", "data": "AA=="}
    signal = {"type": "signal_job", "job_id": "mail/a", "name": "passport", "payload": "C01X"}
    async with house.running():
        await house.send({**ENQUEUE, "job_id": "mail/a", "payload": envelope}, {**signal, "reply_to": None})
        (rejected,) = await house.until_rejects(1)
    assert orjson.loads(rejected.value) == {"type": "signal_job", "job_id": "mail/a", "name": "passport"}


async def follow_up_elsewhere(house: House, holder: dict, follow_up: dict) -> None:
    """Let `q/a` succeed with a follow-up whose id another partition has given to `holder`."""
    assert partition_of("q", 4) != partition_of("shop", 4)
    await house.ask(enqueue("shop/order-7", command_id="0", **holder))
    await house.ask(enqueue("q/a", command_id="1"))
    await house.ask(claim("q", "w", command_id="2"))
    follow_ups = [{"job_id": "shop/order-7", **follow_up}, {"job_id": "shop/last", "wire_name": "work"}]
    reply = await house.ask(report("w", success("q/a", follow_ups=follow_ups), command_id="3"))
    assert reply["results"] == ["Applied"]
    await house.until_step("enqueued shop/last", partition_of("shop", 4))


@pytest.mark.parametrize("parents", [[], ["q/a"]])
async def test_so_is_a_follow_up_whose_id_another_type_has_and_it_can_be_sent_again(
    wide_house: House, parents: list[str]
) -> None:
    receipt = {"wire_name": "receipt", "payload": {"order": 7}, "parents": parents}
    async with wide_house.running():
        await follow_up_elsewhere(wide_house, {"wire_name": "invoice"}, receipt)
        (rejected,) = await wide_house.rejects()
        again = orjson.loads(rejected.value) | {"job_id": "shop/receipt-7", "command_id": "4"}
        assert (await wide_house.ask(again))["result"] == "Ok"
    assert (again["wire_name"], again["payload"]) == ("receipt", {"order": 7})
    reason = dict(rejected.headers)["reason"].decode()
    assert reason.startswith("Invalid: shop/order-7 is taken by a job of the type 'invoice'")


async def test_a_repeated_follow_up_is_not(wide_house: House) -> None:
    async with wide_house.running():
        await follow_up_elsewhere(wide_house, {"wire_name": "invoice"}, {"wire_name": "invoice"})
    assert await wide_house.rejects() == []


async def test_repeats_and_answered_commands_are_not(house: House) -> None:
    job, unique = {**ENQUEUE, "job_id": "mail/a"}, {**ENQUEUE, "queue": "mail", "unique_key": "one"}
    answered = {**ENQUEUE, "job_id": "mail/b", "parents": ["mail/none"], "reply_to": "ann"}
    cancel = {"type": "cancel", "job_id": "mail/a", "actor": "ann", "reply_to": None}
    async with house.running():
        await house.send(job, job, unique, unique, answered, cancel, cancel)
        await house.ask(LAST)
    assert await house.rejects() == []


async def test_a_key_that_names_another_queue_is_pointed_out_once(house: House, caplog) -> None:
    value = orjson.dumps(ENQUEUE)
    keys = (None, b"default", b"mail\n\xff", b"mail")
    async with house.running():
        await house.append(*(NewRecord(house.topics.commands, 0, key, value) for key in keys))
        await house.ask(LAST)
    (warning,) = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert "offset 2 has the key 'mail\\n\ufffd', but its job is for the queue 'default'" in warning
    assert len(await house.transitions()) == 5
